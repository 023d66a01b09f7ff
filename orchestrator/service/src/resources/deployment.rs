//! Deployments. Their rollouts are in `state/deployments.rs`.

use blixard_api::apply::{Action, Declaration};
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::Options;

use super::{Deletion, Diff, Host, Localizer, Rules, Visit};
use crate::{Node, Result};
use orchestrator_state::{Change, DeploymentChange, Done, Footprint, Kind, State};

impl Rules for kinds::Deployment {
    const SAMPLE: [&str; 2] = [
        r#"{"template": {"disks": [{"name": "root"}], "health": {"port": 80}}}"#,
        r#"{"replicas": 2}"#,
    ];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(
            state
                .deployments
                .get(key)
                .map(|it| state.deployment_status(it)),
        )
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        names.spec::<Self>(&mut status.spec);
        status
            .vms
            .iter_mut()
            .chain([&mut status.name])
            .for_each(|it| names.name(it));
        status.why.iter_mut().for_each(|it| names.text(it));
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        Some(state.deployments.get(key)?.spec.clone())
    }

    /// The template's disks are not volumes. They only give the disks of each replica their suffixes.
    fn references(spec: &mut Self::Spec, visit: Visit<'_>) {
        spec.template.spec.name.clone_from(&spec.name);
        super::vm::visit_uses(&mut spec.template, visit);
    }

    fn complete(state: &State, spec: &mut Self::Spec, written: Option<&serde_json::Value>) {
        let old = written
            .and(Self::current(state, &spec.name))
            .map(|it| it.template);
        super::vm::keep_line_ends(old.as_deref(), &mut spec.template);
    }

    fn validate(state: &State, spec: &Self::Spec) -> Result<()> {
        let replica = blixard_api::deployment::replica(&spec.template, "000000")
            .map_err(crate::ApiError::invalid)?;
        crate::admission::check_init(state, &spec.template.spec, &spec.template.settings)
            .and_then(|()| crate::admission::check_image(state, &replica))
            .map_err(crate::ApiError::conflict)
    }

    fn footprint(state: &State, spec: &Self::Spec) -> Footprint {
        // A replica's disks are always new, so they are checked under names that no volume can have.
        let mut replica = (*spec.template).clone();
        replica
            .spec
            .disks
            .iter_mut()
            .for_each(|it| it.name = it.name.of_memory());
        let previous = state
            .deployments
            .get(&spec.name)
            .map(|it| &*it.spec.template);
        Footprint {
            defines: vec![(Kind::Deployment, spec.name.clone())],
            ..Footprint::of_vm(state, &replica, previous)
        }
    }

    fn diff(state: &State, spec: &Self::Spec, _: &Declaration, _: &[Declaration]) -> Diff {
        let diff = Diff::of::<Self>(state, spec);
        if Self::is_deleting(state, &spec.name) {
            diff.with(Action::Update, "no longer deleted")
        } else if Self::statuses(state, &spec.name)
            .iter()
            .any(|it| it.has_newer_image)
        {
            diff.with(Action::Update, "newer image")
        } else {
            diff
        }
    }

    async fn prepare(node: &Node, spec: &mut Self::Spec, _: &mut Host) -> Result<()> {
        node.check_runnable(&spec.template).await
    }

    fn changes(_: &State, spec: Self::Spec, _: &Host) -> Result<Vec<Change>> {
        Ok(vec![Change::Deployment(DeploymentChange::Put(spec))])
    }

    fn is_deleting(state: &State, key: &Name) -> bool {
        state
            .deployments
            .get(key)
            .is_some_and(|it| it.is_deleting())
    }

    async fn delete(node: &Node, key: Name, how: Deletion, options: &Options) -> Result<Done> {
        node.propose(
            DeploymentChange::Delete {
                name: key,
                keep_disks: how.keep_disks,
            },
            options,
        )
        .await
    }
}
