//! Deploys, configures, lists and deletes functions, and stores their secrets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::function::{
    DeployRequest, FunctionSpec, FunctionStatus, LIVE, LogRecord, Runtime, SecretValue, Version,
    Weights,
};
use blixard_api::image::Part;
use blixard_api::model::Name;
use blixard_api::requests::{Options, Resource};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::AsyncRead;
use tokio::sync::watch;

use super::{ApiError, Node, Result, admission, random_token};
use crate::clock::now_ms;
use crate::functions::microvm::{MicroVms, Recipe};
use crate::functions::triggers::cron;
use crate::functions::triggers::jetstream::JetStream;
use crate::functions::triggers::spool::Spool;
use crate::functions::{Event, Functions, NodeUsage};
use crate::hypervisor::Hypervisor;
use crate::state::{Command, Done, Function, FunctionChange, State};
use crate::storage::images::Upload;

/// For one secret, and for all secrets of a function.
const SECRET_BYTES_MAX: usize = 64 << 10;
/// Logs and counters leave out a node that takes longer.
const PEER_WAIT_MAX: Duration = Duration::from_secs(3);

/// The parts of a node that run functions.
#[derive(Clone, Debug)]
pub(crate) struct FunctionService {
    pub(crate) runner: Arc<Functions>,
    pub(crate) microvms: Arc<MicroVms>,
    pub(crate) spool: Arc<Spool>,
    pub(crate) jetstream: Option<Arc<JetStream>>,
}

impl<H: Hypervisor, S> Node<H, S> {
    /// Builds and publishes the next version. Dropping the receiver of `progress` cancels the build.
    pub(crate) async fn deploy(
        &self,
        caller: &super::Caller,
        request: DeployRequest,
        body: &mut (impl AsyncRead + Unpin),
        progress: watch::Sender<String>,
    ) -> Result<Version> {
        let DeployRequest {
            spec,
            digest,
            percent,
        } = request;
        self.check_function(&spec).await?;
        if percent > 100 {
            return Err(ApiError::invalid("`percent` must be 0 to 100"));
        }
        let code = match spec.runtime {
            Some(Runtime::Image) => None,
            _ => Some(
                Upload::receive(body, Part::Initrd, &self.images_dir)
                    .await
                    .map_err(|error| {
                        ApiError::invalid(format!("cannot receive the code: {error}"))
                    })?,
            ),
        };
        // After the upload, which can take long enough for a name to change its owner.
        Box::pin(self.authorize_resource(caller, &Resource::Function(spec.clone()))).await?;
        let (id, name): (Name, _) = (
            random_token()?[..16].parse().map_err(ApiError::internal)?,
            spec.name.clone(),
        );
        let outcome = Box::pin(async {
            let begin = FunctionChange::Begin { name: name.clone(), id: id.clone(), node: self.cluster.me };
            self.cluster.ask(Some(format!("{id}-begin")), Command::Function(begin)).await?;
            let recipe = Recipe { code, ..self.read(|state| self.recipe(state, spec, id.clone(), digest)).await?? };
            tokio::select! {
                built = Box::pin(self.functions.microvms.build(&recipe, |it| drop(progress.send_replace(it.to_owned())))) => built.map_err(|error| ApiError::invalid(format!("function `{name}` was not deployed: {error}")))?,
                () = progress.closed() => return Err(ApiError::invalid("the client disconnected")),
            }
            let publish = FunctionChange::Publish { spec: recipe.spec, version: Box::new(recipe.version.clone()), percent };
            self.propose_release(format!("{id}-publish"), Command::Function(publish)).await?;
            // Invocations use the local replica, and the client's next one must get this version.
            self.read(|_| recipe.version).await
        }).await;
        if outcome.is_err() {
            self.propose_release(
                format!("{id}-abort"),
                Command::Function(FunctionChange::Abort { id }),
            )
            .await
            .ok();
        }
        outcome
    }

