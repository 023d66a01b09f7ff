//! `blixard fn deploy`.

use blixard_api::function::Runtime;
use blixard_api::lambda::function_name;
use blixard_manifest::Root;
use blixard_manifest::function::Package;
use clap::Args;

use super::options::{Build, Policy};
use crate::{Context, Ended, Failure, output};

#[derive(Debug, Args)]
pub(crate) struct Deploy {
    #[arg(value_parser = |it: &str| function_name(it).map(|_| it.to_owned()))]
    name: String,
    /// A .nix, .py or .js file, a directory, a .zip, an executable, oci://REGISTRY/REPO:TAG, flake:URL#PACKAGE or image:IMAGE
    source: String,
    /// The new version's share of the traffic
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=100))]
    percent: u32,
    /// Start from the default settings instead of the function's current ones
    #[arg(long)]
    reset: bool,
    #[command(flatten)]
    build: Build,
    #[command(flatten)]
    policy: Policy,
}

impl Deploy {
    pub(super) async fn run(self, context: &Context) -> Ended {
        let context = &context.within_token().await?;
        // A function of this name in another namespace must not lend its settings.
        let context = &context.within(Some(blixard_api::access::default_namespace()));
        let invalid = |error: blixard_api::model::Invalid| Failure::unusable(error.to_string());
        let name = &function_name(&self.name).map_err(invalid)?;
        let existing = match super::get(context, name).await {
            Err(error) if error.is_absent() => None,
            function => Some(function?.spec),
        };
        let previous = existing.clone().filter(|_| !self.reset).unwrap_or_default();
        let mut spec = previous.clone();
        spec.image
            .take_if(|_| previous.runtime == Some(Runtime::Image));
        spec.set_name(&self.name).map_err(invalid)?;
        spec.source = Some(self.source);
        self.build.apply(&mut spec)?;
        self.policy.apply(&mut spec)?;
        let version = Package::new(spec, &previous, &Root::working_directory())
            .map_err(Failure::unusable)?
            .deploy(context, self.percent)
            .await?;
        if let Some(before) = existing {
            let after = super::get(context, name).await?.spec;
            crate::kind::FUNCTION.print_changes(
                name,
                &serde_json::json!(before),
                &serde_json::json!(after),
            );
        }
        super::report(
            context,
            name,
            &format!("deployed version {}", version.number),
        )
        .await?;
        let details = super::details(context, name).await;
        if let Some(snapshot) = details.snapshots.get(&version.number) {
            output::notice(&format!("Snapshot: {snapshot}."));
        }
        details
            .url
            .iter()
            .for_each(|it| output::notice(&format!("URL: {it}")));
        Ok(())
    }
}
