//! `blixard image build`.

use std::path::PathBuf;

use blixard_api::egress::Destination;
use blixard_api::model::Name;
use blixard_api::sandbox::Recipe;
use blixard_manifest::image::build;

use crate::{Context, Ended, input};

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  blixard image build app ./app")]
pub(crate) struct Build {
    name: Name,
    /// The directory that COPY reads from
    #[arg(default_value = ".")]
    directory: PathBuf,
    /// [default: Dockerfile in the directory]
    #[arg(short, long, value_name = "DOCKERFILE")]
    file: Option<PathBuf>,
    /// Build from a flake's package or dockerTools image, such as .#tools, instead of a Dockerfile
    #[arg(long, conflicts_with_all = ["directory", "file", "target", "build_arg"])]
    flake: Option<String>,
    /// The stage to build [default: the last]
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Set an ARG. Repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = input::label)]
    build_arg: Vec<(String, String)>,
    /// Pull an OCI base image and run every step again
    #[arg(long)]
    no_cache: bool,
    /// Save the template once this shell command succeeds [default: the HEALTHCHECK]
    #[arg(long, value_name = "COMMAND")]
    ready: Option<String>,
    /// vCPUs of the build and its sandboxes [default: 1]
    #[arg(long, value_name = "COUNT")]
    cpus: Option<u32>,
    /// Memory of the build and its sandboxes [default: 512M]
    #[arg(long, value_name = "SIZE", value_parser = input::memory_mb)]
    memory: Option<u64>,
    /// Disk space to add to the base image, in GiB [default: 8]
    #[arg(long, value_name = "GIB")]
    free_disk: Option<u32>,
    /// A private range that the steps may reach, such as that of a package mirror. Repeatable
    #[arg(long, value_name = "RANGE")]
    allow: Vec<Destination>,
}

impl Build {
    pub(super) async fn run(self, context: &Context) -> Ended {
        let (name, mut recipe) = (&self.name, Recipe::default());
        (recipe.name, recipe.image) = (name.to_string(), Some(name.clone()));
        (recipe.cpus, recipe.memory_mb, recipe.free_gb) = (self.cpus, self.memory, self.free_disk);
        (recipe.ready, recipe.allow, recipe.uncached_from) =
            (self.ready, self.allow, self.no_cache.then_some(0));
        recipe.target = self.target;
        let (file, arguments) = (
            self.file
                .unwrap_or_else(|| self.directory.join("Dockerfile")),
            self.build_arg.into_iter().collect(),
        );
        let vm = match &self.flake {
            Some(flake) => Box::pin(build::run_flake(context, recipe, flake)).await?,
            None => {
                Box::pin(build::run(
                    context,
                    recipe,
                    (&self.directory, &file),
                    &arguments,
                ))
                .await?
            }
        };
        context.print(
            &serde_json::json!({"name": name, "template_vm": vm}),
            &format!("{name}: built as an image, and as a sandbox template (VM {vm})"),
        )
    }
}
