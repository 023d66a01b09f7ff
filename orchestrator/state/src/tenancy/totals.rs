//! Running totals of each namespace's VMs, so that counts and quota checks need no scan. They are never persisted. Pure.
//!
//! A VM's share must change only within [`State::reindexing`]. Builds with debug assertions check that after every command.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::model::Name;

use super::quotas::Cost;
use crate::{Index, Kind, State, Vm};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Totals {
    namespaces: BTreeMap<String, Total>,
    /// The VMs whose costs are left out, because they are changing or depend on more than their own records.
    pub uncounted: BTreeSet<Name>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Total {
    /// In the order of [`crate::Phase`].
    phases: [u64; 8],
    cost: Cost,
}

impl State {
    /// The number of VMs in each phase, in one namespace or in all.
    pub fn phase_counts(&self, namespace: Option<&Name>) -> [u64; 8] {
        let wanted = self
            .totals
            .namespaces
            .iter()
            .filter(|it| namespace.is_none_or(|name| name.as_str() == it.0));
        wanted.fold([0; 8], |sum, it| {
            std::array::from_fn(|at| sum[at] + it.1.phases[at])
        })
    }

    pub(crate) fn counted_cost(&self, namespace: &Name) -> Cost {
        self.totals
            .namespaces
            .get(namespace.as_str())
            .map(|it| it.cost)
            .unwrap_or_default()
    }

    pub(crate) fn rebuild_indexes(&mut self) {
        self.index = Index::of(&self.nodes, &self.vms);
        *self.totals = self.recount();
    }

    pub(crate) fn recount(&self) -> Totals {
        let mut totals = Totals::default();
        self.vms.values().for_each(|vm| totals.enter(self, vm));
        totals
    }

    /// Runs a change that may create, alter or remove this VM. The indexes omit the VM meanwhile.
    pub(crate) fn reindexing<T>(&mut self, name: &Name, change: impl FnOnce(&mut Self) -> T) -> T {
        let mut totals = std::mem::take(&mut *self.totals);
        if let Some(vm) = self.vms.get(name) {
            self.index.leave(&self.nodes, vm);
            totals.update(self, vm, u64::wrapping_sub);
        }
        totals.uncounted.insert(name.clone());
        *self.totals = totals;
        let outcome = change(self);
        let mut totals = std::mem::take(&mut *self.totals);
        totals.uncounted.remove(name);
        if let Some(vm) = self.vms.get(name) {
            self.index.enter(&self.nodes, vm);
            totals.enter(self, vm);
        }
        *self.totals = totals;
        outcome
    }
}

impl Totals {
    fn enter(&mut self, state: &State, vm: &Vm) {
        // The ledger names snapshots by export, and a hashed one does not lead back to its VM.
        if state.schema < 11
            || vm.next.is_some()
            || vm
                .spec
                .disks
                .iter()
                .any(|it| state.default_export(&it.name) != it.name)
        {
            self.uncounted.insert(vm.spec.name.clone());
        }
        self.update(state, vm, u64::wrapping_add);
    }

    fn update(&mut self, state: &State, vm: &Vm, apply: fn(u64, u64) -> u64) {
        let namespace = state.namespace_of(Kind::Vm, &vm.spec.name);
        let total = self.namespaces.entry(namespace.to_owned()).or_default();
        total.phases[vm.phase as usize] = apply(total.phases[vm.phase as usize], 1);
        if !self.uncounted.contains(&vm.spec.name) {
            let cost = state.own_cost(vm);
            total.cost = std::array::from_fn(|at| apply(total.cost[at], cost[at]));
        }
        if *total == Total::default() {
            self.namespaces.remove(namespace);
        }
    }
}
