//! Deploys functions, and manages their aliases and logs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::function::{
    DeployRequest, FunctionDetails, FunctionSpec, LIVE, LogRecord, Runtime, Version, Weights,
};
use blixard_api::image::Part;
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use serde_json::json;
use tokio::io::AsyncRead;
use tokio::sync::watch;

use crate::resources::{Host, Rules as _};
use crate::{ApiError, Node, Result, random_token};
use orchestrator_cluster::raft::AskError;
use orchestrator_node::functions::microvm::{Built, MicroVms, Recipe};
use orchestrator_node::functions::triggers::jetstream::JetStream;
use orchestrator_node::functions::triggers::spool::Spool;
use orchestrator_node::functions::{Event, Functions};
use orchestrator_runtime::clock::now_ms;

use orchestrator_node::storage::images::Upload;
use orchestrator_state::{Change, Done, FunctionChange, SnapshotTaken, State};

/// For one secret, and for all secrets of a function.
pub(crate) const SECRET_BYTES_MAX: usize = 64 << 10;

/// The parts of a node that run functions.
#[derive(Clone, Debug)]
pub struct FunctionService {
    pub runner: Arc<Functions>,
    pub microvms: Arc<MicroVms>,
    pub spool: Arc<Spool>,
    pub jetstream: Option<Arc<JetStream>>,
}

