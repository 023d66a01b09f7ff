//! Takes VMs from lost and broken nodes without discarding writes that could be kept (protocol rule 42). Pure.
//!
//! ```text
//! evicted ─► the policy allows it ─► placed elsewhere ─► Begin ─► disks fenced ─► Fenced ─► boots
//!    └──────── the old node takes it back, still running ───┘  └─ it takes it back and reboots it ─┘
//! ```
//!
//! The new node commits `Begin` only after it has reached the store, and touches no disk before. It boots only after
//! `Fenced`, so until then the old node has the only writes that matter.

use blixard_api::definition::Health;
use blixard_api::failover::{Condition, Failover};
use blixard_api::model::{Generation, Name, NodeId};
use blixard_api::storage::Class;
use serde::{Deserialize, Serialize};

use crate::vm::VmEvent;
use crate::{Phase, Placement, Refused, ResourceError, State, Vm, Wanted};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailoverChange {
    /// Evicts a VM from a node that is reachable, but cannot run it or publish its writes.
    Evacuate {
        vm: Name,
        generation: Generation,
        cause: Cause,
    },
    /// An operator overrides the VM's policy.
    Request { vm: Name, accept_loss: bool },
    /// The new node is about to fence the disks.
    Begin { vm: Name, generation: Generation },
    /// The new node owns the disks, and has forked them for the salvage.
    Fenced { vm: Name, generation: Generation },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    NodeLost,
    CacheFailed,
    /// The node's cache no longer owns the disks, for example because it was replaced.
    CacheReplaced,
    /// An operator's drain, restart or failover needs the VM to leave.
    Requested,
}

/// A failover that has not fenced the disks yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The node that may have unpublished writes.
    pub home: NodeId,
    cause: Cause,
    is_requested: bool,
    /// Also covers writes that are only in an unreadable journal.
    pub accepts_loss: bool,
    /// The ID of its salvage, once it has begun.
    pub salvage: Option<u64>,
}

impl FailoverChange {
    pub fn vm(&self) -> &Name {
        match self {
            Self::Evacuate { vm, .. }
            | Self::Request { vm, .. }
            | Self::Begin { vm, .. }
            | Self::Fenced { vm, .. } => vm,
        }
    }
}

