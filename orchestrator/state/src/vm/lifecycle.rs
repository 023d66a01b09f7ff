//! The only place where a VM changes its phase or its desired state. Pure.
//!
//! ```text
//!            Placed                Reported            Requested            Reported
//! Waiting ──────────► Starting ─────────────► Running ──────────► Stopping ─────────► Stopped, Asleep or Suspended
//!  ▲  ▲                │ ▲  ▲                   │  │                                   │  ▲  (on no node)
//!  │  │       Reported ▼ │  └── HandedOver ─────┘  └────────────── PoweredOff ─────────┼──┘
//!  │  │               Failed                                                           │
//!  │  └── Evicted, from any phase on a node                                            │
//!  └───────────────────────────────── Requested, Restarted ────────────────────────────┘
//! ```
//!
//! The caller checks that the event is allowed, and updates the VM's placement and memory first.

use crate::{Phase, Vm, Wanted};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VmEvent {
    /// A client, a timeout or a rollout wants this state.
    Requested(Wanted),
    /// The VM has stopped, and its pending restart continues.
    Restarted,
    /// The VM has a new placement, or has got its old one back.
    Placed,
    /// The VM has lost its placement to a failover.
    Evicted,
    /// A live migration has reached its target.
    HandedOver,
    /// The VM's node has observed this phase.
    Reported(Phase),
    /// The guest has powered itself off, which counts as a stop request.
    PoweredOff,
    /// The cluster state was restored from a backup, so the VM is on no node.
    Restored,
    /// The VM is stopped without any node, because the cluster is fenced or is a drill.
    Halted,
    /// The VM is created as a template, which never runs.
    Sealed,
}

impl Vm {
    pub(crate) fn handle(&mut self, event: VmEvent, schema: u32) {
        (self.wanted, self.phase) = transition(self, event, schema);
    }

    /// Whether the scheduler must place the VM, either to run it or to clean up after it.
    pub fn needs_a_node(&self) -> bool {
        needs_a_node(self, self.wanted, self.phase)
    }
}

/// The VM's desired state and phase after the event. Old log entries replay under their own `schema`.
fn transition(vm: &Vm, event: VmEvent, schema: u32) -> (Wanted, Phase) {
    match (event, vm.wanted) {
        // A client that repeats a failed resume waits for the next attempt.
        (VmEvent::Requested(Wanted::Running), Wanted::Running)
            if schema >= 12 && vm.phase == Phase::Failed && vm.memory.is_some() =>
        {
            (Wanted::Running, Phase::Starting)
        }
        (VmEvent::Requested(wanted), _) if wanted == vm.wanted => (wanted, vm.phase),
        (VmEvent::Requested(wanted), _) => (wanted, after_request(vm, wanted, schema)),
        (VmEvent::Restarted, _) => (Wanted::Running, Phase::Waiting),
        (VmEvent::Placed, wanted @ Wanted::Running) | (VmEvent::HandedOver, wanted) => {
            (wanted, Phase::Starting)
        }
        (VmEvent::Placed, wanted) => (wanted, Phase::Stopping),
        (VmEvent::Evicted | VmEvent::Restored, Wanted::Stopped) if !vm.must_fence => {
            (Wanted::Stopped, Phase::Stopped)
        }
        (VmEvent::Restored, Wanted::Suspended) if vm.memory.is_some() => {
            (Wanted::Suspended, Phase::Suspended)
        }
        (VmEvent::Restored, Wanted::Asleep | Wanted::Suspended) if !vm.must_fence => {
            (Wanted::Asleep, Phase::Asleep)
        }
        (VmEvent::Evicted | VmEvent::Restored, wanted) => (wanted, Phase::Waiting),
        (VmEvent::PoweredOff, Wanted::Running) => after_report(vm, Wanted::Stopped, Phase::Stopped),
        (VmEvent::PoweredOff, wanted) => after_report(vm, wanted, Phase::Stopped),
        (VmEvent::Reported(phase), wanted) => after_report(vm, wanted, phase),
        (VmEvent::Halted, _) => (Wanted::Stopped, Phase::Stopped),
        (VmEvent::Sealed, _) => (Wanted::Asleep, Phase::Asleep),
    }
}

fn after_request(vm: &Vm, wanted: Wanted, schema: u32) -> Phase {
    match (wanted, vm.phase) {
        (Wanted::Running, phase) if vm.placement.is_some() => phase,
        // Set at once, so that a client that starts the VM in the meantime waits until it really runs again.
        _ if vm.placement.is_some() => Phase::Stopping,
        // A node must start the VM, release its disks or delete them.
        (Wanted::Running | Wanted::Deleted | Wanted::Asleep | Wanted::Suspended, _) => {
            Phase::Waiting
        }
        // A node must delete the saved memory.
        (Wanted::Stopped, Phase::Suspended) => Phase::Waiting,
        (Wanted::Stopped, phase) if schema >= 6 && needs_a_node(vm, wanted, phase) => {
            Phase::Waiting
        }
        (Wanted::Stopped, Phase::Asleep) => Phase::Asleep,
        (Wanted::Stopped, _) => Phase::Stopped,
    }
}

/// The desired state may have changed while the node worked toward the earlier one.
fn after_report(vm: &Vm, wanted: Wanted, phase: Phase) -> (Wanted, Phase) {
    match needs_a_node(vm, wanted, phase) {
        true => (wanted, Phase::Waiting),
        false => (wanted, phase),
    }
}

fn needs_a_node(vm: &Vm, wanted: Wanted, phase: Phase) -> bool {
    vm.placement.is_none()
        && match wanted {
            Wanted::Running | Wanted::Deleted => true,
            Wanted::Asleep => phase != Phase::Asleep,
            Wanted::Suspended => !matches!(phase, Phase::Suspended | Phase::Asleep),
            Wanted::Stopped => vm.memory.is_some() || vm.must_fence,
        }
}
