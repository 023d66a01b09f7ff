//! What each namespace uses, and whether a change fits its quota. Pure.

use std::collections::BTreeMap;

use blixard_api::access::Amounts;
use blixard_api::function::FunctionSpec;
use blixard_api::model::{DiskSpec, Name, VmSpec};

use super::{Kind, ResourceError, State};

const UNITS: [&str; 5] = [
    "VMs",
    "functions",
    "vCPUs",
    "MiB of memory",
    "MiB of storage",
];

/// In the order of [`UNITS`].
type Cost = [u64; 5];
type Costs<'a> = BTreeMap<(Kind, &'a Name), Cost>;

impl State {
    pub(crate) fn usage(&self, namespace: &Name) -> Amounts {
        let [vms, functions, cpus, memory_mb, storage_mb] = total(&self.costs(namespace)).map(Some);
        Amounts {
            vms,
            functions,
            cpus,
            memory_mb,
            storage_mb,
        }
    }

    pub(super) fn check_vm_quota(
        &self,
        namespace: &Name,
        spec: &VmSpec,
    ) -> Result<(), ResourceError> {
        self.check_quota(namespace, |costs| add_vm(self, costs, spec))
    }

    pub(super) fn check_function_quota(&self, spec: &FunctionSpec) -> Result<(), ResourceError> {
        self.check_quota(self.namespace_of(Kind::Function, &spec.name), |costs| {
            add_function(costs, spec);
        })
    }

    pub(crate) fn check_volume_quota(&self, spec: &DiskSpec) -> Result<(), ResourceError> {
        self.check_quota(self.namespace_of(Kind::Volume, &spec.name), |costs| {
            add_disk(self, costs, spec);
        })
    }

    /// Only growth is refused, so a namespace that is over its quota can still shrink.
    fn check_quota<'a>(
        &'a self,
        namespace: &Name,
        change: impl FnOnce(&mut Costs<'a>),
    ) -> Result<(), ResourceError> {
        let Some(quota) = self
            .tenancy
            .namespaces
            .get(namespace)
            .filter(|it| **it != Amounts::default())
        else {
            return Ok(());
        };
        let mut costs = self.costs(namespace);
        let before = total(&costs);
        change(&mut costs);
        let (after, limits) = (
            total(&costs),
            [
                quota.vms,
                quota.functions,
                quota.cpus,
                quota.memory_mb,
                quota.storage_mb,
            ],
        );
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

    fn costs(&self, namespace: &Name) -> Costs<'_> {
        let (mut costs, has) = (Costs::new(), |kind, name| {
            self.namespace_of(kind, name) == namespace
        });
        self.vms
            .values()
            .filter(|it| has(Kind::Vm, &it.spec.name))
            .for_each(|it| {
                add_vm(self, &mut costs, &it.spec);
                it.next
                    .iter()
                    .for_each(|next| add_vm(self, &mut costs, next));
            });
        self.functions
            .all
            .values()
            .filter(|it| has(Kind::Function, &it.spec.name))
            .for_each(|it| add_function(&mut costs, &it.spec));
        self.volumes
            .iter()
            .filter(|it| has(Kind::Volume, it.0))
            .for_each(|(name, size_gb)| add_volume(&mut costs, name, *size_gb));
        costs
    }
}

/// A VM with a pending change counts at the larger of its two specs.
fn add_vm<'a>(state: &State, costs: &mut Costs<'a>, spec: &'a VmSpec) {
    let [vms, _, cpus, memory_mb, _] = costs.entry((Kind::Vm, &spec.name)).or_default();
    (*vms, *cpus, *memory_mb) = (
        1,
        u64::from(spec.cpus).max(*cpus),
        spec.memory_mb.max(*memory_mb),
    );
    spec.disks.iter().for_each(|it| add_disk(state, costs, it));
}

/// A fork is at least as large as its source.
fn add_disk<'a>(state: &State, costs: &mut Costs<'a>, disk: &'a DiskSpec) {
    let source_gb = match disk.image() {
        Some(image) => state
            .find_image(&image)
            .ok()
            .and_then(|it| {
                u32::try_from(it.parts.get(&blixard_api::image::Part::Disk)?.size_bytes >> 20).ok()
            })
            .map(|mb| f64::from(mb) / 1024.0),
        None => disk
            .parent()
            .and_then(|it| state.volume(&it.0.parse().ok()?).ok())
            .map(|it| it.size_gb),
    };
    add_volume(
        costs,
        &disk.name,
        disk.size_gb.max(source_gb.unwrap_or(0.0)),
    );
}

fn add_function<'a>(costs: &mut Costs<'a>, spec: &'a FunctionSpec) {
    let instances = u64::from(spec.max_instances);
    costs.insert(
        (Kind::Function, &spec.name),
        [
            0,
            1,
            instances * u64::from(spec.cpus),
            instances * spec.memory_mb,
            0,
        ],
    );
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a validated size"
)]
fn add_volume<'a>(costs: &mut Costs<'a>, name: &'a Name, size_gb: f64) {
    let [.., storage_mb] = costs.entry((Kind::Volume, name)).or_default();
    *storage_mb = (*storage_mb).max((size_gb * 1024.0).ceil() as u64);
}

fn total(costs: &Costs<'_>) -> Cost {
    std::array::from_fn(|at| costs.values().map(|it| it[at]).sum())
}
