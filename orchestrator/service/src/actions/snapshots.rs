//! Snapshots and forks of VMs. Both run on the node that has the VM's disks.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::client::{Client, ClientError};
use blixard_api::definition::VmDefinition;
use blixard_api::model::{DiskSpec, Name, VmSpec};
use blixard_api::requests::{Fork, Options, TakeSnapshot};
use blixard_api::resources::Snapshot;
use hyper::Method;
use serde_json::json;

use crate::resources::names::Link;
use crate::{ApiError, Node, Result, random_token};
use orchestrator_node::storage::Storage;
use orchestrator_state::SnapshotChange;
use orchestrator_state::{
    ArchiveChange, Command, Define, Done, Footprint, Kind, Memory, Phase, Refused, Vm, Wanted,
};
use orchestrator_vmm::{Hypervisor, Status, VmInstance};

/// The longest that a snapshot keeps a VM paused.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(15);

impl<H: Hypervisor, S: Storage> Node<H, S> {
    /// Returns once the snapshot is in the store.
    pub async fn take_snapshot(
        &self,
        name: &Name,
        request: TakeSnapshot,
        options: &Options,
    ) -> Result<TakeSnapshot> {
        let (vm, other) = self.locate_disks(name, options).await?;
        let snapshot = &request.name;
        if let Some(other) = other {
            let path = format!("/v1/vms/{name}/snapshots?passed_on=true");
            let taken = other
                .ask_with_code(Method::POST, &path, Some(&json!(request)))
                .await;
            return taken.map_err(|error| forwarding_error(error, "blixard vm snapshot list"));
        }
        self.check_snapshot_name(&vm, snapshot).await?;
        let disks = Vec::from_iter(vm.spec.disks.iter().map(|it| it.name.clone()));
        self.snapshot_together(&vm, &disks, snapshot).await?;
        self.record_snapshot(&vm, snapshot).await?;
        Ok(request)
    }

    pub(super) async fn record_snapshot(&self, vm: &Vm, name: &str) -> Result<()> {
        let disks = Vec::from_iter(vm.spec.disks.iter().map(|it| it.name.clone()));
        let saved = Box::new(
            self.cluster
                .known()
                .look(|state| state.save_vm(vm, &disks, orchestrator_runtime::clock::now_ms())),
        );
        self.change_catalog(SnapshotChange::Add {
            name: name.to_owned(),
            saved,
        })
        .await
    }

