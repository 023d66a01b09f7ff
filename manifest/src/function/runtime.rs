//! The images of the runtimes that are not built in: the host's Node.js, and AWS's Lambda base images.

use blixard_api::image::Image;
use blixard_api::lambda::{self, NODEJS};
use blixard_api::model::Name;
use hyper::Method;

use crate::image::{base, import, oci};
use crate::{Cluster, ManifestError, Progress as _};

const REGISTRY_VARIABLE: &str = "BLIXARD_LAMBDA_REGISTRY";
const REGISTRY: &str = "public.ecr.aws/lambda";

pub(super) fn image_name(runtime: &str) -> String {
    format!("runtime-{}", runtime.replace('.', "-"))
}

/// The cluster keeps the image, so a runtime stays at one digest until somebody imports another version of it.
pub(super) async fn import_if_needed(
    cluster: &impl Cluster,
    runtime: &str,
) -> Result<(), ManifestError> {
    let name: Name = image_name(runtime)
        .parse()
        .map_err(|error| ManifestError::Input(format!("{error}")))?;
    match cluster
        .call::<Image>(Method::GET, &format!("/v1/images/{name}"), None)
        .await
    {
        Err(error) if error.is_absent() => {}
        found => return Ok(found.map(drop)?),
    }
    let source = match lambda::base_image(runtime) {
        Some(image) => {
            let (source, note) = pin(runtime, &image)?;
            cluster.progress().show(&name, note);
            source
        }
        None => format!("{}{NODEJS}", base::PREFIX),
    };
    Box::pin(import::run(
        cluster,
        import::Arguments::new(name, source),
        None,
    ))
    .await
    .map(drop)
}

/// Returns the source, and what to tell the user about it.
fn pin(runtime: &str, image: &str) -> Result<(String, String), ManifestError> {
    let registry = std::env::var_os(REGISTRY_VARIABLE).unwrap_or(REGISTRY.into());
    let reference = format!(
        "{}/{image}",
        registry.to_string_lossy().trim_end_matches('/')
    );
    match oci::digest(&reference) {
        Ok(digest) => Ok((
            format!("oci://{reference}@{digest}"),
            format!("using {reference}@{digest}"),
        )),
        // Fall back to this host's libraries. `provided` runtimes name no language version, and release 0.2.0 deployed
        // them without a registry.
        Err(error) if runtime.starts_with("provided") => Ok((
            format!("{}provided", base::PREFIX),
            format!("using this host's libraries instead of {reference}: {error}"),
        )),
        Err(error) => Err(ManifestError::Failed(format!(
            "runtime {runtime} needs the image {reference}: {error}. Set {REGISTRY_VARIABLE} to a mirror, or use `--runtime python` or `nodejs` for this host's version"
        ))),
    }
}
