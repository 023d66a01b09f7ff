//! Prepares a cluster's saved state for a restore drill, which must not affect that cluster. Pure.

use std::collections::BTreeSet;

use blixard_api::model::Name;

use crate::State;
use crate::vm::VmEvent;

impl State {
    pub fn is_drill(&self) -> bool {
        self.archive.exports.drill.is_some()
    }

    /// Whether an image or function version belongs to the cluster that this drill came from.
    pub fn is_shared(&self, id: &Name) -> bool {
        self.archive
            .exports
            .drill
            .as_ref()
            .is_some_and(|it| it.shared.contains(id))
    }

    /// The disks that have data.
    pub fn made_disks(&self) -> BTreeSet<Name> {
        let of_vms = self.vms.values().flat_map(|vm| {
            let disks = vm.spec.disks.iter().map(|it| &it.name);
            disks.filter(|it| vm.made.contains(it))
        });
        of_vms.chain(self.volumes.keys()).cloned().collect()
    }

    /// Gives every disk a new export, stops the VMs, and removes everything that acts by itself or shares Ceph data.
    /// `number` must be unique in the store.
    pub fn become_drill(&mut self, number: u64) {
        // A drill's disks are forks, which lack the checkpoints' snapshots.
        self.checkpoints.clear();
        let versions = self.functions.all.values().flat_map(|it| &it.versions);
        let shared = self.images.keys().chain(versions.map(|it| &it.id));
        let shared = shared.cloned().collect();
        (*self.archive, *self.automation, *self.owners) = Default::default();
        self.archive.exports.begin_drill(number, shared);
        self.health.settings.trash_s = 0;
        self.deployments.clear();
        self.functions.garbage.clear();
        self.functions.builds.clear();
        for function in self.functions.all.values_mut() {
            (function.spec.cron, function.spec.jetstream) = Default::default();
            (
                function.schedules,
                function.ticks,
                function.spec.min_instances,
            ) = Default::default();
        }
        for bucket in std::mem::take(&mut self.ceph.buckets).into_values() {
            for secret in bucket.secrets().into_iter().flatten() {
                self.functions.secrets.remove(&secret);
            }
        }
        for vm in self.vms.values_mut() {
            vm.handle(VmEvent::Halted, self.schema);
            (vm.placement, vm.memory, vm.next, vm.lost_ms) = (None, None, None, None);
            (vm.must_fence, vm.restarts) = (false, false);
            (
                vm.guest.deployment,
                vm.guest.retired_ms,
                vm.guest.next_settings,
            ) = (None, None, None);
        }
    }

    /// Removes a disk that the drill has no fork of. Returns the VMs that go with it.
    pub fn leave_out(&mut self, disk: &Name) -> Vec<Name> {
        let users = self.vms.values().filter(|vm| {
            let mut shares = vm.guest.settings.shares.iter();
            vm.spec.disks.iter().any(|it| it.name == *disk)
                || shares.any(|it| it.volume().as_ref() == Some(disk))
        });
        let users = Vec::from_iter(users.map(|it| it.spec.name.clone()));
        for vm in &users {
            self.keep_as_volumes(vm, |_, _| true);
            self.remove_for_dry_run(vm);
        }
        self.set_volume(disk, None);
        self.ceph.volumes.remove(disk);
        users
    }
}
