//! Plans a set of declarations on a copy of the state, and carries the plan out if nothing in it is refused.
//!
//! The plan is not a transaction. If a step fails all the same, the later ones are skipped and nothing is pruned.

mod prune;

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::access::AccessRole;
use blixard_api::apply::{Action, ApplyRequest, Declaration, Outcome, RESOURCES_MAX};
use blixard_api::error::ErrorCode;
use blixard_api::model::Name;
use blixard_api::requests::{Options, Resource};
use futures_util::future::BoxFuture;
use hyper::StatusCode;
use serde_json::{Value, json};

use super::resources::names::{Link, Localizer};
use super::resources::{Host, Operations, Rules, authorize, parse, resolve};
use super::{ApiError, Caller, Node, Result};
use orchestrator_cluster::raft::AskError;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{Done, Kind, OwnerChange, ResourceError, State};

/// Each plan may hold a copy of the whole state.
static PLANS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(4);

pub struct Planner<'a> {
    node: &'a Node,
    caller: &'a Caller,
    request: &'a ApplyRequest,
    /// The key of the request's source.
    source: Option<Name>,
    /// The state after the steps so far. It is copied at the first change.
    copy: Option<Box<State>>,
    declared: BTreeSet<(Kind, Name)>,
    /// For each resource that a declaration refers to, one such declaration.
    users: BTreeMap<(Kind, Name), (Kind, Name)>,
}

pub struct Step<'a> {
    outcome: Outcome,
    write: Option<BoxFuture<'a, Result<Done>>>,
    /// The resource has changed since the request's `if_revision`.
    is_stale: bool,
}

impl Node {
    /// The outcomes are in the order of the writes. The caller must not cancel this, because a step may hold a lock.
    pub async fn apply(&self, caller: &Caller, request: &ApplyRequest) -> Result<Vec<Outcome>> {
        let mut planner = Planner::new(self, caller, request).await?;
        let mut order = Vec::from_iter(&request.resources);
        order.sort_by_key(|it| Kind::named(&it.kind).map(|it| it.info().stage));
        let mut steps = planner.plan_all(order).await;
        check_fresh(&steps)?;
        let (mut prunes, released) = prune::plan(&planner);
        let is_refused = steps
            .iter()
            .chain(&prunes)
            .any(|it| it.outcome.error.is_some());
        if !request.dry_run && is_refused {
            self.audit(
                caller,
                "POST /v1/apply".to_owned(),
                &[],
                StatusCode::CONFLICT,
            );
        } else if !request.dry_run {
            planner.take_ownership().await?;
            if planner.write_all(&mut steps).await {
                // One that fails, such as a network whose VMs are still stopping, keeps its owner for the next apply.
                for step in &mut prunes {
                    planner.write(step).await;
                }
                planner.release(released).await?;
            }
        }
        check_fresh(&steps)?;
        Ok(steps
            .into_iter()
            .chain(prunes)
            .map(|it| it.outcome)
            .collect())
    }

    /// Ends the ownership of a deleted resource, so that its source does not prune another that takes the name.
    pub async fn release_if_deleted(&self, kind: Kind, key: Name) {
        let Some(source) = self
            .cluster
            .known()
            .look(|state| state.source_of(kind, &key).cloned())
        else {
            return;
        };
        let is_deleted = self.read(|state| {
            !state.contains(kind, &key) || (Operations::of(kind).is_deleting)(state, &key)
        });
        if is_deleted.await.unwrap_or(false)
            && let Err(error) = self
                .cluster
                .submit(
                    None,
                    OwnerChange::Release {
                        source,
                        keys: vec![(kind, key)],
                    },
                )
                .await
        {
            tracing::warn!(%error, "a deleted resource keeps its owner until that source is applied again");
        }
    }

    /// For each resource, why applying them in this order would refuse it.
    pub async fn dry_run(
        &self,
        caller: &Caller,
        resources: &[Resource],
    ) -> Result<Vec<Option<String>>> {
        let mut request = ApplyRequest::default();
        request.dry_run = true;
        for resource in resources {
            for (kind, spec) in json!(resource).as_object().into_iter().flatten() {
                let spec = if spec.is_string() {
                    json!({"name": spec})
                } else {
                    spec.clone()
                };
                request.resources.push(Declaration::new(kind, spec));
            }
        }
        let steps = Planner::new(self, caller, &request)
            .await?
            .plan_all(request.resources.iter().collect())
            .await;
        Ok(steps.into_iter().map(|it| it.outcome.error).collect())
    }
}

