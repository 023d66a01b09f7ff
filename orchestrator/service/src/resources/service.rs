//! Services, which balance over the VMs with some labels.

use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::network::ServiceStatus;
use blixard_api::requests::Options;

use super::{Deletion, Host, Localizer, Rules, confine_port};
use crate::{ApiError, Node, Result};
use orchestrator_state::{Change, Done, RouteChange, State, Vm};

const SELECTOR_LABELS_MAX: usize = 16;

impl Rules for kinds::Service {
    const SAMPLE: [&str; 2] = [
        r#"{"selector": {"app": "web"}, "port": 80}"#,
        r#"{"port": 81}"#,
    ];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(state.services.get(key).map(|spec| {
            let names = |keep: fn(&Vm) -> bool| {
                state
                    .members(spec)
                    .filter(|it| keep(it))
                    .map(|it| it.spec.name.to_local())
                    .collect()
            };
            ServiceStatus {
                spec: spec.clone(),
                vms: names(|_| true),
                ready: names(Vm::is_ready),
            }
        }))
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        names.spec::<Self>(&mut status.spec);
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        state.services.get(key).cloned()
    }

    fn validate(_: &State, spec: &Self::Spec) -> Result<()> {
        match spec.selector.len() {
            1..=SELECTOR_LABELS_MAX => Ok(()),
            _ => Err(ApiError::invalid("`selector` must have 1 to 16 labels")),
        }
    }

    fn confine(state: &State, spec: &Self::Spec) -> Result<()> {
        let held = state.services.get(&spec.name).and_then(|it| it.listen);
        spec.listen
            .filter(|it| Some(*it) != held)
            .map_or(Ok(()), confine_port)
    }

    fn displaced(state: &State, spec: &Self::Spec) -> Option<(Name, Change)> {
        let port = spec.listen?;
        let mut old = state
            .services
            .values()
            .find(|it| it.listen == Some(port))?
            .clone();
        // An ingress may still use the service, so it is pruned later.
        old.listen = None;
        Some((
            old.name.clone(),
            Change::Route(RouteChange::PutService(old)),
        ))
    }

    async fn prepare(node: &Node, spec: &mut Self::Spec, _: &mut Host) -> Result<()> {
        node.check_ports_free(
            spec.listen.into_iter().collect(),
            &format!("service `{}`", spec.name),
        )
        .await
    }

    fn changes(_: &State, spec: Self::Spec, _: &Host) -> Result<Vec<Change>> {
        Ok(vec![Change::Route(RouteChange::PutService(spec))])
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        node.propose(RouteChange::DeleteService(key), options).await
    }
}