    pub(super) fn recipe(
        &self,
        state: &State,
        spec: Box<FunctionSpec>,
        id: Name,
        digest: Name,
    ) -> Result<Recipe> {
        state.check_function(&spec)?;
        let open = |(variable, name): (&String, &Name)| {
            let value = self
                .cluster
                .keyring
                .borrow()
                .open(&state.functions.secrets[name].0);
            Ok((
                variable.clone(),
                value.ok_or_else(|| {
                    ApiError::conflict(format!(
                        "this node cannot decrypt secret `{name}`; see `blixard doctor`"
                    ))
                })?,
            ))
        };
        let secrets: BTreeMap<String, String> =
            spec.secrets.iter().map(open).collect::<Result<_>>()?;
        if secrets.values().map(String::len).sum::<usize>() > SECRET_BYTES_MAX {
            return Err(ApiError::invalid(
                "the secrets of one function must total at most 64 KiB",
            ));
        }
        let image = state
            .find_image(
                &spec
                    .root_image()
                    .ok_or_else(|| ApiError::invalid("the function has no image"))?,
            )?
            .clone();
        Ok(Recipe {
            version: self.next_version(state, &spec, id, digest),
            spec,
            image,
            secrets,
            code: None,
            source: None,
        })
    }

    fn next_version(&self, state: &State, spec: &FunctionSpec, id: Name, digest: Name) -> Version {
        let newest = state
            .function(&spec.name)
            .ok()
            .and_then(|it| it.versions.last());
        Version {
            id,
            number: newest.map_or(1, |it| it.number + 1),
            created_ms: now_ms(),
            platform: self.functions.microvms.cloner.platform.clone(),
            cpus: spec.cpus,
            memory_mb: spec.memory_mb,
            timeout_s: spec.timeout_s,
            digest,
        }
    }

    /// Adds the function to a private copy of the state, without building it.
    pub(super) async fn simulate_deploy(
        &self,
        state: &mut State,
        spec: Box<FunctionSpec>,
    ) -> Result<()> {
        self.check_function(&spec).await?;
        let (name, node) = (spec.name.clone(), self.cluster.me);
        let version = Box::new(self.next_version(state, &spec, name.clone(), name.clone()));
        let changes = [
            FunctionChange::Begin {
                id: name.clone(),
                name,
                node,
            },
            FunctionChange::Publish {
                spec,
                version,
                percent: 100,
            },
        ];
        changes
            .into_iter()
            .try_for_each(|it| admission::simulate(state, Command::Function(it)))
            .map_err(ApiError::conflict)
    }

    async fn check_function(&self, spec: &FunctionSpec) -> Result<()> {
        spec.check().map_err(ApiError::invalid)?;
        spec.cron
            .iter()
            .try_for_each(|it| cron::next_ms(it, now_ms()).map(drop))
            .map_err(ApiError::invalid)?;
        if !spec.jetstream.is_empty() && self.functions.jetstream.is_none() {
            return Err(ApiError::conflict(
                "a JetStream trigger needs `functions.nats_url` in the nodes' configuration",
            ));
        }
        self.check_ports_free(
            spec.ingress().iter().map(|it| it.port()).collect(),
            &format!("function `{}`", spec.name),
        )
        .await
    }

    /// Changes the settings that apply to all versions.
    pub(crate) async fn configure_function(
        &self,
        spec: Box<FunctionSpec>,
        options: &Options,
    ) -> Result<Done> {
        self.check_function(&spec).await?;
        if self
            .read(|state| {
                state
                    .function(&spec.name)
                    .map(|it| it.spec.version_settings())
            })
            .await??
            != spec.version_settings()
        {
            return Err(ApiError::conflict(
                "the runtime, resources, timeout and environment belong to a version; change them with `blixard fn deploy`",
            ));
        }
        self.change_function(FunctionChange::Configure(spec), options)
            .await
    }

    pub(crate) async fn set_alias(
        &self,
        name: Name,
        alias: Name,
        weights: Weights,
        options: &Options,
    ) -> Result<Done> {
        if alias.as_str().parse::<u64>().is_ok() {
            return Err(ApiError::invalid("an alias must not be a number"));
        }
        if weights.values().map(|it| u64::from(*it)).sum::<u64>() != 100
            && (!weights.is_empty() || alias.as_str() == LIVE)
        {
            return Err(ApiError::invalid(
                "the weights must add up to 100, and `live` cannot be deleted",
            ));
        }
        self.change_function(
            FunctionChange::Alias {
                name,
                alias,
                weights,
            },
            options,
        )
        .await
    }

