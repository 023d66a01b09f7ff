//! Creates and updates resources of any kind.

use blixard_api::apply::Action;
use blixard_api::requests::Options;
use hyper::StatusCode;
use serde_json::Value;

use super::{Host, Rules, names};
use crate::{ApiError, Caller, Node, Result};
use orchestrator_state::{Done, Footprint, Kind, ResourceError, State};

/// The kinds whose resources write to the store.
const WITH_DISKS: [Kind; 5] = [
    Kind::Vm,
    Kind::Volume,
    Kind::Deployment,
    Kind::Image,
    Kind::Function,
];

/// What a request to store a resource does if the name is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfExists {
    Refuse,
    Update,
}

impl Node {
    pub async fn put<K: Rules>(
        &self,
        caller: &Caller,
        spec: Value,
        if_exists: IfExists,
        options: &Options,
    ) -> Result<Done> {
        let spec = parse::<K>(spec)?;
        // The first attempt may have changed the state that the checks read.
        if let Some(done) = self.earlier_result(options.request_id.as_deref()).await? {
            return Ok(done);
        }
        let mut spec = self.admit_spec::<K>(caller, spec, None).await?;
        let key = K::name(&mut spec).clone();
        let action = self.cluster.known().look(|state| {
            match (state.contains(K::KIND, &key), if_exists) {
                (true, IfExists::Refuse) => Err(ResourceError::Exists(K::KIND, key).into()),
                (true, IfExists::Update) => K::validate(state, &spec).map(|()| Action::Update),
                (false, _) => K::validate(state, &spec).map(|()| Action::Create),
            }
        })?;
        K::put(self, spec, action, options).await
    }

    /// Authorizes a spec, reserves its names, and returns it with keys.
    pub fn admit_spec<'a, K: Rules>(
        &'a self,
        caller: &'a Caller,
        spec: K::Spec,
        written: Option<&'a Value>,
    ) -> super::Work<'a, K::Spec> {
        Box::pin(async move {
            if caller.is_peer {
                return self.read(|_| spec).await;
            }
            let check = |state: &State| -> Result<_> {
                let spec = resolve::<K>(state, caller, spec.clone(), written)?;
                Ok((
                    authorize::<K>(state, caller, &spec)?,
                    K::backing(state, &spec),
                    spec,
                ))
            };
            if WITH_DISKS.contains(&K::KIND) {
                self.check_owns_store().await?;
            }
            let mut checked = self.read(check).await??;
            if self.adopt(caller, &checked.0, &checked.1).await? {
                checked = self.read(check).await??;
            }
            let (footprint, backing, spec) = checked;
            if !footprint.defines.is_empty() {
                self.claim(caller, footprint, &backing).await?;
            }
            Ok(spec)
        })
    }

    /// Proposes the kind's commands. The last one has the request's ID.
    pub async fn record<K: Rules>(&self, mut spec: K::Spec, options: &Options) -> Result<Done> {
        let mut host = Host::of(self)?;
        K::prepare(self, &mut spec, &mut host).await?;
        let mut commands = self
            .cluster
            .known()
            .look(|state| K::changes(state, spec, &host))?;
        let last = commands.pop().expect("every kind has a command");
        for command in commands {
            self.cluster.submit(None, command).await?;
        }
        Ok(self
            .cluster
            .submit(options.request_id.clone(), last)
            .await?)
    }
}

pub(crate) fn parse<K: Rules>(spec: Value) -> Result<K::Spec> {
    serde_json::from_value(spec)
        .map_err(|error| ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, error))
}

/// Replaces the spec's names by keys, and completes it. No name can lead out of the request's namespace.
pub(crate) fn resolve<K: Rules>(
    state: &State,
    caller: &Caller,
    mut spec: K::Spec,
    written: Option<&Value>,
) -> Result<K::Spec> {
    let mut caller = caller.clone();
    if let Some(field) = K::namespace_field(&mut spec) {
        caller.namespace = field.take().or(caller.namespace);
        field.clone_from(&caller.namespace);
        field
            .iter()
            .try_for_each(|it| state.require(Kind::Namespace, it))?;
    }
    let mut failure = None;
    names::visit_all::<K>(&mut spec, &mut |link, kind, name| match caller
        .key(state, link, kind, name)
    {
        Ok(key) => *name = key,
        Err(error) => failure = Some(error),
    });
    K::complete(state, &mut spec, written);
    failure.map_or(Ok(spec), Err)
}

pub(crate) fn authorize<K: Rules>(
    state: &State,
    caller: &Caller,
    spec: &K::Spec,
) -> Result<Footprint> {
    let footprint = K::footprint(state, spec);
    if !footprint.defines.is_empty() {
        caller.check(state, &footprint)?;
    }
    if caller.token.namespace.is_some() {
        K::confine(state, spec)?;
    }
    Ok(footprint)
}
