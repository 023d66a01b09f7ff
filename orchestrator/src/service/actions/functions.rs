//! Deploys functions, and manages their aliases and logs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::function::{
    DeployRequest, FunctionSpec, LIVE, LogRecord, Runtime, Version, Weights,
};
use blixard_api::image::Part;
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::AsyncRead;
use tokio::sync::watch;

use crate::clock::now_ms;
use crate::functions::microvm::{MicroVms, Recipe};
use crate::functions::triggers::jetstream::JetStream;
use crate::functions::triggers::spool::Spool;
use crate::functions::{Event, Functions};
use crate::service::resources::{Host, Rules as _};
use crate::service::{ApiError, Node, Result, random_token};

use crate::state::{Command, Done, FunctionChange, State};
use crate::storage::images::Upload;

/// For one secret, and for all secrets of a function.
pub(crate) const SECRET_BYTES_MAX: usize = 64 << 10;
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

impl Node {
    /// Builds and publishes the next version. Dropping the receiver of `progress` cancels the build.
    pub(crate) async fn deploy(
        &self,
        caller: &crate::service::Caller,
        request: DeployRequest,
        body: &mut (impl AsyncRead + Unpin),
        progress: watch::Sender<String>,
    ) -> Result<Version> {
        let DeployRequest {
            mut spec,
            digest,
            percent,
        } = request;
        self.cluster
            .known()
            .look(|state| kinds::Function::validate(state, &spec))?;
        kinds::Function::prepare(self, &mut spec, &mut Host::of(self)?).await?;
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
        let spec = Box::new(
            self.admit_spec::<kinds::Function>(caller, *spec, None)
                .await?,
        );
        self.cluster
            .known()
            .look(|state| state.check_version_quota(&spec))?;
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

    pub(crate) fn recipe(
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
            version: Version {
                platform: self.functions.microvms.cloner.platform.clone(),
                ..next_version(state, &spec, id, digest)
            },
            spec,
            image,
            secrets,
            code: None,
            source: None,
        })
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

    pub(crate) async fn ask_peers<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Vec<T> {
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

/// The version still lacks its platform.
pub(crate) fn next_version(state: &State, spec: &FunctionSpec, id: Name, digest: Name) -> Version {
    let newest = state
        .function(&spec.name)
        .ok()
        .and_then(|it| it.versions.last());
    Version {
        id,
        number: newest.map_or(1, |it| it.number + 1),
        created_ms: now_ms(),
        platform: String::new(),
        cpus: spec.cpus,
        memory_mb: spec.memory_mb,
        timeout_s: spec.timeout_s,
        digest,
    }
}