    pub(crate) async fn set_secret(
        &self,
        name: Name,
        mut value: Option<SecretValue>,
        options: &Options,
    ) -> Result<Done> {
        if value
            .as_ref()
            .is_some_and(|it| it.0.len() > SECRET_BYTES_MAX || it.0.contains('\0'))
        {
            return Err(ApiError::invalid(
                "a secret must be text of at most 64 KiB; encode binary data as Base64",
            ));
        }
        if let Some(value) = &mut value {
            value.0 = self.cluster.seal(&value.0).await?;
        }
        self.change_function(FunctionChange::Secret { name, value }, options)
            .await
    }

    pub(crate) async fn list_secrets(&self) -> Result<Vec<Value>> {
        self.read(|state| {
            state
                .functions
                .secrets
                .keys()
                .map(|name| json!({"name": name}))
                .collect()
        })
        .await
    }

    /// Returns once this node's invocations see the change.
    pub(crate) async fn change_function(
        &self,
        change: FunctionChange,
        options: &Options,
    ) -> Result<Done> {
        let done = self.propose(Command::Function(change), options).await?;
        self.read(|_| done).await
    }

    /// Returns once the event is stored.
    pub(crate) async fn invoke_later(&self, event: Event) -> Result<()> {
        self.functions.runner.resolve(&event).await?;
        match &self.functions.jetstream {
            Some(jetstream) => Ok(jetstream.push(event).await?),
            None => Ok(self.functions.spool.push(event).await?),
        }
    }

    /// All functions, or the one with this name.
    pub(crate) async fn list_functions(&self, name: Option<&Name>) -> Result<Vec<FunctionStatus>> {
        let mut usage = self
            .ask_peers("/cluster/function-usage", &Value::Null)
            .await;
        usage.push(self.functions.runner.usage());
        self.read(|state| {
            let status = |it: &Function| FunctionStatus {
                name: it.spec.name.clone(),
                spec: it.spec.clone(),
                versions: it.versions.clone(),
                aliases: it.aliases.clone(),
                grants: it
                    .grants
                    .iter()
                    .filter_map(|(id, count)| Some((state.nodes.get(id)?.name.clone(), *count)))
                    .collect(),
                usage: NodeUsage::total(
                    &usage
                        .iter()
                        .filter_map(|node| node.get(&it.spec.name))
                        .collect::<Vec<_>>(),
                ),
            };
            match name {
                Some(name) => Ok(vec![status(state.function(name)?)]),
                None => Ok(state.functions.all.values().map(status).collect()),
            }
        })
        .await?
    }

    /// The records after each node's cursor, oldest first.
    pub(crate) async fn function_logs(
        &self,
        name: &Name,
        cursors: &BTreeMap<String, u64>,
        options: &Options,
    ) -> Result<Vec<LogRecord>> {
        self.cluster
            .known()
            .look(|state| state.function(name).map(drop))?;
        let mut records = self.functions.runner.logs(name, cursors);
        if !options.passed_on {
            records.extend(
                self.ask_peers::<Vec<LogRecord>>(
                    &format!("/v1/functions/{name}/logs?passed_on=true"),
                    &json!(cursors),
                )
                .await
                .concat(),
            );
        }
        records.sort_by_key(|it| it.sequence);
        Ok(records)
    }

    pub(super) async fn ask_peers<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Vec<T> {
        let peers: Vec<_> = self.cluster.known().look(|state| {
            state
                .nodes
                .iter()
                .filter(|(id, it)| **id != self.cluster.me && !it.is_lost)
                .map(|it| *it.0)
                .collect()
        });
        let ask = |id| async move {
            tokio::time::timeout(
                PEER_WAIT_MAX,
                self.cluster
                    .client(id)
                    .ok()?
                    .ask(hyper::Method::POST, path, Some(body)),
            )
            .await
            .ok()?
            .ok()
        };
        futures_util::future::join_all(peers.into_iter().map(ask))
            .await
            .into_iter()
            .flatten()
            .collect()
    }
}
