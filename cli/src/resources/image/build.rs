//! `blixard image build`.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::PathBuf;

use blixard_api::egress::Destination;
use blixard_api::function::SecretValue;
use blixard_api::model::Name;
use blixard_api::sandbox::Recipe;
use blixard_manifest::image::build;

use crate::{Context, Ended, input};

/// The node reads the secrets and the steps as one header of 64 KiB.
const SECRET_BYTES_MAX: u64 = 32 << 10;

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
    #[arg(long, conflicts_with_all = ["directory", "file", "target", "build_arg", "secret"])]
    flake: Option<String>,
    /// The stage to build [default: the last]
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Set an ARG. Repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = input::label)]
    build_arg: Vec<(String, String)>,
    /// A secret for RUN --mount=type=secret: id=ID,src=FILE or id=ID,env=VARIABLE. Repeatable
    #[arg(long, value_name = "SECRET", value_parser = secret)]
    secret: Vec<(String, SecretValue)>,
    /// Pull an OCI base image and run every step again
    #[arg(long)]
    no_cache: bool,
    /// Save the template once this shell command succeeds, or fail [default: wait up to a minute for the HEALTHCHECK]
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
        (recipe.target, recipe.secrets) = (self.target, self.secret.into_iter().collect());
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

/// As in Docker, a secret with only an ID is the variable or else the file of that name.
fn secret(text: &str) -> Result<(String, SecretValue), String> {
    const USAGE: &str = "write id=ID,src=FILE or id=ID,env=VARIABLE";
    let pairs = text.split(',').map(|it| it.split_once('=').ok_or(USAGE));
    let mut options: BTreeMap<&str, &str> = pairs.collect::<Result<_, _>>()?;
    let [id, kind, src, source, env] =
        ["id", "type", "src", "source", "env"].map(|key| options.remove(key));
    let (id, path) = (
        id.filter(|_| options.is_empty()).ok_or(USAGE)?,
        src.or(source),
    );
    let name = env.or(path).unwrap_or(id);
    let is_variable =
        env.is_some() || kind == Some("env") || path.is_none() && std::env::var_os(id).is_some();
    let mut bytes = Vec::new();
    if is_variable {
        let value =
            std::env::var_os(name).ok_or_else(|| format!("the variable {name} is not set"))?;
        bytes = value.into_encoded_bytes();
    } else {
        let read = std::fs::File::open(name)
            .and_then(|it| it.take(SECRET_BYTES_MAX + 1).read_to_end(&mut bytes));
        read.map_err(|error| format!("cannot read {name}: {error}"))?;
    }
    if bytes.len() as u64 > SECRET_BYTES_MAX {
        return Err("a secret must have at most 32 KiB".to_owned());
    }
    Ok((id.to_owned(), SecretValue::from_bytes(&bytes)))
}
