//! `blixard fn deploy`, which `blixard apply` and `blixard fn invoke --local` share.

use std::cell::RefCell;
use std::path::Path;

use blixard_api::function::{DeployRequest, FunctionSpec, Runtime, Version};
use blixard_api::model::Name;
use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;

use super::code::Code;
use super::options::{Build, Policy};
use crate::image::{base, import, oci};
use crate::wait::Progress;
use crate::{Context, Ended, Failure, input};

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

/// A checked spec with its code.
#[derive(Debug)]
pub(crate) struct Package {
    pub(crate) spec: Box<FunctionSpec>,
    /// Changes whenever a new version is needed.
    pub(crate) digest: Name,
    code: Option<Code>,
    /// An OCI image to import first.
    oci: Option<Box<import::Arguments>>,
}

impl Deploy {
    pub(super) async fn run(self, context: &Context) -> Ended {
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
        let version = Package::new(spec, &previous, Path::new("."))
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

impl Package {
    /// The spec's `source` is relative to `directory`.
    pub(crate) fn new(
        mut spec: Box<FunctionSpec>,
        previous: &FunctionSpec,
        directory: &Path,
    ) -> Result<Self, String> {
        let source = spec
            .source
            .take()
            .ok_or_else(|| format!("function `{}` needs a `source`", spec.name))?;
        let (mut code, mut oci, mut content) = (None, None, source.clone());
        if let Some(image) = source.strip_prefix("image:") {
            (spec.runtime, spec.image) = (Some(Runtime::Image), Some(image.to_owned()));
        } else if oci::is_source(&source) {
            let name = format!("{:.60}-fn", spec.name)
                .parse::<Name>()
                .map_err(|error| error.to_string())?;
            (spec.runtime, spec.image) = (Some(Runtime::Image), Some(name.to_string()));
            oci.insert(Box::new(import::Arguments::new(name, source)))
                .resolve(directory)?;
        } else {
            let opened = Code::open(
                &input::resolve(directory, source.as_ref())?,
                &mut spec,
                previous,
            );
            content = opened
                .and_then(|it| code.insert(it).digest())
                .map_err(|error| format!("{source}: {error}"))?
                .to_string();
        }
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
            code,
            oci,
        })
    }

    pub(crate) async fn deploy(&self, context: &Context, percent: u32) -> Result<Version, Failure> {
        if let Some(oci) = &self.oci {
            Box::pin(import::run(context, (**oci).clone(), None)).await?;
        } else if let Some(image) = self.spec.root_image() {
            base::import_if_needed(context, &image).await?;
        }
        let (responses, mut node) =
            tokio::io::split(context.node.open("/v1/function-deploy").await?);
        let (name, progress) = (&self.spec.name, RefCell::new(Progress::new()));
        let upload = async {
            let request = DeployRequest {
                spec: self.spec.clone(),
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
                None => Ok(()),
            }
        };
        tokio::select! {
            biased;
            outcome = import::outcome(responses, |status| progress.borrow_mut().show(name, status)) => outcome.map_err(Failure::refused),
            Err(error) = upload => Err(Failure::refused(format!("cannot send the code: {error}"))),
        }
    }
}