const DEPLOY_WAIT_MAX: Duration = Duration::from_secs(600);
const DEPLOY_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Node {
    /// Builds and publishes the next version. Without a `body`, it gets the code of the live one. Dropping the receiver of `progress` cancels the build.
    pub async fn deploy(
        &self,
        caller: &crate::Caller,
        request: DeployRequest,
        body: Option<&mut (impl AsyncRead + Unpin)>,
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
        let keeps_code = body.is_none();
        let code = match body.filter(|_| spec.runtime != Some(Runtime::Image)) {
            None => None,
            Some(body) => Some(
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
        let outcome = async {
            let begin = FunctionChange::Begin { name: name.clone(), id: id.clone(), node: self.cluster.me };
            self.cluster.commit(Some(format!("{id}-begin")), Change::Function(begin)).await?;
            let mut recipe = Recipe { code, ..self.read(|state| self.recipe(state, spec, id.clone(), digest)).await?? };
            if keeps_code {
                recipe.source = Some(self.cluster.known().look(|state| live_code(state, &recipe.spec))?);
            }
            tokio::select! {
                built = Box::pin(self.build(&recipe, |it| drop(progress.send_replace(it.to_owned())))) => built?,
                () = progress.closed() => return Err(ApiError::invalid("the client disconnected")),
            }
            let publish = FunctionChange::Publish { spec: recipe.spec, version: Box::new(recipe.version.clone()), percent };
            self.cluster.commit_eventually(format!("{id}-publish"), Change::Function(publish)).await?;
            // Invocations use the local replica, and the client's next one must get this version.
            self.read(|_| recipe.version).await
        }.await;
        if outcome.is_err() {
            self.cluster
                .commit_eventually(
                    format!("{id}-abort"),
                    Change::Function(FunctionChange::Abort { id }),
                )
                .await
                .ok();
        }
        outcome
    }

    /// Waits until no deploy of this function is in progress, or for [`DEPLOY_WAIT_MAX`].
    pub async fn wait_for_deploy(&self, caller: &crate::Caller, name: &Name) -> Result<()> {
        let (deadline, home) = (tokio::time::Instant::now() + DEPLOY_WAIT_MAX, caller.home());
        let is_deploying = |state: &State| {
            let mut keys = state.functions.builds.values().map(|(key, _)| key);
            keys.any(|key| {
                key.local() == name.as_str()
                    && state.home(orchestrator_state::Kind::Function, key) == home
            })
        };
        while self.read(is_deploying).await? && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(DEPLOY_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Builds a snapshot, and records how it was taken.
    pub(super) async fn build(&self, recipe: &Recipe, report: impl Fn(&str)) -> Result<()> {
        let (name, id) = (&recipe.spec.name, recipe.version.id.clone());
        let built = self.functions.microvms.build(recipe, report).await;
        let Built {
            snapshot,
            output,
            took,
        } = built.map_err(|error| {
            ApiError::invalid(format!("function `{name}` was not deployed: {error}"))
        })?;
        self.functions.runner.record_init(name, &output, took, None);
        match self
            .cluster
            .submit(
                Some(format!("{id}-snapshot")),
                SnapshotTaken { id, info: snapshot },
            )
            .await
        {
            // Until every node is upgraded, the guest agent starts the runtime at the first invocation.
            Ok(_) | Err(AskError::TooNew) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn function_details(&self, name: &Name) -> Result<FunctionDetails> {
        let own = match (self.ports_on, &self.address) {
            (ip, Some(address)) if ip.is_unspecified() => address
                .rsplit_once(':')
                .map_or(&**address, |it| it.0)
                .to_owned(),
            (std::net::IpAddr::V6(ip), _) => format!("[{ip}]"),
            (ip, _) => ip.to_string(),
        };
        self.read(|state| {
            let (function, mut details) = (state.function(name)?, FunctionDetails::default());
            details.snapshots = function
                .versions
                .iter()
                .map(|it| (it.number, state.functions.snapshot(function, it)))
                .collect();
            details.url = function.spec.ingress().map(|it| {
                let port = Some(it.port())
                    .filter(|it| it.get() != 80)
                    .map(|it| format!(":{it}"))
                    .unwrap_or_default();
                format!(
                    "http://{}{port}{}",
                    it.host.unwrap_or(own),
                    it.path.as_deref().unwrap_or("/")
                )
            });
            Ok(details)
        })
        .await?
    }

    pub fn recipe(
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
        if let Some((variable, _)) = secrets.iter().find(|it| it.1.contains('\0')) {
            return Err(ApiError::invalid(format!(
                "the secret of {variable} is binary, so it cannot be a variable; store it as Base64"
            )));
        }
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
        let newest = state
            .function(&spec.name)
            .ok()
            .and_then(|it| it.versions.last());
        Ok(Recipe {
            previous: newest.map(|it| it.id.clone()),
            needs_devices: state.passes_through(&spec.devices),
            resolver: spec
                .network
                .as_ref()
                .map(|it| resolver(state, it))
                .transpose()?,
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

    pub async fn set_alias(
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
    pub async fn change_function(&self, change: FunctionChange, options: &Options) -> Result<Done> {
        let done = self.propose(change, options).await?;
        self.read(|_| done).await
    }

    /// Returns once the event is stored.
    pub async fn invoke_later(&self, event: Event) -> Result<()> {
        self.functions.runner.resolve(&event).await?;
        match &self.functions.jetstream {
            Some(jetstream) => Ok(jetstream.push(event).await?),
            None => Ok(self.functions.spool.push(event).await?),
        }
    }

    /// The records after each node's cursor, oldest first.
    pub async fn function_logs(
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
                    &format!("/v1/functions/{name}/logs"),
                    &json!(cursors),
                )
                .await
                .concat(),
            );
        }
        records.sort_by_key(|it| it.sequence);
        Ok(records)
    }

    /// The invocations in progress. An older node ignores `running`, so its cursor is past all of its records.
    pub async fn running_invocations(&self, name: &Name, options: &Options) -> Vec<LogRecord> {
        let mut records = self.functions.runner.running(name);
        if !options.passed_on {
            let cursors = self.cluster.known().look(|state| {
                json!(BTreeMap::from_iter(
                    state.nodes.values().map(|it| (&it.name, u64::MAX))
                ))
            });
            let path = format!("/v1/functions/{name}/logs?running=true");
            records.extend(
                self.ask_peers::<Vec<LogRecord>>(&path, &cursors)
                    .await
                    .concat(),
            );
        }
        records
    }
}

/// The ID of the live version, whose disk has its code and its runtime.
fn live_code(state: &State, spec: &FunctionSpec) -> Result<Name> {
    let function = state.function(&spec.name)?;
    let runtime = |it: &FunctionSpec| {
        (
            it.runtime,
            it.runtime_name.clone(),
            it.root_image().map(|it| it.to_string()),
        )
    };
    let live = function
        .main_version()
        .filter(|it| function.spec_of(it.number).map(runtime) == Some(runtime(spec)));
    Ok(live
        .ok_or_else(|| ApiError::conflict("a new runtime needs the code again; deploy it"))?
        .id
        .clone())
}

/// The /etc/resolv.conf of an instance on this network.
fn resolver(state: &State, name: &Name) -> Result<String> {
    let network = state.network(name)?;
    if network.overlaps(ipnet::Ipv4Net::new_assert([10, 0, 2, 0].into(), 24)) {
        return Err(ApiError::invalid(
            "a function cannot join a network that overlaps 10.0.2.0/24, which its instances use; choose another subnet",
        ));
    }
    Ok(format!(
        "search {}.internal\nnameserver {}\n",
        name.local(),
        network.gateway()
    ))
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
