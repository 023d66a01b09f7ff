//! Drives `POST /v1/apply`: a dry run of the whole manifest, then the writes, then the pruning.
//!
//! The writes are sent one at a time, because uploads and waits come between them.

pub(crate) mod request;

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::apply::{Action, ApplyRequest, Declaration, Outcome};
use blixard_api::client::ClientError;
use blixard_api::image::ImageRef;
use hyper::StatusCode;
use serde_json::json;

use crate::image::{base, import};
use crate::manifest::{Content, Item};
use crate::{Cluster, Manifest, ManifestError, nix};

#[derive(Debug)]
pub struct Apply<'a, C> {
    cluster: &'a C,
    manifest: Manifest,
    /// The request's options. Its resource list is unused.
    options: ApplyRequest,
}

/// Follows the writes of an apply. `()` does nothing.
pub trait Observer {
    /// Runs `write`, and can then wait for its effect. For an unchanged resource, `write` does nothing.
    async fn observe(
        &self,
        _planned: &Outcome,
        write: impl Future<Output = Result<(), ManifestError>>,
    ) -> Result<(), ManifestError> {
        write.await
    }
}

impl Observer for () {}

impl<'a, C: Cluster> Apply<'a, C> {
    /// Evaluates the flakes. Adds the `base` image and the default network of flakes, if a VM needs them and the cluster lacks them.
    pub async fn new(
        cluster: &'a C,
        mut manifest: Manifest,
        options: ApplyRequest,
    ) -> Result<Self, ManifestError> {
        Box::pin(manifest.expand_flakes(cluster)).await?;
        let mut apply = Self {
            cluster,
            manifest,
            options,
        };
        let (declared, items) = (apply.declared(), &mut apply.manifest.items);
        let image: ImageRef = "base".parse().expect("a valid name");
        if items.iter().any(|it| it.needs("image/base"))
            && !declared.contains("image/base")
            && base::is_needed(cluster, &image).await?
        {
            items.push(Item {
                declaration: Declaration::new("image", json!({"name": image.name})),
                content: Content::Image(Box::new(base::arguments(&image))),
            });
        }
        let network = Item {
            declaration: Declaration::new("network", json!({"name": nix::DEFAULT_NETWORK})),
            content: Content::None,
        };
        let mut lacks_network = false;
        for vm in items
            .iter()
            .filter_map(Item::vm)
            .filter(|_| !declared.contains(&network.reference()))
        {
            lacks_network = lacks_network || nix::lacks_default_network(cluster, vm).await?;
        }
        items.extend(lacks_network.then_some(network));
        apply.allow_old_nodes().await;
        Ok(apply)
    }

    /// A node of version 0.3.0 refuses the field `follows_image`, and has no use for it.
    async fn allow_old_nodes(&mut self) {
        let mut probe = self.request(
            self.manifest
                .items
                .iter()
                .filter(|it| it.declaration.follows_image)
                .take(1),
        );
        (probe.dry_run, probe.prune, probe.source) = (true, false, None);
        let is_malformed = |error| {
            matches!(error, ManifestError::Api(ClientError::Refused { status, .. })
                if [StatusCode::BAD_REQUEST, StatusCode::UNPROCESSABLE_ENTITY].contains(&status))
        };
        if probe.resources.is_empty() || !self.send(&probe).await.is_err_and(is_malformed) {
            return;
        }
        probe.resources[0].follows_image = false;
        if self.send(&probe).await.is_ok() {
            for item in &mut self.manifest.items {
                item.declaration.follows_image = false;
            }
        }
    }

    /// As `KIND/NAME`.
    pub fn declared(&self) -> BTreeSet<String> {
        self.manifest.items.iter().map(Item::reference).collect()
    }

    /// A dry run. A resource is not pruned while a file in a subdirectory still declares it.
    pub async fn plan(&mut self) -> Result<Vec<Outcome>, ManifestError> {
        let mut request = self.request(&self.manifest.items);
        (request.dry_run, request.keep) = (true, BTreeSet::new());
        for (declaration, item) in request.resources.iter_mut().zip(&self.manifest.items) {
            if matches!(&item.content, Content::Image(it) if self.manifest.is_pulling && it.is_oci())
            {
                // No image has this digest, so the plan uploads it.
                declaration.digest = "pull".parse().ok();
            }
        }
        let plan = self.send(&request).await?;
        if plan.iter().all(|it| it.action != Action::Prune) {
            return Ok(plan);
        }
        let files = self
            .manifest
            .declared_below()
            .map_err(ManifestError::Input)?;
        self.options.keep = files.keys().cloned().collect();
        request.keep.clone_from(&self.options.keep);
        let mut plan = self.send(&request).await?;
        for it in plan.iter_mut().filter(|it| it.action == Action::Keep) {
            let file = files
                .get(&it.reference())
                .map(|it| it.display().to_string())
                .unwrap_or_default();
            it.changes = vec![format!(
                "moved to {file}, which is not applied; end the path with /** to include subdirectories"
            )];
        }
        Ok(plan)
    }

