//! `blixard vm create`.

use blixard_api::definition::VmDefinition;
use blixard_api::image::Image;
use blixard_api::model::Name;
use blixard_api::resources::{Done, Wanted};
use blixard_manifest::image::{base, import};
use blixard_manifest::nix;
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::{print_plan, warn_of_reused_disks};
use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended, output};

#[derive(Debug, Args)]
#[command(mut_arg("bandwidth", |it| it.requires("network")), mut_arg("initrd", |it| it.requires("kernel")))]
pub(crate) struct Create {
    name: Name,
    #[command(flatten)]
    settings: super::settings::Settings,
    /// Check the VM and show where it would run, without creating it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
}

impl Create {
    pub(super) async fn run(&self, context: &Context) -> Ended {
        let (table, flake) = Box::pin(self.settings.expanded_table(context, &self.name)).await?;
        let mut vm = Box::new(self.settings.definition(table)?);
        match flake {
            Some(_) if self.dry_run => vm.spec.disks[0].from = None,
            // A new version would reach the existing VM at its next apply. The create below reports the conflict.
            Some(_) if Box::pin(exists(context, &self.name)).await => {}
            Some(image) => Box::pin(import::pull_unless_found(context, *image)).await?,
            None => {}
        }
        match &self.settings.image {
            Some((_, Some(_))) if self.dry_run => vm.spec.disks[0].from = None,
            _ => self.settings.import_image(context).await?,
        }
        Box::pin(check_volumes(context, &mut vm)).await;
        for disk in &mut vm.spec.disks {
            match disk.image() {
                Some(image) if !self.dry_run => base::import_if_needed(context, &image).await?,
                // No node has cached an image that is not imported yet, so the dry run can plan with an empty disk.
                Some(image) if base::is_needed(context, &image).await? => disk.from = None,
                _ => {}
            }
        }
        match nix::lacks_default_network(context, &vm).await? {
            true if self.dry_run => vm.settings.network = None,
            true => drop(
                context
                    .change::<Done>(
                        Method::PUT,
                        "/v1/networks",
                        json!({"name": nix::DEFAULT_NETWORK}),
                    )
                    .await?,
            ),
            false => {}
        }
        if self.dry_run {
            print_plan(
                context,
                &context
                    .node
                    .ask(Method::POST, "/v1/plan", Some(&json!(vm)))
                    .await?,
            );
            return Ok(());
        }
        nix::publish(context, &vm).await?;
        context
            .change::<Done>(Method::POST, "/v1/vms", json!(vm))
            .await?;
        wait::report(context, &self.name, Goal::State(Wanted::Running), self.wait).await?;
        if !self.wait.no_wait {
            warn_of_reused_disks(context, &self.name).await;
        }
        Ok(())
    }
}

async fn exists(context: &Context, name: &Name) -> bool {
    let path = format!("/v1/vms/{name}?for_change=true");
    let found = context.ask::<serde_json::Value>(Method::GET, &path, None);
    found.await.is_ok()
}

/// Reports each `VOLUME` of an OCI image that would be on the root disk. If there is only one, the VM's only other disk gets it.
async fn check_volumes(context: &Context, vm: &mut VmDefinition) {
    let Some(wanted) = vm.spec.disks.first().and_then(|it| it.image()) else {
        return;
    };
    // Ignore errors: the create request reports a missing image.
    let Ok(image) = context
        .ask::<Image>(Method::GET, &format!("/v1/images/{wanted}"), None)
        .await
    else {
        return;
    };
    let settings = &mut vm.settings;
    let mounted = || {
        settings
            .mounts
            .keys()
            .chain(settings.shares.iter().map(|it| &it.target))
    };
    let missing = Vec::from_iter(
        image
            .volumes()
            .filter(|path| !mounted().any(|it| std::path::Path::new(path).starts_with(it))),
    );
    if let ([path], [_, disk], true) =
        (&missing[..], &vm.spec.disks[..], settings.mounts.is_empty())
    {
        settings.mounts.insert(path.clone(), disk.name.clone());
        return output::notice(&format!(
            "Mounting disk `{}` at {path}, the VOLUME of image `{wanted}`.",
            disk.name
        ));
    }
    for path in missing {
        output::notice(&format!(
            "Image `{wanted}` declares the VOLUME {path}. Its data is on the root disk, which is deleted with the VM; to keep it, add --disk NAME:SIZE:{path}."
        ));
    }
}
