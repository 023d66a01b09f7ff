//! Simulated guest RAM. Page 0 is written only at boot, and page 1 always. The device state repeats both, so a resume shows
//! whether an incremental save has lost either.

use std::collections::BTreeMap;

use blixard_api::model::Name;

use super::{Machine, Things};
use orchestrator_vmm::memory::image::RAM_AT;
use orchestrator_vmm::memory::{Capture, offset_of};

/// The pages that are not zero, by offset.
pub(super) type Pages = BTreeMap<u64, Vec<u8>>;

const BOOT_PAGE: &str = "booted";

fn page(text: &str) -> Vec<u8> {
    format!("{text:\0<4096}").into_bytes()
}

impl Machine {
    pub(super) fn capture(&self) -> Capture {
        let wrote = self.wrote.to_string();
        Capture {
            ram_bytes: offset_of(2),
            state: wrote.clone().into_bytes(),
            working_set: Vec::new(),
            dirty: std::iter::once(u32::from(self.mapped.is_some())..2).collect(),
            read: Box::new(move |pages| {
                Ok(pages
                    .flat_map(|it| page([BOOT_PAGE, &wrote][it as usize]))
                    .collect())
            }),
        }
    }
}

impl Things {
    fn mapped_pages(&self, vm: &Name, machine: &Machine) -> Option<&Pages> {
        let snapshots = &self.volumes.get(&vm.of_memory())?.snapshots;
        snapshots
            .iter()
            .find(|it| Some(&it.0) == machine.mapped.as_ref())
            .map(|it| &it.1)
    }

    /// A guest that can still write to its disk needs the image that it resumed from, unchanged.
    pub(super) fn check_mapped_memory(&mut self) {
        let broken = self.machines.iter().find(|((vm, node), it)| {
            let owns_disk = self
                .volumes
                .get(&it.disk)
                .is_some_and(|disk| (disk.owner, disk.generation) == (Some(*node), it.generation));
            let has = |number, text: &str| {
                self.mapped_pages(vm, it)
                    .and_then(|it| it.get(&(RAM_AT + offset_of(number))))
                    .is_some_and(|it| it.starts_with(text.as_bytes()) && it[text.len()] == 0)
            };
            it.mapped.is_some()
                && it.status == super::Status::Runs
                && owns_disk
                && !(has(0, BOOT_PAGE) && has(1, &it.resumed_at.to_string()))
        });
        if let Some(((vm, _), _)) = broken {
            self.blame(format!("{vm} maps a missing or wrong memory image"));
        }
    }
}
