//! `blixard fn deploy`.

use blixard_api::function::Runtime;
use blixard_api::model::Name;
use blixard_manifest::Root;
use blixard_manifest::function::Package;
use clap::Args;

use super::options::{Build, Policy};
use crate::{Context, Ended, Failure};

#[derive(Debug, Args)]
pub(crate) struct Deploy {
    name: Name,
    /// A .nix or .py file, a directory, a .zip, an executable, oci://REGISTRY/REPO:TAG or image:IMAGE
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
        let previous = match super::get(context, &self.name).await {
            Ok(function) if !self.reset => function.spec,
            Err(error) if !error.is_absent() => return Err(error.into()),
            _ => Box::default(),
        };
        let mut spec = previous.clone();
        spec.image
            .take_if(|_| previous.runtime == Some(Runtime::Image));
        (spec.name, spec.source) = (self.name.clone(), Some(self.source));
        self.build.apply(&mut spec)?;
        self.policy.apply(&mut spec)?;
        let version = Package::new(spec, &previous, &Root::working_directory())
            .map_err(Failure::unusable)?
            .deploy(context, self.percent)
            .await?;
        super::report(
            context,
            &self.name,
            &format!("deployed version {}", version.number),
        )
        .await
    }
}