impl State {
    /// The disks whose flushed writes may exist only on the VM's node.
    pub(crate) fn disks_at_risk<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = &'a Name> {
        let disks = vm.spec.disks.iter().map(|it| &it.name);
        disks.filter(|it| {
            // A suspend publishes everything before it records the memory.
            vm.made.contains(it)
                && vm.memory.is_none()
                && self.backing_in(vm, it).class == Class::Glidefs
                && !(vm.guest.is_purged && vm.created.contains(it))
        })
    }

    /// Why the VM must keep waiting for the node that it was taken from.
    pub fn failover_obstacle(&self, vm: &Vm) -> Option<String> {
        let takeover = vm.guest.takeover.filter(|it| !it.is_requested)?;
        let (node, name) = (&self.nodes.get(&takeover.home)?.name, &vm.spec.name);
        let is_kept =
            |disk| vm.wanted != Wanted::Deleted || !vm.created.contains(disk) || self.has_trash();
        let can_lose = self.disks_at_risk(vm).any(is_kept);
        let why = match vm.guest.settings.failover.unwrap_or_default() {
            Failover::Manual if can_lose || vm.wanted != Wanted::Deleted => {
                "its failover policy is manual"
            }
            Failover::Lossless if can_lose => "its failover policy is lossless",
            _ if can_lose && self.health.awaited.contains(&takeover.home) => {
                "the cluster has just regained its quorum, and the node may have unpublished writes"
            }
            _ => return None,
        };
        let flag = if can_lose { " --accept-loss" } else { "" };
        let command = match vm.wanted {
            Wanted::Deleted if vm.kept_disks().next().is_none() => format!("delete {name} --purge"),
            _ => format!("failover {name}{flag}"),
        };
        Some(format!(
            "waiting for {node}, because {why}; to stop waiting, run `blixard vm {command}`"
        ))
    }

    pub(crate) fn change_failover(
        &mut self,
        change: &FailoverChange,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let name = change.vm();
        let placement = self.vm(name)?.placement;
        match *change {
            FailoverChange::Request { accept_loss, .. } => {
                self.request_failover(name, accept_loss, at_ms)
            }
            FailoverChange::Evacuate { generation, .. }
            | FailoverChange::Begin { generation, .. }
            | FailoverChange::Fenced { generation, .. }
                if placement.is_none_or(|it| it.generation != generation) =>
            {
                Err(Refused::Stale(name.clone()))
            }
            FailoverChange::Evacuate {
                cause: Cause::CacheFailed,
                ..
            } if !placement
                .is_some_and(|it| self.has_condition(it.node, Condition::CacheFailed)) =>
            {
                Err(Refused::Stale(name.clone()))
            }
            FailoverChange::Evacuate { cause, .. } => self.evacuate(name, cause, at_ms),
            FailoverChange::Begin { .. } => self.begin_takeover(name, at_ms),
            FailoverChange::Fenced { .. } => {
                let takeover = self.vm(name)?.guest.takeover.take();
                if let Some(id) = takeover.and_then(|it| it.salvage) {
                    self.archive.mark_fenced(id);
                }
                Ok(())
            }
        }
    }

    /// Ends the VM's placement. If the VM was itself being taken over there, that takeover continues.
    pub(crate) fn evacuate(
        &mut self,
        name: &Name,
        cause: Cause,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let schema = self.schema;
        let vm = self.vm(name)?;
        let placement = vm
            .placement
            .take()
            .ok_or_else(|| Refused::Stale(name.clone()))?;
        if vm.guest.takeover.is_none() && !placement.to_let_go {
            vm.evicted = (cause == Cause::NodeLost).then_some(placement);
            vm.must_fence |= !vm.made.is_empty();
            vm.lost_ms = vm.lost_ms.or(Some(at_ms));
            vm.guest.takeover = Some(Takeover {
                home: placement.node,
                cause,
                is_requested: cause == Cause::Requested,
                accepts_loss: false,
                salvage: None,
            });
        }
        (vm.moving, vm.why) = (None, None);
        vm.handle(VmEvent::Evicted, schema);
        let what = match cause {
            Cause::NodeLost => "evicted from its lost node",
            Cause::CacheFailed => "evicted from its node, whose cache disk has failed",
            Cause::CacheReplaced => "evicted from its node, whose cache no longer owns its disks",
            Cause::Requested => "evicted from its node, which cannot run it",
        };
        self.event(name, at_ms, what.to_owned());
        self.run_again(name, at_ms)
    }

    fn request_failover(
        &mut self,
        name: &Name,
        accept_loss: bool,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let vm = &self.vms[name];
        let node = vm
            .placement
            .map(|it| it.node)
            .filter(|_| vm.guest.takeover.is_none());
        let is_stuck = |node| vm.phase == Phase::Failed || self.conditions(node).next().is_some();
        if !node.map_or(vm.guest.takeover.is_some(), is_stuck) {
            return Err(ResourceError::NoFailover(name.clone()).into());
        }
        if let Some(disk) = self.disks_at_risk(vm).next().filter(|_| !accept_loss) {
            return Err(ResourceError::WouldLoseWrites(name.clone(), disk.clone()).into());
        }
        self.event(name, at_ms, "failover requested".to_owned());
        if let Some(node) = node {
            self.evacuate(name, Cause::Requested, at_ms)?;
            let why = "a failover was requested".to_owned();
            self.vm(name)?.unfit.insert(node, why);
        }
        if let Some(takeover) = &mut self.vm(name)?.guest.takeover {
            takeover.is_requested = true;
            takeover.accepts_loss |= accept_loss;
        }
        Ok(())
    }

    fn begin_takeover(&mut self, name: &Name, at_ms: u64) -> Result<(), Refused> {
        let Some(takeover) = self.vms[name]
            .guest
            .takeover
            .filter(|it| it.salvage.is_none())
        else {
            return Ok(());
        };
        let id = self.expect_salvage(name, takeover, at_ms);
        let vm = self.vm(name)?;
        vm.evicted = None;
        vm.guest.takeover = Some(Takeover {
            salvage: Some(id),
            ..takeover
        });
        Ok(())
    }

    /// Gives a node that has recovered the VMs whose disks it may still own.
    pub fn take_back(&mut self, node: NodeId, at_ms: u64) {
        let Some(home) = self.nodes.get(&node).filter(|it| !it.is_lost) else {
            return;
        };
        if self.has_condition(node, Condition::CacheFailed) {
            return;
        }
        let what = format!("returned to {}, which has its latest writes", home.name);
        let returning = self.failing_over().filter(|vm| {
            vm.guest.takeover.is_some_and(|it| {
                it.home == node && matches!(it.cause, Cause::NodeLost | Cause::CacheFailed)
            })
        });
        for name in Vec::from_iter(returning.map(|it| it.spec.name.clone())) {
            if self.reindexing(&name, |state| state.return_vm(&name, node, at_ms)) == Ok(true) {
                self.event(&name, at_ms, what.clone());
            }
        }
    }

    /// Once the takeover has begun, the VM needs a newer generation, which outranks a fence that is still in flight.
    fn return_vm(&mut self, name: &Name, node: NodeId, at_ms: u64) -> Result<bool, Refused> {
        let schema = self.schema;
        let vm = self.vm(name)?;
        let evicted = vm.evicted.take();
        (vm.guest.takeover, vm.lost_ms, vm.placement) = (None, None, None);
        if !vm.needs_a_node() {
            return Ok(false);
        }
        let generation = evicted.map_or_else(|| self.next_generation(at_ms), |it| it.generation);
        let vm = self.vm(name)?;
        vm.placement = Some(Placement {
            node,
            generation,
            to_let_go: false,
        });
        (vm.why, vm.guest.started, vm.guest.health) = (None, Some(generation), Health::Starting);
        vm.handle(VmEvent::Placed, schema);
        Ok(true)
    }

    /// The VMs whose failover policy makes them wait for a lost node.
    pub fn waiting_for(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        self.failing_over().filter(move |vm| {
            vm.guest.takeover.is_some_and(|it| it.home == node)
                && vm.guest.settings.failover.unwrap_or_default() != Failover::Auto
                && self.failover_obstacle(vm).is_some()
        })
    }

    /// Removing a node ends every wait for it, so that needs the same consent as a failover.
    pub(crate) fn check_not_awaited(&self, node: NodeId) -> Result<(), ResourceError> {
        self.waiting_for(node).next().map_or(Ok(()), |vm| {
            Err(ResourceError::NodeAwaited(vm.spec.name.clone()))
        })
    }
}