    /// Does nothing until every node is upgraded.
    pub(super) async fn change_catalog(&self, change: SnapshotChange) -> Result<()> {
        match self.cluster.submit(None, change).await {
            Ok(_) | Err(orchestrator_cluster::raft::AskError::TooNew) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Older versions recorded no disks with a snapshot, so this does it before they change. It must not block the change.
    pub(crate) async fn record_older_snapshots(&self, next: &VmSpec) {
        let is_changed = |vm: &&Vm| {
            vm.spec
                .disks
                .iter()
                .map(|it| &it.name)
                .ne(next.disks.iter().map(|it| &it.name))
        };
        let Some(vm) = &self.cluster.known().look(|state| {
            state
                .vms
                .get(&next.name)
                .filter(is_changed)
                .map(|vm| vm.with_disks(|it| vm.has_disk(it)))
        }) else {
            return;
        };
        let record = async {
            for Snapshot { name, .. } in self
                .list_snapshots(&vm.spec.name, &Options::default())
                .await?
            {
                if self
                    .cluster
                    .known()
                    .look(|state| state.snapshot_of(vm, &name).is_none())
                {
                    self.record_snapshot(vm, &name).await?;
                }
            }
            Result::<()>::Ok(())
        };
        tokio::time::timeout(PAUSE_MAX, Box::pin(record)).await.ok();
    }

    pub(crate) async fn snapshot_times(
        &self,
        vm: &VmSpec,
        name: &str,
    ) -> Result<BTreeMap<Name, String>> {
        self.times_on(vm.disks.iter().map(|it| it.name.clone()).collect(), name)
            .await
    }

    pub(super) async fn times_on(
        &self,
        disks: Vec<Name>,
        name: &str,
    ) -> Result<BTreeMap<Name, String>> {
        let mut times = BTreeMap::new();
        for disk in disks {
            let found = self
                .disks
                .list_snapshots(&disk)
                .await?
                .into_iter()
                .find(|it| it.name == name);
            times.extend(found.map(|it| (disk, it.taken_at)));
        }
        Ok(times)
    }

    /// An older snapshot of one disk would pass for a part of the new one.
    pub(super) async fn check_snapshot_name(&self, vm: &Vm, snapshot: &str) -> Result<()> {
        let taken = self.snapshot_times(&vm.spec, snapshot).await?;
        let (kind, name) = match taken.keys().next() {
            _ if self
                .cluster
                .known()
                .look(|state| state.snapshot_of(vm, snapshot).is_some()) =>
            {
                ("VM", &vm.spec.name)
            }
            None => return Ok(()),
            Some(_) if taken.len() == vm.spec.disks.len() => ("VM", &vm.spec.name),
            Some(disk) => ("volume", disk),
        };
        Err(ApiError::conflict(format!(
            "{kind} `{name}` already has a snapshot `{snapshot}`; choose another name, or run `blixard {} snapshot delete {name} {snapshot}` first",
            kind.to_lowercase()
        )))
    }

    /// Snapshots all of the disks at one instant, or none of them.
    pub(crate) async fn snapshot_together(
        &self,
        vm: &Vm,
        disks: &[Name],
        snapshot: &str,
    ) -> Result<()> {
        let frozen = self.freeze(vm).await;
        let outcome = match disks {
            [disk] => self
                .disks
                .take_snapshot(disk, snapshot)
                .await
                .map_err(Into::into),
            _ => self.snapshot_paused(vm, disks, snapshot).await,
        };
        self.thaw(vm, frozen).await;
        for disk in disks.iter().filter(|_| outcome.is_err() && disks.len() > 1) {
            if let Err(error) = self.disks.remove_snapshot(disk, snapshot).await
                && !error.is_absent()
            {
                tracing::warn!(%disk, snapshot, %error, "cannot clean up an incomplete snapshot; delete it manually");
            }
        }
        outcome
    }

    /// A freeze is not enough, because it needs the agent and does not stop writes to a raw device.
    async fn snapshot_paused(&self, vm: &Vm, disks: &[Name], snapshot: &str) -> Result<()> {
        let name = &vm.spec.name;
        let changed = || {
            ApiError::conflict(format!(
                "VM `{name}` is starting, stopping or moving; try again"
            ))
        };
        if vm.moving.is_some() || vm.placement.is_some_and(|it| it.node != self.cluster.me) {
            return Err(changed());
        }
        // This shortens the pause, and avoids it if the store is down.
        for disk in disks.iter().filter(|_| vm.placement.is_some()) {
            self.disks.drain(disk).await?;
        }
        // The agent resumes the VM when the hold ends, if the VM is still this node's by then.
        let _hold = self.holds.acquire(name).await;
        let mut instance = self.instance(name).await?;
        if let Some(instance) = &mut instance {
            if !matches!(instance.status, Status::Runs | Status::Paused)
                || vm.wanted != Wanted::Running
            {
                return Err(changed());
            }
            self.hypervisor
                .pause(instance)
                .await
                .map_err(ApiError::internal)?;
            instance.status = Status::Paused;
        }
        let taken = futures_util::future::join_all(
            disks
                .iter()
                .map(|it| self.disks.take_snapshot(it, snapshot)),
        );
        let limit = instance.as_ref().map_or(Duration::MAX, |_| PAUSE_MAX);
        let taken = tokio::time::timeout(limit, taken).await;
        let taken = taken.map_err(|_late| {
            ApiError::unavailable("the store did not take the snapshots within 15 s")
        })?;
        taken.into_iter().collect::<Result<(), _>>()?;
        let now = self.find_vm(name).await?;
        let is_steady = match instance {
            Some(_) => (now.placement, now.moving) == (vm.placement, None),
            None => now.changed == vm.changed,
        };
        (is_steady && self.instance(name).await? == instance)
            .then_some(())
            .ok_or_else(changed)
    }

    /// Waits for a hypervisor that is only slow.
    pub(super) async fn instance(&self, name: &Name) -> Result<Option<VmInstance>> {
        let started = tokio::time::Instant::now();
        loop {
            let all = self.hypervisor.list().await.map_err(ApiError::internal)?;
            match all.into_iter().find(|it| it.name == *name) {
                Some(it)
                    if it.status == Status::Silent
                        && started.elapsed() < orchestrator_vmm::STALL_MAX =>
                {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                found => return Ok(found),
            }
        }
    }

    /// Deletes a snapshot, after any backup that needs it has left the catalog.
    pub async fn remove_snapshot(&self, disk: &Name, snapshot: &str) -> Result<()> {
        let export = self.read(|state| {
            state
                .archive
                .has_backup(snapshot)
                .then(|| state.export(disk))
        });
        if let Some(export) = export.await? {
            let forget = ArchiveChange::ForgetBackup {
                snapshot: snapshot.to_owned(),
                export: export.into(),
            };
            self.cluster.submit(None, forget).await?;
        }
        Ok(self.disks.remove_snapshot(disk, snapshot).await?)
    }

    /// The recorded snapshots, and any others that all of the VM's disks have. Oldest first.
    pub async fn list_snapshots(&self, name: &Name, options: &Options) -> Result<Vec<Snapshot>> {
        let (vm, other) = self.locate_snapshots(name, options).await?;
        if let Some(other) = other {
            let path = format!("/v1/vms/{name}/snapshots?passed_on=true");
            return Ok(other.ask(Method::GET, &path, None).await?);
        }
        let mut recorded = self.cluster.known().look(|state| {
            BTreeMap::from_iter(
                state
                    .snapshots_of(&vm)
                    .map(|(name, it)| (name.clone(), it.at_ms())),
            )
        });
        let mut lists = futures_util::future::try_join_all(
            vm.existing_disks().map(|it| self.disks.list_snapshots(it)),
        )
        .await?
        .into_iter();
        let mut all = lists.next().unwrap_or_default();
        all.retain(|it| {
            recorded.remove(&it.name).is_some()
                || lists
                    .as_slice()
                    .iter()
                    .all(|list| list.iter().any(|other| other.name == it.name))
        });
        // These are from before the VM had its first disk.
        let mut earlier = Vec::from_iter(recorded.into_iter().map(|(name, at_ms)| Snapshot {
            name,
            taken_at: orchestrator_runtime::clock::rfc3339(at_ms),
        }));
        earlier.sort_by(|a, b| a.taken_at.cmp(&b.taken_at));
        earlier.extend(all);
        Ok(earlier)
    }

    /// For a snapshot without a record.
    pub(super) async fn delete_unrecorded_snapshot(&self, vm: &Vm, snapshot: &str) -> Result<()> {
        // Every snapshot of the VM includes its first disk, which is therefore deleted last. Without that one, an
        // attached volume's snapshot of this name is the volume's own.
        let mut disks = vm.spec.disks.clone();
        if let [first, _, ..] = &vm.spec.disks[..]
            && self
                .disks
                .list_snapshots(&first.name)
                .await?
                .iter()
                .all(|it| it.name != snapshot)
        {
            disks.retain(|it| it.name == first.name || vm.created.contains(&it.name));
        }
        let (mut missing, mut has_deleted) = (None, false);
        for disk in disks.iter().rev() {
            match self.remove_snapshot(&disk.name, snapshot).await {
                Ok(()) => has_deleted = true,
                // An interrupted attempt may have deleted it from some disks.
                Err(error) if error.status == hyper::StatusCode::NOT_FOUND => missing = Some(error),
                Err(error) => return Err(error),
            }
        }
        match missing {
            Some(_) if !has_deleted => Err(ApiError::not_found(format!(
                "VM `{0}` has no snapshot `{snapshot}`; see `blixard vm snapshot list {0}`",
                vm.spec.name
            ))),
            _ => Ok(()),
        }
    }

    /// Forks the disks during the request. At the new VM's first start they would have later content.
    pub async fn fork(&self, name: &Name, mut request: Fork, options: &Options) -> Result<Done> {
        request.request_id = request.request_id.or_else(|| options.request_id.clone());
        if let Some(done) = self.earlier_result(request.request_id.as_deref()).await? {
            return Ok(done);
        }
        let (vm, other) = self.locate_disks(name, options).await?;
        // An older node would ignore the field and fork only the disks.
        if request.with_memory && self.cluster.known().look(|state| state.schema < 7) {
            return Err(orchestrator_cluster::raft::AskError::TooNew.into());
        }
        let disks = vm.spec.disks.len();
        if disks > 1 && request.snapshot.is_none() && !request.with_memory {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has {disks} disks, which cannot be forked atomically; fork a snapshot instead (see `blixard vm snapshot --help`)"
            )));
        }
        if let Some(other) = other {
            let path = format!("/v1/vms/{name}/fork?passed_on=true");
            let forked = other
                .ask_with_code(Method::POST, &path, Some(&json!(request)))
                .await;
            return forked.map_err(|error| forwarding_error(error, "blixard vm list"));
        }
        let mut fork = vm
            .definition()
            .fork(&request.name, request.snapshot.as_deref())
            .map_err(ApiError::invalid)?;
        fork.settings.hostname = None;
        self.read(|state| state.may_create(&fork)).await??;
        let request_id = request.request_id.map_or_else(random_token, Ok)?;
        if request.with_memory {
            let is_suspended = vm.phase == Phase::Suspended && request.snapshot.is_none();
            return match is_suspended {
                true => self.create_fork(fork, Some(&vm), request_id).await,
                false => Err(ApiError::conflict(format!(
                    "VM `{name}` is not suspended, perhaps because traffic woke it; try again"
                ))),
            };
        }
        let frozen = match request.snapshot {
            None => self.freeze(&vm).await,
            Some(_) => None,
        };
        let forked = self.create_fork(fork, None, request_id).await;
        self.thaw(&vm, frozen).await;
        forked
    }

