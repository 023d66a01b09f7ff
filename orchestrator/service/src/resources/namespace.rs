//! Namespaces and their quotas.

use blixard_api::access::AccessRole;
use blixard_api::access::{NamespaceSpec, NamespaceStatus};
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::namespace::DEFAULT;
use blixard_api::requests::Options;

use super::{Deletion, Host, Localizer, Rules};
use crate::{ApiError, Caller, Node, Result};
use orchestrator_state::{Change, Done, Kind, State, TenancyChange};

impl Rules for kinds::Namespace {
    const WRITER: AccessRole = AccessRole::Admin;
    const SAMPLE: [&str; 2] = ["{}", r#"{"quota": {"vms": 1}}"#];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(Self::current(state, key).map(|it| NamespaceStatus {
            name: it.name,
            quota: it.quota,
            used: state.usage(key),
        }))
    }

    fn localize(_: &mut Self::Status, _: &Localizer<'_>) {}

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        let quota = state
            .tenancy
            .namespaces
            .get(key)
            .copied()
            .unwrap_or_default();
        state.contains(Kind::Namespace, key).then(|| NamespaceSpec {
            name: key.clone(),
            quota,
        })
    }

    /// The list has the namespaces that the caller can choose from.
    fn is_visible(_: &State, caller: &Caller, key: &Name) -> bool {
        caller.token.namespace.as_ref().is_none_or(|it| it == key)
    }

    fn changes(_: &State, spec: Self::Spec, _: &Host) -> Result<Vec<Change>> {
        Ok(vec![Change::Tenancy(TenancyChange::PutNamespace(
            Box::new(spec),
        ))])
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        if key.as_str() == DEFAULT {
            return Err(ApiError::conflict(
                "the namespace `default` cannot be deleted",
            ));
        }
        node.propose(TenancyChange::DeleteNamespace(key), options)
            .await
    }
}
