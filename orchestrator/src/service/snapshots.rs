//! Snapshots and forks of VMs. Both run on the node that has the VM's disks.
//!
//! Disks are handled one at a time. A VM with several disks must therefore be stopped, or they would be inconsistent.

use blixard_api::client::{Client, ClientError};
use blixard_api::definition::VmDefinition;
use blixard_api::model::{DiskSpec, Name};
use blixard_api::requests::{Fork, Options, TakeSnapshot};
use blixard_api::resources::Snapshot;
use hyper::Method;
use serde_json::json;

use super::{ApiError, Node, Result, random_token};
use crate::state::{Command, Define, Done, Memory, Phase, Refused, Vm, Wanted};
use crate::storage::Storage;

impl<H, S: Storage> Node<H, S> {
    /// Returns once the snapshot is in the store.
    pub(crate) async fn take_snapshot(
        &self,
        name: &Name,
        request: TakeSnapshot,
        options: &Options,
    ) -> Result<TakeSnapshot> {
        let (vm, other) = self.locate_disks(name, options).await?;
        let (disks, snapshot) = (vm.spec.disks.len(), &request.name);
        if disks > 1 && !matches!(vm.phase, Phase::Stopped | Phase::Asleep) {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has {disks} disks and is not stopped, so the snapshot would be inconsistent; run `blixard vm stop {name}` first"
            )));
        }
        if let Some(other) = other {
            let path = format!("/v1/vms/{name}/snapshots?passed_on=true");
            let taken = other.ask(Method::POST, &path, Some(&json!(request))).await;
            return taken.map_err(|error| forwarding_error(error, "blixard vm snapshot list"));
        }
        // An older snapshot of one disk would pass for a part of the new one.
        for disk in &vm.spec.disks {
            if self
                .disks
                .list_snapshots(&disk.name)
                .await?
                .iter()
                .any(|it| it.name == *snapshot)
            {
                return Err(ApiError::conflict(format!(
                    "disk `{}` already has a snapshot `{snapshot}`; choose another name, or run `blixard vm snapshot delete {name} {snapshot}` first",
                    disk.name
                )));
            }
        }
        let frozen = Box::pin(self.freeze(&vm)).await;
        let mut taken = Vec::new();
        let outcome = async {
            for disk in &vm.spec.disks {
                self.disks.take_snapshot(&disk.name, snapshot).await?;
                taken.push(&disk.name);
            }
            let (now, _) = self.locate_disks(name, options).await?;
            if disks > 1 && now.changed != vm.changed {
                return Err(ApiError::conflict(format!(
                    "VM `{name}` was started during the snapshot; stop it and try again"
                )));
            }
            Ok(())
        }
        .await;
        self.thaw(&vm, frozen).await;
        if outcome.is_err() {
            for disk in taken {
                if let Err(error) = self.disks.remove_snapshot(disk, snapshot).await {
                    tracing::warn!(%disk, snapshot, %error, "cannot clean up an incomplete snapshot; delete it manually");
                }
            }
        }
        outcome.map(|()| request)
    }

    /// The snapshots that all of the VM's disks have.
    pub(crate) async fn list_snapshots(
        &self,
        name: &Name,
        options: &Options,
    ) -> Result<Vec<Snapshot>> {
        let (vm, other) = self.locate_disks(name, options).await?;
        if let Some(other) = other {
            let path = format!("/v1/vms/{name}/snapshots?passed_on=true");
            return Ok(other.ask(Method::GET, &path, None).await?);
        }
        let mut common: Option<Vec<Snapshot>> = None;
        for disk in &vm.spec.disks {
            let listed = self.disks.list_snapshots(&disk.name).await?;
            match &mut common {
                None => common = Some(listed),
                Some(common) => {
                    common.retain(|it| listed.iter().any(|other| other.name == it.name));
                }
            }
        }
        Ok(common.unwrap_or_default())
    }

    pub(crate) async fn delete_snapshot(
        &self,
        name: &Name,
        snapshot: &str,
        options: &Options,
    ) -> Result<()> {
        let (vm, other) = self.locate_disks(name, options).await?;
        if let Some(other) = other {
            let path = format!("/v1/vms/{name}/snapshots/{snapshot}?passed_on=true");
            return Ok(other.ask(Method::DELETE, &path, None).await?);
        }
        let (mut missing, mut has_deleted) = (None, false);
        for disk in &vm.spec.disks {
            match self.disks.remove_snapshot(&disk.name, snapshot).await {
                Ok(()) => has_deleted = true,
                // An interrupted attempt may have deleted it from some disks.
                Err(error) if error.is_absent() => missing = Some(error),
                Err(error) => return Err(error.into()),
            }
        }
        match missing {
            Some(error) if !has_deleted => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Forks the disks during the request. At the new VM's first start they would have later content.
    pub(crate) async fn fork(
        &self,
        name: &Name,
        mut request: Fork,
        options: &Options,
    ) -> Result<Done> {
        request.request_id = request.request_id.or_else(|| options.request_id.clone());
        if let Some(done) = self.earlier_result(request.request_id.as_deref()).await? {
            return Ok(done);
        }
        let (vm, other) = self.locate_disks(name, options).await?;
        // An older node would ignore the field and fork only the disks.
        if request.with_memory && self.cluster.known().look(|state| state.schema < 7) {
            return Err(crate::cluster::raft::AskError::TooNew.into());
        }
        let disks = vm.spec.disks.len();
        if disks > 1 && request.snapshot.is_none() && !request.with_memory {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has {disks} disks, which cannot be forked atomically; fork a snapshot instead (see `blixard vm snapshot --help`)"
            )));
        }
        if let Some(other) = other {
            let path = format!("/v1/vms/{name}/fork?passed_on=true");
            let forked = other.ask(Method::POST, &path, Some(&json!(request))).await;
            return forked.map_err(|error| forwarding_error(error, "blixard vm list"));
        }
        let spec = vm
            .spec
            .fork(&request.name, request.snapshot.as_deref())
            .map_err(ApiError::invalid)?;
        let mut fork = VmDefinition {
            spec,
            ..vm.definition()
        };
        fork.settings.hostname = None;
        self.read(|state| state.may_create(&fork)).await??;
        let request_id = request.request_id.map_or_else(random_token, Ok)?;
        if request.with_memory {
            let is_suspended = vm.phase == Phase::Suspended && request.snapshot.is_none();
            return match is_suspended {
                true => Box::pin(self.create_fork(fork, Some(&vm), request_id)).await,
                false => Err(ApiError::conflict(format!(
                    "VM `{name}` is not suspended, perhaps because traffic woke it; try again"
                ))),
            };
        }
        let frozen = match request.snapshot {
            None => Box::pin(self.freeze(&vm)).await,
            Some(_) => None,
        };
        let forked = Box::pin(self.create_fork(fork, None, request_id)).await;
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
            for disk in forked {
                if let Err(error) = self.disks.discard_fork(&disk).await {
                    tracing::warn!(%disk, %error, "cannot clean up the disk of a failed fork; run `glidefs export delete {disk} --purge`");
                }
            }
        }
        outcome
    }

    /// Returns the VM, and a client for the node with its disks unless that is this node.
    async fn locate_disks(&self, name: &Name, options: &Options) -> Result<(Vm, Option<Client>)> {
        let vm = self.find_vm(name).await?;
        if vm.spec.disks.is_empty() {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has no disks to snapshot or fork"
            )));
        }
        if vm.wanted == Wanted::Deleted {
            return Err(Refused::Deleted(name.clone()).into());
        }
        let mut disks = vm.spec.disks.iter().map(|it| &it.name);
        if let Some(disk) = disks.find(|it| !vm.made.contains(it) && !vm.created.contains(it)) {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has not run with disk `{disk}` yet; start it first"
            )));
        }
        // No node owns the disks of a sleeping VM.
        let node = vm.disks_are_on().filter(|_| vm.phase != Phase::Asleep);
        let is_lost = |id| {
            self.cluster
                .known()
                .look(|state| state.nodes.get(&id).is_none_or(|it| it.is_lost))
        };
        if node.is_some_and(is_lost) {
            return Err(ApiError::conflict(format!(
                "the node with the disks of VM `{name}` is lost; run `blixard vm start {name}` to open them on another node"
            )));
        }
        Ok((vm, self.forward_to(node, options)?))
    }
}

/// A node that did not respond may have carried the request out. `command` shows whether it did.
fn forwarding_error(error: ClientError, command: &str) -> ApiError {
    let is_unreachable = matches!(error, ClientError::Unreachable { .. });
    let mut error = ApiError::from(error);
    if is_unreachable {
        error.1 += &format!("; the operation may still have succeeded: check with `{command}`");
    }
    error
}
