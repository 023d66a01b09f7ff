//! Sends a Dockerfile and its files to a node, which runs the steps in a VM.

mod context;
mod dockerfile;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use blixard_api::function::SecretValue;
use blixard_api::image::{Image, ImageRef};
use blixard_api::model::Name;
use blixard_api::sandbox::{IMAGE, PrepareTemplate, PreparedTemplate, Recipe, Step};
use hyper::Method;
use tokio::io::AsyncWriteExt as _;

use super::{base, import};
use crate::{Cluster, ManifestError, Progress as _};

/// The node reads a header of this size.
const RECIPE_BYTES_MAX: usize = 64 << 10;

/// Adds the Dockerfile's base and steps to the recipe, builds it, and returns the template's VM.
pub async fn run(
    cluster: &impl Cluster,
    mut recipe: Recipe,
    (directory, file): (&Path, &Path),
    arguments: &BTreeMap<String, String>,
) -> Result<Name, ManifestError> {
    let invalid =
        |why: &dyn std::fmt::Display| ManifestError::Input(format!("{}: {why}", file.display()));
    let (name, text): (Name, _) = (
        recipe.name.parse().map_err(|it| invalid(&it))?,
        crate::read_text(file).map_err(|it| invalid(&it))?,
    );
    dockerfile::read(&text, arguments, &mut recipe).map_err(|it| invalid(&it))?;
    for steps in recipe
        .stages
        .iter_mut()
        .map(|it| &mut it.steps)
        .chain([&mut recipe.steps])
    {
        steps.retain(|it| !matches!(it, Step::Copy { source, .. } if context::is_unmatched_pattern(directory, source)));
    }
    let mut archives = Vec::new();
    for step in recipe
        .stages
        .iter_mut()
        .flat_map(|it| &mut it.steps)
        .chain(&mut recipe.steps)
    {
        if let Step::Copy { digest, source, .. } = step {
            let packed = context::pack(directory, source)
                .map_err(|why| invalid(&format_args!("COPY {source}: {why}")))?;
            *digest = packed.0;
            archives.push(packed.1);
        }
    }
    let mut imported = BTreeMap::<String, String>::new();
    for from in recipe
        .stages
        .iter_mut()
        .map(|it| &mut it.from)
        .chain([&mut recipe.from])
    {
        if !imported.contains_key(from) {
            imported.insert(
                from.clone(),
                Box::pin(import_base(cluster, from, recipe.uncached_from == Some(0))).await?,
            );
        }
        *from = imported[from].clone();
    }
    let header = format!("{}\n", serde_json::json!(recipe));
    if header.len() > RECIPE_BYTES_MAX {
        return Err(invalid(
            &"its steps and secrets exceed 64 KiB; move long scripts into files",
        ));
    }
    Box::pin(send(cluster, &name, &header, archives)).await
}

/// Like [`run`], for a flake's package or `dockerTools` image instead of a Dockerfile.
pub async fn run_flake(
    cluster: &impl Cluster,
    mut recipe: Recipe,
    reference: &str,
) -> Result<Name, ManifestError> {
    let name = recipe.name.parse::<Name>();
    let name = name.map_err(|error| ManifestError::Input(error.to_string()))?;
    let source = format!("{}{reference}", crate::nix::output::PREFIX);
    let base = import::name_for(&source)
        .ok_or_else(|| ManifestError::Input(format!("`{reference}` is not a flake output")))?;
    Box::pin(import::pull(cluster, base.clone(), &source)).await?;
    recipe.from = base.into();
    let header = format!("{}\n", serde_json::json!(recipe));
    Box::pin(send(cluster, &name, &header, Vec::new())).await
}

async fn send(
    cluster: &impl Cluster,
    name: &Name,
    header: &str,
    archives: Vec<std::fs::File>,
) -> Result<Name, ManifestError> {
    let (responses, mut node) = tokio::io::split(cluster.stream("/v1/image-build").await?);
    let progress = RefCell::new(cluster.progress());
    let show = |status| progress.borrow_mut().show(name, status);
    let upload = async {
        node.write_all(header.as_bytes()).await?;
        for archive in archives {
            show("sending files".to_owned());
            import::send(&mut node, "", Some(archive), |_| ()).await?;
        }
        Ok::<(), Box<dyn std::error::Error>>(node.flush().await?)
    };
    tokio::select! {
        biased;
        outcome = import::outcome(responses, show) => outcome.map_err(ManifestError::Failed),
        Err(why) = upload => Err(ManifestError::Failed(why.to_string())),
    }
}

/// Returns the image for a `FROM`: the cluster's or a built-in one of that name, or else a copy from its registry.
/// With `refresh`, that copy is pulled again, because its tag may have moved.
pub async fn import_base(
    cluster: &impl Cluster,
    from: &str,
    refresh: bool,
) -> Result<String, ManifestError> {
    import_base_as(cluster, from, refresh, None).await
}

/// Like [`import_base`], with `USER:PASSWORD` for the registry instead of this user's own logins.
pub async fn import_base_as(
    cluster: &impl Cluster,
    from: &str,
    refresh: bool,
    login: Option<SecretValue>,
) -> Result<String, ManifestError> {
    if from == "scratch" {
        return Err(ManifestError::Input(
            "a VM cannot boot an empty image; write `FROM base` for one with only BusyBox"
                .to_owned(),
        ));
    }
    if let Ok(image) = from.parse::<ImageRef>() {
        match cluster
            .call::<Image>(Method::GET, &format!("/v1/images/{image}"), None)
            .await
        {
            Err(error) if error.is_absent() && [IMAGE, "base"].contains(&from) => {
                return Box::pin(import::run(cluster, base::arguments(&image), None))
                    .await
                    .map(|it| it.to_string());
            }
            Err(error) if error.is_absent() => {}
            found => return Ok(found.map(|_| from.to_owned())?),
        }
    }
    let source = format!("oci://{from}");
    let name = import::name_for(&source)
        .ok_or_else(|| ManifestError::Input(format!("`{from}` is not the name of an image")))?;
    let mut arguments = import::Arguments::new(name.clone(), source);
    arguments.login = login;
    if refresh {
        return Box::pin(import::run(cluster, arguments, None))
            .await
            .map(|it| it.to_string());
    }
    import::pull_unless_found(cluster, arguments)
        .await
        .map(|()| name.into())
}

/// Has a node build a built-in template, and shows its progress.
pub async fn prepare_template(
    cluster: &impl Cluster,
    request: &PrepareTemplate,
) -> Result<PreparedTemplate, ManifestError> {
    let name: Name = request
        .name
        .parse()
        .map_err(|why| ManifestError::Input(format!("invalid template name: {why}")))?;
    let (mut node, progress) = (
        cluster.stream("/v1/sandbox-template").await?,
        RefCell::new(cluster.progress()),
    );
    let sent = async {
        node.write_all(format!("{}\n", serde_json::json!(request)).as_bytes())
            .await?;
        node.flush().await
    };
    sent.await
        .map_err(|error| ManifestError::Failed(error.to_string()))?;
    import::outcome(node, |status| progress.borrow_mut().show(&name, status))
        .await
        .map_err(ManifestError::Failed)
}
