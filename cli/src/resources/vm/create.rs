//! `blixard vm create`.

use blixard_api::model::Name;
use blixard_api::resources::{Done, Wanted};
use blixard_manifest::image::base;
use blixard_manifest::nix;
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::{print_plan, warn_of_reused_disks};
use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended};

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
        let mut vm = Box::new(self.settings.definition(self.settings.table(&self.name)?)?);
        for disk in &mut vm.spec.disks {
            match disk.image() {
                Some(image) if !self.dry_run => base::import_if_needed(context, &image).await?,
                // No node has it cached, so an empty disk gets the same plan.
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