    /// The source's saved memory, with the cuts of the fork's disks.
    async fn fork_memory(&self, fork: &VmDefinition, source: &Vm) -> Result<Memory> {
        let stale = || {
            ApiError::conflict(format!(
                "the disks of VM `{}` changed while it was suspended; start it first",
                source.spec.name
            ))
        };
        let saved = source.memory.as_ref().ok_or_else(stale)?;
        let mut memory = Memory {
            bytes: saved.bytes,
            cuts: [].into(),
        };
        for (theirs, ours) in source.spec.disks.iter().zip(&fork.spec.disks) {
            if self.disks.cut(&theirs.name).await?.as_ref() != saved.cuts.get(&theirs.name) {
                return Err(stale());
            }
            memory.cuts.insert(
                ours.name.clone(),
                self.disks.cut(&ours.name).await?.ok_or_else(stale)?,
            );
        }
        Ok(memory)
    }

    async fn create_fork(
        &self,
        fork: VmDefinition,
        memory_of: Option<&Vm>,
        request_id: String,
    ) -> Result<Done> {
        let mut forked = Vec::new();
        let outcome: Result<Done> = async {
            let memory = memory_of.map(|it| DiskSpec {
                name: fork.spec.name.of_memory(),
                size_gb: 0.0,
                from: Some(it.spec.name.of_memory().to_string()),
                limits: None,
            });
            for disk in fork.spec.disks.iter().chain(&memory) {
                self.disks.fork_disk(disk, &request_id).await?;
                forked.push(disk.name.clone());
            }
            let command = match (self.cluster.known().look(|state| state.schema), memory_of) {
                (_, Some(source)) => Command::ForkMemory {
                    memory: self.fork_memory(&fork, source).await?,
                    vm: Box::new(fork),
                    source: source.spec.name.clone(),
                    changed: source.changed,
                },
                (6.., None) => Command::define(fork, Define::Fork),
                _ => Command::define(fork, Define::Create),
            };
            Ok(self.cluster.ask(Some(request_id), command).await?)
        }
        .await;
        if outcome.as_ref().is_err_and(|it| !it.is_indeterminate()) {
            self.discard_failed_fork(forked).await;
        }
        outcome
    }

