//! Packs a function's code and deploys it.

mod code;
mod detect;
mod review;
mod runtime;
mod zip;

use std::cell::RefCell;

use blixard_api::function::{DeployRequest, FunctionSpec, Runtime, Version};
use blixard_api::model::Name;
use indicatif::HumanBytes;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;

use crate::image::{base, import, oci};
use crate::{Cluster, ManifestError, Progress, Root};
use code::Code;

/// A checked spec with its code.
#[derive(Debug)]
pub struct Package {
    pub spec: Box<FunctionSpec>,
    /// Changes whenever a new version is needed.
    pub(crate) digest: Name,
    code: Option<Code>,
    /// An OCI image to import first.
    oci: Option<Box<import::Arguments>>,
    /// The new version gets the code of the live one.
    keeps_code: bool,
}

impl Package {
    /// The spec's `source` is relative to `root`.
    pub fn new(
        mut spec: Box<FunctionSpec>,
        previous: &FunctionSpec,
        root: &Root,
    ) -> Result<Self, String> {
        let source = spec
            .source
            .take()
            .ok_or_else(|| format!("function `{}` needs a `source`", spec.name))?;
        let (mut code, mut oci, mut content) = (None, None, source.clone());
        let layers = std::mem::take(&mut spec.layers)
            .into_iter()
            .map(|it| root.resolve(it.as_ref()))
            .collect::<Result<Vec<_>, _>>()?;
        if spec.image == previous.runtime_name.as_deref().map(runtime::image_name) {
            spec.image = None;
        }
        if let Some(image) = source.strip_prefix("image:") {
            (spec.runtime, spec.image) = (Some(Runtime::Image), Some(image.to_owned()));
        } else if oci::is_source(&source) {
            let name = format!("{:.60}-fn", spec.name)
                .parse::<Name>()
                .map_err(|error| error.to_string())?;
            (spec.runtime, spec.image) = (Some(Runtime::Image), Some(name.to_string()));
            let image = oci.insert(Box::new(import::Arguments::new(name, source)));
            image.resolve(root)?;
            content = image.flake_digest().map_or(content, String::from);
        } else {
            let opened = Code::open(&root.resolve(source.as_ref())?, &mut spec, previous);
            content = opened
                .and_then(|mut it| {
                    it.add_layers(&layers)
                        .and_then(|()| code.insert(it).digest())
                })
                .map_err(|error| format!("{source}: {error}"))?
                .to_string();
            spec.image = spec
                .image
                .take()
                .or(spec.runtime_name.as_deref().map(runtime::image_name));
        }
        if code.is_none() && !layers.is_empty() {
            return Err("an OCI image cannot have layers; copy their files to its /opt".to_owned());
        }
        Ok(Self {
            code,
            oci,
            ..Self::without_code(spec, &content)?
        })
    }

    /// For a version that differs from the `live` one only in its settings.
    pub fn with_code_of(live: &Version, spec: Box<FunctionSpec>) -> Result<Self, String> {
        Ok(Self {
            keeps_code: true,
            ..Self::without_code(spec, live.digest.as_str())?
        })
    }

    fn without_code(spec: Box<FunctionSpec>, content: &str) -> Result<Self, String> {
        spec.check().map_err(|error| error.to_string())?;
        let digest = blake3::hash(
            json!([content, spec.version_settings()])
                .to_string()
                .as_bytes(),
        )
        .to_hex();
        Ok(Self {
            spec,
            digest: digest[..32]
                .parse()
                .expect("hexadecimal digits are a valid name"),
            code: None,
            oci: None,
            keeps_code: false,
        })
    }

    pub async fn deploy(
        &self,
        cluster: &impl Cluster,
        percent: u32,
    ) -> Result<Version, ManifestError> {
        Box::pin(self.deploy_as(cluster, self.spec.clone(), percent)).await
    }

    /// `spec` may differ from the package's only in settings that apply to all versions.
    pub(crate) async fn deploy_as(
        &self,
        cluster: &impl Cluster,
        spec: Box<FunctionSpec>,
        percent: u32,
    ) -> Result<Version, ManifestError> {
        if let Some(flake) = self.oci.as_ref().filter(|it| it.flake_digest().is_some()) {
            Box::pin(import::pull_unless_found(cluster, (**flake).clone())).await?;
        } else if let Some(oci) = &self.oci {
            Box::pin(import::run(cluster, (**oci).clone(), None)).await?;
        } else if let Some(name) = self
            .spec
            .runtime_name
            .as_ref()
            .filter(|it| self.spec.image == Some(runtime::image_name(it)))
        {
            Box::pin(runtime::import_if_needed(cluster, name)).await?;
        } else if let Some(image) = self.spec.root_image() {
            base::import_if_needed(cluster, &image).await?;
        }
        let path = if self.keeps_code {
            "/v1/function-deploy?keep_code=true"
        } else {
            "/v1/function-deploy"
        };
        let (responses, mut node) = tokio::io::split(cluster.stream(path).await?);
        let (name, progress) = (&self.spec.name, RefCell::new(cluster.progress()));
        for warning in self
            .code
            .iter()
            .flat_map(|it| review::warnings(it.directory()))
        {
            progress.borrow_mut().warn(name, warning);
        }
        let upload = async {
            let request = DeployRequest {
                spec,
                digest: self.digest.clone(),
                percent,
            };
            node.write_all(format!("{}\n", json!(request)).as_bytes())
                .await?;
            match &self.code {
                Some(code) => {
                    import::send(&mut node, "", Some(code.pack()?), |bytes| {
                        progress
                            .borrow_mut()
                            .update(name, format!("sending the code: {}", HumanBytes(bytes)));
                    })
                    .await
                }
                None => Ok(node.flush().await?),
            }
        };
        tokio::select! {
            biased;
            outcome = import::outcome(responses, |status| progress.borrow_mut().show(name, status)) => outcome.map_err(ManifestError::Failed),
            Err(error) = upload => Err(ManifestError::Failed(format!("cannot send the code: {error}"))),
        }
    }
}

/// Turns the name and runtime of a `[[function]]` table, as Lambda users write them, into the fields of a spec.
pub(crate) fn expand(mut table: serde_json::Value) -> serde_json::Value {
    let mut spec = FunctionSpec::default();
    if table["name"]
        .as_str()
        .is_some_and(|it| spec.set_name(it).is_ok())
        && spec.lambda_name.is_some()
    {
        (table["name"], table["lambda_name"]) = (json!(spec.name), json!(spec.lambda_name));
    }
    if let Some(Ok((runtime, Some(name)))) =
        table["runtime"].as_str().map(blixard_api::lambda::runtime)
    {
        (table["runtime"], table["runtime_name"]) = (json!(runtime), json!(name));
    }
    table
}
