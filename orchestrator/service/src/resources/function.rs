//! Functions. A deploy uploads the code, and a spec alone changes only scaling, placement and triggers.

use blixard_api::apply::{Action, Declaration};
use blixard_api::function::{FunctionStatus, LIVE, Usage};
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::Options;
use serde_json::Value;

use super::{Deletion, Diff, Host, Link, Localizer, Rules, Visit, names};
use crate::actions::functions::next_version;
use crate::{ApiError, Node, Result};
use orchestrator_node::functions::NodeUsage;
use orchestrator_node::functions::triggers::cron;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{Change, Done, Footprint, FunctionChange, Kind, State};

impl Rules for kinds::Function {
    const IS_CREATED_FROM_SPEC: bool = false;
    const SAMPLE: [&str; 2] = [
        r#"{"runtime": "provided", "secrets": {"A": "target"}}"#,
        r#"{"retries": 7}"#,
    ];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(state.function(key).map(|it| {
            FunctionStatus {
                name: key.clone(),
                spec: it.spec.clone(),
                versions: it.versions.clone(),
                aliases: it.aliases.clone(),
                grants: it
                    .grants
                    .iter()
                    .filter_map(|(id, count)| Some((state.nodes.get(id)?.name.clone(), *count)))
                    .collect(),
                usage: Usage::default(),
            }
        }))
    }

    async fn observe(node: &Node, page: &mut [(Name, Self::Status)]) {
        let mut usage = node
            .ask_peers("/cluster/function-usage", &Value::Null)
            .await;
        usage.push(node.functions.runner.usage());
        for (key, status) in page {
            status.usage =
                NodeUsage::total(&Vec::from_iter(usage.iter().filter_map(|it| it.get(key))));
        }
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        names.name(&mut status.name);
        names.spec::<Self>(&mut status.spec);
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        Some((*state.function(key).ok()?.spec).clone())
    }

    fn references(spec: &mut Self::Spec, visit: Visit<'_>) {
        spec.secrets
            .values_mut()
            .chain(&mut spec.http_token)
            .for_each(|it| visit(Link::Uses, Kind::Secret, it));
        spec.network
            .iter_mut()
            .for_each(|it| visit(Link::Uses, Kind::Network, it));
        if let Some(image) = &mut spec.image {
            names::visit_within(image, "", |it| visit(Link::Uses, Kind::Image, it));
        }
    }

    fn validate(_: &State, spec: &Self::Spec) -> Result<()> {
        spec.check().map_err(ApiError::invalid)?;
        spec.cron
            .iter()
            .try_for_each(|it| cron::next_ms(it, now_ms()).map(drop))
            .map_err(ApiError::invalid)
    }

    fn confine(state: &State, spec: &Self::Spec) -> Result<()> {
        spec.ingress()
            .map_or(Ok(()), |it| kinds::Ingress::confine(state, &it))
    }

    fn footprint(state: &State, spec: &Self::Spec) -> Footprint {
        let mut footprint = names::footprint::<Self>(spec);
        footprint
            .defines
            .extend(spec.ingress().map(|it| (Kind::Ingress, it.name)));
        let is_approved = |trigger| {
            state
                .function(&spec.name)
                .is_ok_and(|it| it.spec.jetstream.contains(trigger))
        };
        footprint.privilege =
            (!spec.jetstream.iter().all(is_approved)).then_some("JetStream streams");
        footprint
    }

    /// A function needs a new version unless its live ones have the declared digest.
    fn diff(state: &State, spec: &Self::Spec, own: &Declaration, _: &[Declaration]) -> Diff {
        let diff = Diff::of::<Self>(state, spec);
        let Ok(function) = state.function(&spec.name) else {
            return Diff {
                action: Action::Upload,
                ..diff
            };
        };
        let mut live = function
            .aliases
            .iter()
            .filter(|it| it.0.as_str() == LIVE)
            .flat_map(|it| it.1.keys());
        let is_deployed = own.digest.as_ref().is_none_or(|digest| {
            live.all(|number| {
                function
                    .versions
                    .iter()
                    .any(|it| it.number == *number && it.digest == *digest)
            })
        });
        match is_deployed
            && function.spec.version_settings() == spec.version_settings()
            && !gains_pci_devices(state, spec)
        {
            true => diff,
            false => diff.with(Action::Upload, "new version"),
        }
    }

    async fn prepare(node: &Node, spec: &mut Self::Spec, _: &mut Host) -> Result<()> {
        if !spec.jetstream.is_empty() && node.functions.jetstream.is_none() {
            return Err(ApiError::conflict(
                "a JetStream trigger needs `functions.nats_url` in the nodes' configuration",
            ));
        }
        node.check_ports_free(
            spec.ingress().iter().map(|it| it.port()).collect(),
            &format!("function `{}`", spec.name),
        )
        .await
    }

    fn changes(state: &State, spec: Self::Spec, host: &Host) -> Result<Vec<Change>> {
        let (spec, id) = (Box::new(spec), host.random_id());
        if state
            .function(&spec.name)
            .is_ok_and(|it| it.spec.version_settings() == spec.version_settings())
        {
            return Ok(vec![Change::Function(FunctionChange::Configure(spec))]);
        }
        let version = Box::new(next_version(state, &spec, id.clone(), id.clone()));
        let begin = FunctionChange::Begin {
            name: spec.name.clone(),
            id,
            node: host.node,
        };
        Ok(vec![
            Change::Function(begin),
            Change::Function(FunctionChange::Publish {
                spec,
                version,
                percent: 100,
            }),
        ])
    }

    async fn put(node: &Node, spec: Self::Spec, _: Action, options: &Options) -> Result<Done> {
        let mut spec = Box::new(spec);
        Self::prepare(node, &mut spec, &mut Host::of(node)?).await?;
        if node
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
        if node.read(|state| gains_pci_devices(state, &spec)).await? {
            return Err(ApiError::conflict(
                "an instance with PCI devices needs a version that can boot; add them with `blixard fn deploy`",
            ));
        }
        node.change_function(FunctionChange::Configure(spec), options)
            .await
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        node.change_function(FunctionChange::Delete { name: key }, options)
            .await
    }
}

fn gains_pci_devices(state: &State, spec: &blixard_api::function::FunctionSpec) -> bool {
    state.passes_through(&spec.devices)
        && state
            .function(&spec.name)
            .is_ok_and(|it| !state.passes_through(&it.spec.devices))
}