    pub(super) async fn discard_failed_fork(&self, disks: Vec<Name>) {
        for disk in disks {
            if let Err(error) = self.disks.discard_fork(&disk).await {
                tracing::warn!(%disk, %error, "cannot clean up the disk of a failed fork; run `glidefs export delete {disk} --purge`");
            }
        }
    }

    /// Returns the VM, and a client for the node with its disks unless that is this node.
    pub(super) async fn locate_disks(
        &self,
        name: &Name,
        options: &Options,
    ) -> Result<(Vm, Option<Client>)> {
        let (vm, other) = self.locate_snapshots(name, options).await?;
        if let Some(why) = vm.unfinished_rollback() {
            return Err(ApiError::conflict(format!("VM `{name}`: {why}")));
        }
        if let Some(disk) = vm
            .spec
            .disks
            .iter()
            .find(|disk| vm.existing_disks().all(|it| *it != disk.name))
        {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has not run with disk `{}` yet; start it first",
                disk.name
            )));
        }
        Ok((vm, other))
    }

    /// Like [`Self::locate_disks`], for work on existing snapshots, which lack any disk that the VM has not run with.
    pub(super) async fn locate_snapshots(
        &self,
        name: &Name,
        options: &Options,
    ) -> Result<(Vm, Option<Client>)> {
        let vm = self.find_vm(name).await?;
        if vm.spec.disks.is_empty() {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has no disks to snapshot or fork"
            )));
        }
        if vm.wanted == Wanted::Deleted {
            return Err(Refused::Deleted(name.clone()).into());
        }

        // No node owns the disks of a sleeping VM.
        let node = vm.disks_are_on().filter(|_| vm.phase != Phase::Asleep);
        let is_lost = |id| {
            self.cluster
                .known()
                .look(|state| state.nodes.get(&id).is_none_or(|it| it.is_lost))
        };
        self.check_not_failing_over(&vm)?;
        if node.is_some_and(is_lost) {
            return Err(ApiError::conflict(format!(
                "the node with the disks of VM `{name}` is lost; run `blixard vm start {name}` to open them on another node"
            )));
        }
        Ok((vm, self.forward_to(node, options)?))
    }
}

/// A node that did not respond may have carried the request out. `command` shows whether it did.
fn forwarding_error(
    error: (ClientError, blixard_api::error::ErrorCode),
    command: &str,
) -> ApiError {
    let is_unreachable = matches!(error.0, ClientError::Unreachable { .. });
    let mut error = ApiError::from(error);
    if is_unreachable {
        error.message +=
            &format!("; the operation may still have succeeded: check with `{command}`");
    }
    error
}

impl Node {
    /// Reserves the names of a fork and its disks, and returns the fork's key.
    pub async fn admit_fork(
        &self,
        caller: &crate::Caller,
        source: &Name,
        name: &Name,
    ) -> Result<Name> {
        let source = self.find_vm(source).await?.spec;
        let key = self
            .cluster
            .known()
            .look(|state| caller.key(state, Link::Defines, Kind::Vm, name))?;
        let mut footprint = Footprint::defining(Kind::Vm, &key);
        footprint.defines.extend(
            source
                .fork(&key, None)
                .into_iter()
                .flat_map(|it| it.disks)
                .map(|it| (Kind::Volume, it.name)),
        );
        self.claim(caller, footprint, &blixard_api::storage::Backing::default())
            .await
            .map(|()| key)
    }
}