impl<'a> Planner<'a> {
    async fn new(node: &'a Node, caller: &'a Caller, request: &'a ApplyRequest) -> Result<Self> {
        if !request.dry_run {
            caller.require_role(AccessRole::Operator)?;
        }
        if request.resources.len() > RESOURCES_MAX {
            return Err(ApiError::invalid(
                "apply at most 100,000 resources at a time",
            ));
        }
        let source = node.read(|state| match &request.source {
            _ if state.automation.is_fenced && !request.dry_run => {
                Err(ResourceError::Fenced.into())
            }
            None if request.prune => Err(ApiError::invalid(
                "pruning needs the source that owns the resources; name it with --source",
            )),
            None => Ok(None),
            Some(_) if state.schema < 11 => Err(AskError::TooNew.into()),
            Some(name) => caller
                .key(state, Link::Defines, Kind::Gitops, name)
                .map(Some),
        });
        Ok(Self {
            node,
            caller,
            request,
            source: source.await??,
            copy: None,
            declared: BTreeSet::new(),
            users: BTreeMap::new(),
        })
    }

    async fn plan_all(&mut self, declarations: Vec<&'a Declaration>) -> Vec<Step<'a>> {
        let _turn = PLANS.acquire().await;
        let mut steps = Vec::new();
        for declaration in declarations {
            let mut step = Step {
                outcome: Outcome::new(&declaration.kind, declaration.name()),
                write: None,
                is_stale: false,
            };
            let planned = match Kind::named(&declaration.kind) {
                Some(kind) => (Operations::of(kind).plan)(self, declaration, &mut step).await,
                None => Err(ApiError::invalid("there is no such kind; see /v1/kinds")),
            };
            if let Err(error) = planned {
                self.fail(&mut step, error);
            }
            steps.push(step);
            // Raft's heartbeats share this thread.
            tokio::task::yield_now().await;
        }
        self.copy = None;
        steps
    }

    pub(super) async fn plan<K: Rules>(
        &mut self,
        declaration: &'a Declaration,
        step: &mut Step<'a>,
    ) -> Result<()> {
        let (node, caller, request) = (self.node, self.caller, self.request);
        let written = Some(&declaration.spec);
        let key = self.declare::<K>(declaration)?;
        step.outcome.kept = self.look(|state| kept_fields::<K>(state, &key, &declaration.spec));
        let named = parse::<K>(with_fields(&declaration.spec, &step.outcome.kept))?;
        let follow = move |state: &State, spec: &mut K::Spec, declared: &K::Spec| {
            if declaration.follows_image {
                K::follow_image(state, spec, declared);
            }
        };
        let (mut spec, footprint) = self.look(|state| -> Result<_> {
            let has_changed = |revision| state.has_changed_since(K::KIND, &key, revision);
            step.is_stale = node.cluster.read_at().is_some_and(has_changed);
            let mut spec = resolve::<K>(state, caller, named.clone(), written)?;
            follow(state, &mut spec, &named);
            let footprint = authorize::<K>(state, caller, &spec)?;
            let diff = K::diff(state, &spec, declaration, &request.resources);
            (step.outcome.action, step.outcome.changes) = (diff.action, diff.changes);
            self.source
                .iter()
                .try_for_each(|it| state.may_own(it, K::KIND, &key))?;
            K::validate(state, &spec).map(|()| (spec, footprint))
        })?;
        for used in &footprint.uses {
            self.users.insert(used.clone(), (K::KIND, key.clone()));
        }
        let action = step.outcome.action;
        step.outcome.is_left = action == Action::Restart && !request.restart;
        if action == Action::None {
            return Ok(());
        }
        if action == Action::Upload && !request.dry_run {
            let why = "its content has to be uploaded first; `blixard apply` does that";
            return Err(ApiError::conflict(why).with_code(ErrorCode::UploadRequired));
        }
        let release = self.displaced::<K>(&spec);
        // A single resource needs no simulation, because the write itself validates it.
        if release.is_some() || request.dry_run || request.resources.len() > 1 {
            let mut host = Host::of(node)?;
            K::prepare(node, &mut spec, &mut host).await?;
            let state = self.simulated().await;
            state.claim(
                &caller.check(state, &footprint)?,
                &footprint.defines,
                now_ms(),
            )?;
            super::admission::simulate(state, Vec::from_iter(release.clone()))?;
            K::simulate(state, spec, &host)?;
        }
        if !request.dry_run && !step.outcome.is_left {
            step.write = Some(Box::pin(async move {
                let mut spec = node.admit_spec::<K>(caller, named.clone(), written).await?;
                node.cluster
                    .known()
                    .look(|state| follow(state, &mut spec, &named));
                if let Some(command) = release {
                    node.cluster.commit(None, command).await?;
                }
                let options = Options {
                    replace_settings: true,
                    ..Options::default()
                };
                K::put(node, spec, action, &options).await
            }));
        }
        Ok(())
    }

    async fn simulated(&mut self) -> &mut State {
        match &mut self.copy {
            Some(copy) => copy,
            none => none.insert(
                self.node
                    .cluster
                    .known()
                    .scan(|state| Box::new(state.clone()))
                    .await,
            ),
        }
    }

    /// A renamed resource takes its port or route from the one that this apply prunes.
    fn displaced<K: Rules>(&self, spec: &K::Spec) -> Option<orchestrator_state::Change> {
        let request = self.request;
        self.look(|state| {
            let (old, command) = K::displaced(state, spec)?;
            let is_declared = request
                .keep
                .contains(&Outcome::new(K::INFO.name, old.local()).reference())
                || request
                    .resources
                    .iter()
                    .any(|it| Kind::named(&it.kind) == Some(K::KIND) && it.name() == old.local());
            let is_owned = state.source_of(K::KIND, &old) == self.source.as_ref();
            (request.prune && is_owned && !is_declared).then_some(command)
        })
    }

    /// Returns the key of the declared resource.
    fn declare<K: Rules>(&mut self, declaration: &Declaration) -> Result<Name> {
        if K::WRITER == AccessRole::Admin {
            self.caller.require_role(K::WRITER)?;
        }
        let name = declaration.name().parse().map_err(ApiError::invalid)?;
        let key = self.look(|state| self.caller.key(state, Link::Defines, K::KIND, &name))?;
        if !self.declared.insert((K::KIND, key.clone())) {
            return Err(ApiError::invalid(format!(
                "{} `{name}` is defined twice",
                K::KIND
            )));
        }
        Ok(key)
    }

    /// Before any write, so that of two sources that race, only one changes the resource.
    async fn take_ownership(&self) -> Result<()> {
        let Some(source) = self.source.clone() else {
            return Ok(());
        };
        let keys: Vec<_> = self.node.cluster.known().look(|state| {
            self.declared
                .iter()
                .filter(|(kind, key)| state.source_of(*kind, key) != Some(&source))
                .cloned()
                .collect()
        });
        if !keys.is_empty() {
            self.node
                .cluster
                .submit(None, OwnerChange::Take { source, keys })
                .await?;
        }
        Ok(())
    }

    async fn release(&self, keys: Vec<(Kind, Name)>) -> Result<()> {
        if let Some(source) = self.source.clone().filter(|_| !keys.is_empty()) {
            self.node
                .cluster
                .submit(None, OwnerChange::Release { source, keys })
                .await?;
        }
        Ok(())
    }

    /// Returns whether the cluster matches all declarations.
    async fn write_all(&self, steps: &mut [Step<'a>]) -> bool {
        let mut failed = None;
        for step in steps.iter_mut().filter(|it| it.write.is_some()) {
            match &failed {
                Some(other) => self.fail(
                    step,
                    ApiError::conflict(format!("skipped, because {other} failed")),
                ),
                None => self.write(step).await,
            }
            failed = failed.or_else(|| {
                step.outcome
                    .error
                    .is_some()
                    .then(|| step.outcome.reference())
            });
        }
        failed.is_none() && !steps.iter().any(|it| it.outcome.is_left)
    }

    async fn write(&self, step: &mut Step<'a>) {
        let Some(write) = step.write.take() else {
            return;
        };
        let error = write.await.err();
        let verb = if step.outcome.action == Action::Prune {
            "PRUNE"
        } else {
            "APPLY"
        };
        let status = error.as_ref().map_or(StatusCode::OK, |it| it.status);
        step.is_stale = status == StatusCode::PRECONDITION_FAILED;
        self.node.audit(
            self.caller,
            format!("{verb} {}", step.outcome.reference()),
            &[],
            status,
        );
        if let Some(error) = error {
            self.fail(step, error);
        }
    }

    fn fail(&self, step: &mut Step<'_>, mut error: ApiError) {
        Localizer {
            namespace: None,
            reader: self.caller.namespace.as_ref(),
        }
        .text(&mut error.message);
        (step.outcome.code, step.outcome.reason) = (Some(error.code), Some(error.reason));
        step.outcome.error = Some(error.message);
    }

    fn look<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        match &self.copy {
            Some(state) => read(state),
            None => self.node.cluster.known().look(read),
        }
    }
}

/// A stale declaration would undo a newer change, which may be why it is refused or needs a restart. The client has to read
/// again, and needs no outcomes.
fn check_fresh(steps: &[Step<'_>]) -> Result<()> {
    let is_refused = |it: &Outcome| it.error.is_some() || it.is_left;
    match steps
        .iter()
        .any(|it| it.is_stale && is_refused(&it.outcome))
    {
        true => Err(ResourceError::Changed.into()),
        false => Ok(()),
    }
}

fn with_fields(written: &Value, kept: &BTreeMap<String, Value>) -> Value {
    let fields = written.as_object().cloned().unwrap_or_default();
    fields.into_iter().chain(kept.clone()).collect()
}

/// The current values of the fields that a declaration leaves to operators.
fn kept_fields<K: Rules>(state: &State, key: &Name, written: &Value) -> BTreeMap<String, Value> {
    let omitted = K::INFO
        .kept_fields
        .iter()
        .filter(|it| written[it].is_null());
    omitted
        .filter_map(|it| Some(((*it).to_owned(), json!(K::current(state, key)?)[it].take())))
        .collect()
}
