//! State transitions of a live migration.
//!
//! ```text
//! Migrate ─► the target is prepared (Ready) ─► memory is copied ─► the VM is paused, its disks are drained
//!    ─► HandOver: only the target may now run the VM ─► it resumes there, or boots if its memory did not arrive
//! ```
//!
//! After any failure before the handover, the VM continues on the source (protocol rule 35).

use blixard_api::model::{Generation, Name, NodeId};

use crate::events::wording;
use crate::scheduler;
use crate::vm::VmEvent;
use crate::{Move, Moving, Phase, Placement, Refused, State, Vm, Wanted};

impl State {
    pub fn migrate(
        &mut self,
        name: &Name,
        node: NodeId,
        downtime_max_ms: u32,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let vm = self.vms.get(name);
        let vm = vm.ok_or_else(|| Refused::NoVm(name.clone()))?;
        let runs = vm.phase == Phase::Running && vm.wanted == Wanted::Running;
        let here = vm.placement.filter(|_| runs && vm.moving.is_none());
        let here = here.ok_or_else(|| Refused::NotRunning(name.clone()))?;
        if here.node == node || scheduler::why_not(self, vm, node).is_some() {
            return Err(Refused::Stale(name.clone()));
        }
        let on = self.nodes.get(&node).ok_or(Refused::NoNode(node))?;
        let on = on.name.clone();
        let generation = self.next_generation(at_ms);
        let vm = self.vm(name)?;
        vm.why = None;
        (vm.guest.migrated_bytes, vm.guest.warmed_bytes) = (None, None);
        vm.moving = Some(Move {
            to: Placement {
                node,
                generation,
                to_let_go: false,
            },
            is_ready: false,
            downtime_max_ms,
        });
        self.event(name, at_ms, format!("migrating to {on}"));
        Ok(())
    }

    pub fn moving(
        &mut self,
        name: &Name,
        generation: Generation,
        step: &Moving,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let schema = self.schema;
        let vm = self.vm(name)?;
        let stale = || Refused::Stale(name.clone());
        if let Moving::Arrived { paused_ms } = step {
            // The source reports this after the handover.
            if vm.placement.is_none_or(|it| it.generation != generation) {
                return Err(stale());
            }
            let what = format!("migrated with a downtime of {paused_ms} ms");
            self.event(name, at_ms, what);
            return Ok(());
        }
        let moves = vm.moving.filter(|it| it.to.generation == generation);
        let moves = moves.ok_or_else(stale)?;
        let what = match step {
            Moving::Ready => {
                vm.moving = Some(Move {
                    is_ready: true,
                    ..moves
                });
                return Ok(());
            }
            Moving::HandOver => {
                vm.last_node = vm.placement.map(|it| it.node);
                vm.placement = Some(moves.to);
                vm.guest.record_migration(vm.last_node);
                vm.guest.arrival = (schema >= 13).then_some(Arrival::Pending);
                vm.handle(VmEvent::HandedOver, schema);
                "handed over to the target node".to_owned()
            }
            Moving::Arrived { .. } => unreachable!("returned above"),
            Moving::Failed { why } => {
                vm.why = Some(wording(schema, format!("the migration failed: {why}")));
                format!("migration aborted: {why}")
            }
        };
        vm.moving = None;
        self.event(name, at_ms, what);
        Ok(())
    }
}

/// What became of a guest after the handover of its migration. One that has continued has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Arrival {
    Pending,
    /// It was booted, with this generation.
    Rebooted(Generation),
}

impl Vm {
    /// Whether the VM is placed on the node or is migrating to it.
    pub fn is_on(&self, node: NodeId) -> bool {
        let moves = self.moving.map(|it| it.to);
        [self.placement, moves]
            .into_iter()
            .flatten()
            .any(|it| it.node == node)
    }
}
