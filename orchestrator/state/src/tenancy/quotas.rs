//! What each namespace uses, and whether a change fits its quota. Pure.
//!
//! Every change that can raise the usage passes its demands to [`State::check_quota`], which compares the resulting
//! usage with the quota.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

use blixard_api::access::Amounts;
use blixard_api::function::FunctionSpec;
use blixard_api::model::{DiskSpec, Name, Rest, VmSpec};

use crate::{Kind, ResourceError, State, Vm, Wanted};

const UNITS: [&str; 5] = [
    "VMs",
    "functions",
    "vCPUs",
    "MiB of memory",
    "MiB of storage",
];

/// In the order of [`UNITS`].
pub(crate) type Cost = [u64; 5];

/// Something that counts toward a quota. The numbers are MiB, except for a disk's GiB.
#[derive(Clone, Copy, Debug)]
pub enum Demand<'a> {
    /// A VM, including the disks that it has yet to create.
    Vm(&'a VmSpec),
    Function(&'a FunctionSpec),
    /// A function whose instances can be larger than its spec says.
    Instances {
        spec: &'a FunctionSpec,
        cpus: u32,
        memory_mb: u64,
    },
    Disk(&'a Name, f64),
    Snapshots(&'a Name, u64),
    /// By image ID.
    Image(&'a Name, u64),
    SavedMemory(&'a Name, u64),
    Checkpoints(&'a Name, u64),
    /// The memory snapshots of a function's versions.
    Versions(&'a Name, u64),
}

/// An item that is demanded twice, such as a VM with a pending change, counts at the larger amounts.
#[derive(Default)]
struct Costs<'a>(BTreeMap<(&'static str, &'a Name), Cost>);

impl State {
    pub fn usage(&self, namespace: &Name) -> Amounts {
        let [vms, functions, cpus, memory_mb, storage_mb] =
            self.costs(namespace, &[]).total().map(Some);
        Amounts {
            vms,
            functions,
            cpus,
            memory_mb,
            storage_mb,
        }
    }

    pub fn check_volume_quota(&self, disk: &DiskSpec) -> Result<(), ResourceError> {
        self.check_quota(
            &self.home(Kind::Volume, &disk.name),
            &[Demand::Disk(&disk.name, self.new_disk_gb(disk))],
        )
    }

    /// Only growth is refused, so a namespace that is over its quota can still shrink.
    pub(crate) fn check_quota(
        &self,
        namespace: &Name,
        demands: &[Demand<'_>],
    ) -> Result<(), ResourceError> {
        if self.schema >= 11 {
            // The namespace may have been deleted since the request was checked.
            self.require(Kind::Namespace, namespace)?;
        }
        let Some(quota) = self
            .tenancy
            .namespaces
            .get(namespace)
            .filter(|it| **it != Amounts::default())
        else {
            return Ok(());
        };
        let mut costs = self.costs(namespace, demands);
        let before = costs.total();
        demands.iter().for_each(|it| costs.add(self, *it));
        let after = costs.total();
        debug_assert!(
            self.vms.len() > crate::CHECKED_VMS_MAX || {
                let mut all = self.costs_of(namespace, self.vms.values());
                demands.iter().for_each(|it| all.add(self, *it));
                all.total() == after
            }
        );
        let limits = [
            quota.vms,
            quota.functions,
            quota.cpus,
            quota.memory_mb,
            quota.storage_mb,
        ];
        for (at, limit) in limits.into_iter().enumerate() {
            if let Some(limit) = limit.filter(|it| after[at] > before[at].max(*it)) {
                return Err(ResourceError::OverQuota(
                    namespace.clone(),
                    after[at],
                    UNITS[at].to_owned(),
                    limit,
                ));
            }
        }
        Ok(())
    }

    /// Lists only the VMs that share an item with a demand, a volume or a snapshot. The others come from the totals.
    fn costs<'a>(&'a self, namespace: &'a Name, demands: &[Demand<'_>]) -> Costs<'a> {
        let (mut vms, mut disks) = (BTreeSet::from_iter(&self.totals.uncounted), Vec::new());
        for demand in demands {
            match *demand {
                Demand::Vm(spec) => {
                    vms.insert(&spec.name);
                    disks.extend(spec.disks.iter().map(|it| &it.name));
                }
                Demand::SavedMemory(vm, _) | Demand::Checkpoints(vm, _) => _ = vms.insert(vm),
                Demand::Disk(disk, _) | Demand::Snapshots(disk, _) => disks.push(disk),
                Demand::Function(_)
                | Demand::Instances { .. }
                | Demand::Image(..)
                | Demand::Versions(..) => {}
            }
        }
        let pending = vms.iter().filter_map(|it| self.vms.get(*it)?.next.as_ref());
        disks.extend(pending.flat_map(|it| &it.disks).map(|it| &it.name));
        disks.extend(self.volumes.keys().chain(self.volume_locks.keys()));
        disks.extend(
            self.ledger
                .snapshots
                .keys()
                .chain(self.renamed_disks())
                .map(Borrow::<Name>::borrow),
        );
        vms.extend(disks.into_iter().filter_map(|it| self.index.disks.get(it)));
        vms.retain(|it| self.namespace_of(Kind::Vm, it) == namespace.as_str());
        let listed = vms.iter().filter_map(|it| self.vms.get(*it));
        let counted = listed
            .clone()
            .filter(|it| !self.totals.uncounted.contains(&it.spec.name));
        let others = counted
            .map(|it| self.own_cost(it))
            .fold(self.counted_cost(namespace), |sum, it| {
                std::array::from_fn(|at| sum[at].saturating_sub(it[at]))
            });
        let mut costs = self.costs_of(namespace, listed);
        costs.raise("other VMs", namespace, others);
        costs
    }

    /// Without its disks' snapshots.
    pub(crate) fn own_cost(&self, vm: &Vm) -> Cost {
        let mut costs = Costs::default();
        costs.add_existing(self, vm);
        costs.0.retain(|item, _| item.0 != "snapshots");
        costs.total()
    }

    fn costs_of<'a>(&'a self, namespace: &Name, vms: impl Iterator<Item = &'a Vm>) -> Costs<'a> {
        let has = |kind, key| self.namespace_of(kind, key) == namespace.as_str();
        let mut costs = Costs::default();
        for vm in vms.filter(|it| has(Kind::Vm, &it.spec.name)) {
            costs.add_existing(self, vm);
        }
        for (name, it) in self
            .functions
            .all
            .iter()
            .filter(|it| has(Kind::Function, it.0))
        {
            costs.add(
                self,
                it.demand(&it.spec, it.aliased().filter(|_| self.schema >= 12)),
            );
            costs.add(
                self,
                Demand::Versions(name, it.versions.iter().map(|it| it.memory_mb).sum()),
            );
        }
        let reserved = self
            .volume_locks
            .iter()
            .filter_map(|(name, it)| Some((name, it.reserved_gb.as_ref()?)));
        for (name, size_gb) in self
            .volumes
            .iter()
            .chain(reserved)
            .filter(|it| has(Kind::Volume, it.0))
        {
            costs.add(self, Demand::Disk(name, *size_gb));
        }
        for disk in self.archive.kept_for_snapshots(namespace) {
            costs.raise(
                "purged disk",
                &disk.export,
                [
                    0,
                    0,
                    0,
                    0,
                    mb_from_gb(disk.size_gb) + self.snapshots_mb(&disk.export),
                ],
            );
        }
        for image in self.held_images().filter(|it| has(Kind::Image, &it.name)) {
            let parts = image
                .parts
                .iter()
                .filter(|it| *it.0 != blixard_api::image::Part::Disk);
            costs.add(
                self,
                Demand::Image(
                    &image.id,
                    parts.map(|it| it.1.size_bytes.div_ceil(1 << 20)).sum(),
                ),
            );
        }
        for image in self.images().filter(|it| has(Kind::Image, &it.name)) {
            costs.add(
                self,
                Demand::Image(
                    &image.id,
                    self.ledger.images.get(&image.id).copied().unwrap_or(0),
                ),
            );
        }
        costs
    }
}

impl<'a> Costs<'a> {
    fn add(&mut self, state: &State, demand: Demand<'a>) {
        let stored = |mb| [0, 0, 0, 0, if state.schema >= 11 { mb } else { 0 }];
        match demand {
            Demand::Vm(spec) => self.add_vm(state, spec, |disk| {
                let is_replaced =
                    disk.name == spec.disks[0].name && state.replaced_image(spec).is_some();
                match state.schema >= 11 && state.is_made(&spec.name, &disk.name) && !is_replaced {
                    true => disk.size_gb,
                    false => state.new_disk_gb(disk),
                }
            }),
            Demand::Function(spec) => self.add(
                state,
                Demand::Instances {
                    spec,
                    cpus: spec.cpus,
                    memory_mb: spec.memory_mb,
                },
            ),
            Demand::Instances {
                spec,
                cpus,
                memory_mb,
            } => {
                let instances = u64::from(spec.max_instances);
                let cost = [0, 1, instances * u64::from(cpus), instances * memory_mb, 0];
                self.raise("function", &spec.name, cost);
            }
            Demand::Disk(name, size_gb) => {
                self.raise("disk", name, [0, 0, 0, 0, mb_from_gb(size_gb)]);
                if !state.ledger.snapshots.is_empty() {
                    self.add(
                        state,
                        Demand::Snapshots(name, state.snapshots_mb(&state.export(name))),
                    );
                }
            }
            Demand::Snapshots(name, mb) => self.raise("snapshots", name, stored(mb)),
            Demand::Checkpoints(vm, mb) => self.raise("checkpoints", vm, stored(mb)),
            Demand::Image(id, mb) => self.raise("image", id, stored(mb)),
            Demand::SavedMemory(name, mb) => self.raise("VM", name, stored(mb)),
            Demand::Versions(name, mb) => self.raise("function", name, stored(mb)),
        }
    }

    fn add_existing(&mut self, state: &State, vm: &'a Vm) {
        self.add_vm(state, &vm.spec, |disk| match state.schema {
            11.. => state.disk_gb(vm, disk),
            _ => state.new_disk_gb(disk),
        });
        // A template never runs, so only its storage counts.
        if vm.template().is_some() {
            self.0.remove(&("VM", &vm.spec.name));
        }
        // Reserved, so that a quota never keeps an expired sandbox running.
        if vm
            .sandbox()
            .is_some_and(|it| it.then == Some(Wanted::Suspended))
        {
            self.add(state, Demand::SavedMemory(&vm.spec.name, vm.spec.memory_mb));
        }
        vm.next
            .iter()
            .for_each(|it| self.add(state, Demand::Vm(it)));
        if let mb @ 1.. = state.checkpoints_mb(&vm.spec.name) {
            self.add(state, Demand::Checkpoints(&vm.spec.name, mb));
        }
        let saved_mb = vm.memory.as_ref().map(|it| it.bytes.div_ceil(1 << 20));
        if let Some(mb) = saved_mb.or((vm.wanted == Wanted::Suspended).then_some(vm.spec.memory_mb))
        {
            self.add(state, Demand::SavedMemory(&vm.spec.name, mb));
        }
    }

    fn add_vm(&mut self, state: &State, spec: &'a VmSpec, size_gb: impl Fn(&DiskSpec) -> f64) {
        self.raise(
            "VM",
            &spec.name,
            [1, 0, spec.cpus.into(), spec.memory_mb, 0],
        );
        // Reserved, so that a quota never keeps an idle VM running.
        if spec.idle.is_some_and(|it| it.then == Rest::Suspend) {
            self.add(state, Demand::SavedMemory(&spec.name, spec.memory_mb));
        }
        for disk in &spec.disks {
            self.add(state, Demand::Disk(&disk.name, size_gb(disk)));
        }
    }

    fn raise(&mut self, item: &'static str, name: &'a Name, cost: Cost) {
        let known = self.0.entry((item, name)).or_default();
        *known = std::array::from_fn(|at| known[at].max(cost[at]));
    }

    fn total(&self) -> Cost {
        std::array::from_fn(|at| self.0.values().map(|it| it[at]).sum())
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a validated size"
)]
pub fn mb_from_gb(size_gb: f64) -> u64 {
    (size_gb * 1024.0).ceil() as u64
}
