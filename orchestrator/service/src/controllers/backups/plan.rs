//! Decides when a policy runs, and what it covers. Pure.

use std::collections::BTreeSet;
use std::fmt;

use blixard_api::function::CronTrigger;
use blixard_api::model::Name;
use blixard_api::operations::{BackupPolicy, BackupStatus};
use orchestrator_node::functions::triggers::cron;
use orchestrator_state::{Kind, Phase, State, Wanted, includes};

/// A run names at most this many things that it left out.
const LEFT_OUT_MAX: usize = 1000;
/// A run may take this long before its policy counts as overdue.
const OVERDUE_MS: u64 = 10 * 60 * 1000;

/// The unit of a backup: a whole VM or a single volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Vm(Name),
    Volume(Name),
}

impl Subject {
    /// The backup that a volume belongs to now, if the policy selects it.
    pub(super) fn of(state: &State, policy: &BackupPolicy, volume: &Name) -> Option<Self> {
        if !state.is_stored(volume) {
            return None;
        }
        match state.owner(volume) {
            Some(vm)
                if vm.wanted == Wanted::Deleted || !includes(&vm.spec.labels, &policy.selector) =>
            {
                None
            }
            // An older node can snapshot only one volume at a time.
            Some(vm) if state.schema >= 10 => Some(Self::Vm(vm.spec.name.clone())),
            Some(_) => Some(Self::Volume(volume.clone())),
            None => policy
                .selector
                .is_empty()
                .then(|| Self::Volume(volume.clone())),
        }
    }

    /// Whether other work on it may have caused a failure. That work began after the revision `since`, or is unfinished.
    pub(super) fn is_changing(&self, state: &State, since: u64) -> bool {
        let is_locked = |disk: &Name| state.volume_locks.contains_key(disk);
        match self {
            Self::Volume(name) => is_locked(name),
            Self::Vm(name) => state.vms.get(name).is_some_and(|vm| {
                vm.changed > since
                    || vm.moving.is_some()
                    || matches!(vm.phase, Phase::Starting | Phase::Stopping)
                    || vm.spec.disks.iter().any(|it| is_locked(&it.name))
                    || state
                        .operations
                        .values()
                        .any(|it| it.kind.subject() == name)
            }),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vm(name) => write!(f, "VM `{name}`"),
            Self::Volume(name) => write!(f, "volume `{name}`"),
        }
    }
}

/// An interrupted run goes first, and then the policy that has waited longest.
pub(super) fn due(state: &State, now_ms: u64) -> Option<&BackupStatus> {
    let is_unfinished = |it: &BackupStatus| state.archive.runs.contains_key(&it.name);
    let policies = state.automation.backups.values();
    policies
        .filter(|it| !state.automation.is_fenced && (is_unfinished(it) || is_due(it, now_ms)))
        .min_by_key(|it| (!is_unfinished(it), it.last.as_ref().map(|it| it.started_ms)))
}

pub(super) fn covered_volumes(state: &State, policy: &BackupPolicy) -> BTreeSet<Name> {
    let is_covered = |key: &Name| {
        let namespace = policy.name.qualifier();
        policy.keep > 0
            && namespace.is_none_or(|it| it == state.namespace_of(Kind::Volume, key))
            && Subject::of(state, policy, key).is_some()
    };
    state
        .all_volumes()
        .into_iter()
        .map(|it| it.name)
        .filter(is_covered)
        .collect()
}

/// The data that is not in the first store, and so not in its copy.
pub(super) fn left_out(state: &State, has_nix_cache: bool) -> Vec<String> {
    let volumes = state
        .ceph
        .volumes
        .iter()
        .filter(|(_, it)| !it.backing.class.is_glidefs());
    let volumes = volumes.map(|(name, it)| format!("{} volume {name}", it.backing.class));
    let buckets = state.ceph.buckets.keys().map(|it| format!("bucket {it}"));
    let cache = has_nix_cache.then(|| "the Nix cache at `nix.cache`".to_owned());
    cache
        .into_iter()
        .chain(volumes)
        .chain(buckets)
        .take(LEFT_OUT_MAX)
        .collect()
}

/// What is wrong with a policy: its last run failed, or two of its times have passed without a success.
pub(crate) fn problem(status: &BackupStatus, now_ms: u64) -> Option<String> {
    let name = &status.name;
    if let Some(error) = status.last.as_ref().and_then(|it| it.error.as_ref()) {
        return Some(format!("`{name}` failed: {error}"));
    }
    let first_ms = next_ms(
        &status.policy,
        status.last_success_ms.unwrap_or(0).max(status.created_ms),
    )
    .ok()?;
    (next_ms(&status.policy, first_ms).ok()? + OVERDUE_MS < now_ms)
        .then(|| format!("`{name}` has no recent success"))
}

fn is_due(status: &BackupStatus, now_ms: u64) -> bool {
    let (since_ms, handled) = status
        .last
        .as_ref()
        .map_or((status.created_ms, 0), |it| (it.started_ms, it.handled));
    status.requested > handled || next_ms(&status.policy, since_ms).is_ok_and(|it| it <= now_ms)
}

pub(crate) fn next_ms(policy: &BackupPolicy, after_ms: u64) -> Result<u64, String> {
    cron::next_ms(
        &CronTrigger {
            schedule: policy.schedule.clone(),
            time_zone: None,
        },
        after_ms,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_policy_is_overdue_after_two_times_without_a_success() {
        const HOUR_MS: u64 = 3_600_000;
        let policy = json!({"name": "hourly", "schedule": "0 * * * *", "keep": 1});
        let status = json!({"name": "hourly", "policy": policy, "created_ms": 0, "requested": 0, "last_success_ms": 5 * HOUR_MS});
        let status: BackupStatus = serde_json::from_value(status).unwrap();
        assert_eq!(problem(&status, 7 * HOUR_MS), None);
        assert_eq!(
            problem(&status, 8 * HOUR_MS).unwrap(),
            "`hourly` has no recent success"
        );
    }
}
