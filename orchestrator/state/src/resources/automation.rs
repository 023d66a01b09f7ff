//! GitOps sources, backup policies, and both sides of a restore. Pure.

use std::collections::BTreeMap;

use blixard_api::model::{Generation, Name};
use blixard_api::operations::{
    BackupPolicy, BackupRun, BackupStatus, GitSource, GitStatus, GitSync,
};
use serde::{Deserialize, Serialize};

use crate::vm::VmEvent;
use crate::{Kind, ResourceError, State};

/// The limit on GitOps sources, and separately on backup policies.
const ENTRIES_MAX: usize = 100;
/// How long the second store of a new policy keeps deleted data.
const KEEP_DELETED_DAYS: u16 = 7;
/// More placements than the old cluster can have made since its backup, so the new cluster's always win.
const GENERATION_LEAD: u64 = 1 << 27;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AutomationChange {
    PutGit(Box<GitSource>),
    GitSynced(Name, Box<GitSync>),
    PutBackup(BackupPolicy),
    BackupRan(Name, BackupRun),
    /// Requests a sync of a GitOps source or a run of a backup policy.
    Trigger(Kind, Name),
    Delete(Kind, Name),
    /// Names the cluster's state backup, once.
    Identify(Name),
    Restore(Box<State>),
    /// [`VmChange::Place`] with the scheduler's reason.
    Place {
        vm: Name,
        node: blixard_api::model::NodeId,
        reason: String,
    },
    /// Another cluster has restored this one's state.
    Fence,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Automation {
    pub cluster_id: Option<Name>,
    pub is_fenced: bool,
    pub git: BTreeMap<Name, GitStatus>,
    pub backups: BTreeMap<Name, BackupStatus>,
}

impl State {
    /// Whether there is anything to back up, or that a restore would replace.
    pub fn has_resources(&self) -> bool {
        let counts = [
            self.vms.len(),
            self.volumes.len(),
            self.images.len(),
            self.networks.len(),
            self.services.len(),
            self.functions.secrets.len(),
            self.deployments.len(),
            self.ceph.pools.len(),
            self.tenancy.namespaces.len(),
            self.automation.git.len(),
            self.automation.backups.len(),
            self.archive.held.len(),
        ];
        counts.iter().any(|it| *it > 0)
    }

    pub fn may_restore(&self) -> Result<(), ResourceError> {
        (self.nodes.len() == 1 && !self.has_resources())
            .then_some(())
            .ok_or(ResourceError::NotEmpty)
    }

    /// Since schema 12, a changed policy keeps the time of its last success, on which an alert depends.
    fn put_backup(&mut self, policy: BackupPolicy, now_ms: u64) {
        let backups = &mut self.automation.backups;
        let earlier = backups.get(&policy.name).filter(|_| self.schema >= 12);
        if self.schema >= 13
            && policy.copy_to.is_some()
            && earlier.is_none_or(|it| it.policy.copy_to.is_none())
        {
            let days = self.archive.keep_deleted_days.entry(policy.name.clone());
            days.or_insert(KEEP_DELETED_DAYS);
        }
        if earlier.is_some_and(|it| it.policy.copy_to != policy.copy_to) {
            self.archive.copied.remove(&policy.name);
        }
        let status = BackupStatus {
            name: policy.name.clone(),
            last_success_ms: earlier.and_then(|it| it.last_success_ms),
            policy,
            created_ms: now_ms,
            requested: 0,
            last: None,
        };
        backups.insert(status.name.clone(), status);
    }

    pub(crate) fn record_backup_run(
        &mut self,
        name: Name,
        mut run: BackupRun,
        now_ms: u64,
    ) -> Result<(), ResourceError> {
        if self.schema >= 10 {
            // The clock may have been corrected during the run.
            run.started_ms = run.started_ms.min(now_ms);
        }
        let policy = self.automation.backups.get_mut(&name);
        let policy = policy.ok_or(ResourceError::NotFound(Kind::Backup, name))?;
        if run.error.is_none() {
            policy.last_success_ms = Some(run.started_ms);
        }
        policy.last = Some(run);
        Ok(())
    }

    pub fn change_automation(
        &mut self,
        change: &AutomationChange,
        now_ms: u64,
    ) -> Result<(), ResourceError> {
        let (automation, requested) = (&mut *self.automation, self.revision);
        let (git, backups) = (&mut automation.git, &mut automation.backups);
        let missing = ResourceError::NotFound;
        match change.clone() {
            AutomationChange::Place { .. } => unreachable!("applied as a placement"),
            AutomationChange::PutGit(it)
                if git.len() >= ENTRIES_MAX && !git.contains_key(&it.name) =>
            {
                return Err(ResourceError::TooMany(Kind::Gitops, ENTRIES_MAX));
            }
            AutomationChange::PutGit(source) => {
                let sync = git
                    .remove(&source.name)
                    .map(|it| it.sync)
                    .unwrap_or_default();
                git.insert(
                    source.name.clone(),
                    GitStatus {
                        name: source.name.clone(),
                        source: *source,
                        sync,
                        requested,
                    },
                );
            }
            AutomationChange::GitSynced(name, sync) => {
                git.get_mut(&name).ok_or(missing(Kind::Gitops, name))?.sync = *sync;
            }
            AutomationChange::PutBackup(it)
                if backups.len() >= ENTRIES_MAX && !backups.contains_key(&it.name) =>
            {
                return Err(ResourceError::TooMany(Kind::Backup, ENTRIES_MAX));
            }
            AutomationChange::PutBackup(policy) => self.put_backup(policy, now_ms),
            AutomationChange::BackupRan(name, run) => self.record_backup_run(name, run, now_ms)?,
            AutomationChange::Trigger(kind @ Kind::Gitops, name) => {
                git.get_mut(&name).ok_or(missing(kind, name))?.requested = requested;
            }
            AutomationChange::Trigger(kind, name) => {
                backups.get_mut(&name).ok_or(missing(kind, name))?.requested = requested;
            }
            AutomationChange::Delete(kind @ Kind::Gitops, name) => {
                git.remove(&name).ok_or(missing(kind, name.clone()))?;
                self.owners.forget_source(&name);
            }
            AutomationChange::Delete(kind, name) => {
                self.archive.left_out.remove(&name);
                self.archive.runs.remove(&name);
                self.archive.keep_deleted_days.remove(&name);
                self.archive.copied.remove(&name);
                drop(backups.remove(&name).ok_or(missing(kind, name))?);
            }
            AutomationChange::Identify(id) => _ = automation.cluster_id.get_or_insert(id),
            AutomationChange::Restore(backup) => self.restore(*backup, now_ms)?,
            AutomationChange::Fence => self.fence(),
        }
        Ok(())
    }

    /// Keeps this cluster's node and keys, and takes everything else from the backup.
    fn restore(&mut self, backup: Self, now_ms: u64) -> Result<(), ResourceError> {
        self.may_restore()?;
        let ours = std::mem::replace(self, backup);
        if self.schema < 11 && ours.schema >= 11 {
            self.migrate_owners();
        }
        for node in std::mem::replace(&mut self.nodes, ours.nodes).into_keys() {
            self.end_function_work(node);
        }
        (self.schema, self.keys, self.platforms, self.functions.hosts) =
            (ours.schema, ours.keys, ours.platforms, ours.functions.hosts);
        (
            self.invitations,
            self.volume_locks,
            self.automation.cluster_id,
        ) = (ours.invitations, ours.volume_locks, None);
        self.tenancy.tokens.extend(ours.tenancy.tokens);
        self.revision = self.revision.max(ours.revision) + 1;
        self.generation = Generation((self.generation.0 + GENERATION_LEAD).max(now_ms));
        (self.health.conditions, self.health.awaited) =
            (ours.health.conditions, ours.health.awaited);
        self.health.root_formats = ours.health.root_formats;
        self.health.abilities.clear();
        for (node, abilities) in &ours.health.abilities {
            self.describe_node(*node, abilities);
        }
        self.archive.abandon_salvage(|_| true);
        // The old cluster may have finished them after its backup, so they must not be undone.
        self.operations.clear();
        let keeps_memory = self.schema >= 10;
        for vm in self.vms.values_mut() {
            vm.must_fence |= vm.placement.take().is_some() && !vm.made.is_empty();
            // Since schema 10, the proposer has dropped each memory image that may belong to another moment than the disks.
            vm.memory.take_if(|_| !keeps_memory);
            (vm.moving, vm.evicted, vm.last_node, vm.why) = (None, None, None, None);
            vm.unfit.clear();
            vm.guest.earlier_nodes.clear();
            vm.spare_after_restore(now_ms);
            vm.guest.takeover = None;
            vm.handle(VmEvent::Restored, self.schema);
        }
        // The state was copied during a backup. Repeating that run now would prune a snapshot from before the disaster.
        self.archive.runs.clear();
        for it in self.automation.backups.values_mut() {
            (it.created_ms, it.requested, it.last) = (now_ms, 0, None);
        }
        self.assign_node_addresses();
        self.rebuild_indexes();
        self.overcommit_mb = ours.overcommit_mb;
        self.overcommit_all();
        Ok(())
    }

    /// Nodes kill the VMs that are no longer placed on them, without touching their disks.
    fn fence(&mut self) {
        self.automation.is_fenced = true;
        for vm in self.vms.values_mut() {
            (
                vm.placement,
                vm.moving,
                vm.evicted,
                vm.memory,
                vm.must_fence,
            ) = (None, None, None, None, false);
            vm.guest.takeover = None;
            vm.why = Some(ResourceError::Fenced.to_string());
            vm.handle(VmEvent::Halted, self.schema);
        }
        self.operations.clear();
        self.functions.all.clear();
        self.functions.garbage.clear();
        self.rebuild_indexes();
    }
}
