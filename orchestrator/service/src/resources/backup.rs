//! Backup policies. One with a qualified key covers that namespace, and any other covers the whole cluster.

use blixard_api::access::AccessRole;
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::recovery::PolicyStatus;
use blixard_api::requests::Options;

use super::{Deletion, Host, Localizer, Rules};
use crate::controllers::backups::next_ms;
use crate::{ApiError, Node, Result};
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{AutomationChange, Change, Done, Kind, State};

/// The key is a part of each snapshot's name, which has at most 63 characters.
const KEY_CHARS_MAX: usize = 40;

impl Rules for kinds::Backup {
    const WRITER: AccessRole = AccessRole::Admin;
    const SAMPLE: [&str; 2] = [r#"{"schedule": "0 3 * * *", "keep": 1}"#, r#"{"keep": 2}"#];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(state.automation.backups.get(key).map(|it| {
            let mut status = PolicyStatus::from(it.clone());
            status.left_out = state.archive.left_out.get(key).cloned().unwrap_or_default();
            status.keep_deleted_days = state.archive.keep_deleted_days.get(key).copied();
            status.copied_ms = state.archive.copied.get(key).map(|it| it.at_ms);
            status
        }))
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        let status = &mut status.status;
        names.name(&mut status.name);
        names.spec::<Self>(&mut status.policy);
        status
            .last
            .iter_mut()
            .flat_map(|it| &mut it.error)
            .for_each(|it| names.text(it));
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        Some(state.automation.backups.get(key)?.policy.clone())
    }

    fn validate(_: &State, spec: &Self::Spec) -> Result<()> {
        next_ms(spec, now_ms()).map_err(ApiError::invalid)?;
        if spec.keep > 100
            || spec.name.local().len() > 32
            || spec.keep == 0 && spec.copy_to.is_none()
        {
            return Err(ApiError::invalid(
                "use a name of at most 32 characters, and keep 1 to 100 snapshots, or 0 with a second store",
            ));
        }
        if spec.copy_to.as_ref().is_some_and(|it| {
            !it.starts_with('/') && !it.contains("://") || it.contains('@') || it.len() > 1000
        }) {
            return Err(ApiError::invalid(
                "the second store must be a URL without credentials, or the absolute path of a GlideFS configuration on the nodes",
            ));
        }

        if spec.name.as_str().len() > KEY_CHARS_MAX {
            return Err(ApiError::invalid(
                "the names of the namespace and the policy must total at most 38 characters",
            ));
        }
        if spec.copy_to.is_some() && spec.name.qualifier().is_some() {
            return Err(ApiError::invalid(
                "a copy to a second store has the data of all namespaces; create that policy without --namespace",
            ));
        }
        Ok(())
    }

    async fn prepare(node: &Node, spec: &mut Self::Spec, _: &mut Host) -> Result<()> {
        match spec.copy_to.is_some() && node.config.glidefs.api.is_some() {
            true => Err(ApiError::conflict(
                "this node uses an external GlideFS; schedule `glidefs backup` with that server's configuration",
            )),
            false => Ok(()),
        }
    }

    fn changes(_: &State, spec: Self::Spec, _: &Host) -> Result<Vec<Change>> {
        Ok(vec![Change::Automation(AutomationChange::PutBackup(spec))])
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        node.propose(AutomationChange::Delete(Kind::Backup, key), options)
            .await
    }
}