    /// Carries out a plan, except for its pruning. After a failure, only the VMs that need that resource are skipped.
    pub async fn write(
        &self,
        mut plan: Vec<Outcome>,
        observer: &impl Observer,
    ) -> Result<Vec<Outcome>, ManifestError> {
        let items = BTreeMap::from_iter(self.manifest.items.iter().map(|it| (it.reference(), it)));
        plan.retain(|it| items.contains_key(&it.reference()));
        let mut failed: Vec<String> = Vec::new();
        for outcome in &mut plan {
            let item = items[&outcome.reference()];
            let write = async {
                match failed.iter().find(|it| item.needs(it)) {
                    _ if outcome.action == Action::None || outcome.is_left => Ok(()),
                    Some(other) => Err(ManifestError::Failed(format!(
                        "skipped, because {other} failed"
                    ))),
                    None => Box::pin(self.write_item(item, outcome)).await,
                }
            };
            outcome.error = Box::pin(observer.observe(outcome, write))
                .await
                .err()
                .map(|it| it.to_string());
            failed.extend(outcome.error.is_some().then(|| outcome.reference()));
        }
        if self.options.source.is_some() {
            // The source also takes ownership of the resources that needed no change.
            let is_settled = |it: &&Outcome| {
                it.error.is_none() && (it.changes.is_empty() || it.action == Action::Upload)
            };
            self.put(
                plan.iter()
                    .filter(is_settled)
                    .map(|it| items[&it.reference()]),
            )
            .await?;
        }
        Ok(plan)
    }

    /// Prunes or releases what the source no longer declares. Call [`Self::plan`] first, if it prunes.
    pub async fn finish(&self) -> Result<Vec<Outcome>, ManifestError> {
        if self.options.source.is_none() {
            return Ok(Vec::new());
        }
        let mut request = self.options.clone();
        request.keep.extend(self.declared());
        Ok(self
            .send(&request)
            .await?
            .into_iter()
            .filter(|it| it.action == Action::Prune)
            .collect())
    }

    async fn write_item(&self, item: &Item, planned: &Outcome) -> Result<(), ManifestError> {
        match (&item.content, planned.action) {
            (Content::Image(image), _) => import::run(
                self.cluster,
                (**image).clone(),
                item.declaration.digest.clone(),
            )
            .await
            .map(drop),
            (Content::Function(package), Action::Upload) => {
                // A deploy replaces the whole spec.
                let mut spec = item.declaration.spec.clone();
                planned
                    .kept
                    .iter()
                    .for_each(|(field, value)| spec[field] = value.clone());
                let spec = serde_json::from_value(spec)
                    .map_err(|error| ManifestError::Failed(error.to_string()))?;
                package.deploy_as(self.cluster, spec, 100).await.map(drop)
            }
            (Content::Vm(vm), _) => {
                nix::publish(self.cluster, vm).await?;
                self.put([item]).await
            }
            (Content::Function(_) | Content::None, _) => self.put([item]).await,
        }
    }

    async fn put<'b>(
        &self,
        items: impl IntoIterator<Item = &'b Item>,
    ) -> Result<(), ManifestError> {
        let mut request = self.request(items);
        request.partial = true;
        // The cluster must not take a port or route from a resource that is still declared.
        if request.prune {
            request.keep.extend(self.declared());
        }
        let problem = |it: Outcome| {
            it.error.or(it
                .is_left
                .then(|| "it has started, so the change needs --restart".to_owned()))
        };
        self.send(&request)
            .await?
            .into_iter()
            .find_map(problem)
            .map_or(Ok(()), |it| Err(ManifestError::Failed(it)))
    }

    fn request<'b>(&self, items: impl IntoIterator<Item = &'b Item>) -> ApplyRequest {
        let mut request = self.options.clone();
        request.resources = items.into_iter().map(|it| it.declaration.clone()).collect();
        request
    }

    async fn send(&self, request: &ApplyRequest) -> Result<Vec<Outcome>, ManifestError> {
        match request::send(self.cluster, &json!(request)).await {
            Err(error) if error.is_absent() => Err(ManifestError::Failed(format!(
                "{error}. If this node runs version 0.2.0 or older, upgrade its blixardd first"
            ))),
            outcomes => Ok(outcomes?),
        }
    }
}
