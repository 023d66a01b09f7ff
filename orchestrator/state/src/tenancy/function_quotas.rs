//! Counts a function at the size of its largest version that has an alias, because any instance may run it. Pure.

use blixard_api::function::{FunctionSpec, LIVE, Version};

use super::quotas::Demand;
use crate::{Function, FunctionChange, Kind, ResourceError, State};

impl Function {
    /// `spec` with the vCPUs and memory of the largest of these versions.
    pub fn demand<'a>(
        &self,
        spec: &'a FunctionSpec,
        versions: impl IntoIterator<Item = u32>,
    ) -> Demand<'a> {
        let (cpus, memory_mb) = self.largest(spec, versions);
        Demand::Instances {
            spec,
            cpus,
            memory_mb,
        }
    }

    pub(crate) fn aliased(&self) -> impl Iterator<Item = u32> {
        self.aliases.values().flat_map(|it| it.keys().copied())
    }

    fn largest(&self, spec: &FunctionSpec, versions: impl IntoIterator<Item = u32>) -> (u32, u64) {
        versions
            .into_iter()
            .filter_map(|it| self.version(it))
            .fold((spec.cpus, spec.memory_mb), |(cpus, memory_mb), it| {
                (cpus.max(it.cpus), memory_mb.max(it.memory_mb))
            })
    }
}

impl State {
    /// Whether an invocation may run this version: the namespace's quota counts its size, or does not limit it.
    pub fn has_quota_for(&self, function: &Function, version: &Version) -> bool {
        let (cpus, memory_mb) = function.largest(&function.spec, function.aliased());
        let quota = self
            .tenancy
            .namespaces
            .get(&self.home(Kind::Function, &function.spec.name));
        self.schema < 12
            || quota.is_none_or(|it| {
                (it.cpus.is_none() || version.cpus <= cpus)
                    && (it.memory_mb.is_none() || version.memory_mb <= memory_mb)
            })
    }

    pub(crate) fn check_aliased_quota(&self, change: &FunctionChange) -> Result<(), ResourceError> {
        let name = match change {
            FunctionChange::Publish { spec, .. } | FunctionChange::Configure(spec) => &spec.name,
            FunctionChange::Alias { name, .. } | FunctionChange::Rollback { name } => name,
            _ => return Ok(()),
        };
        let Some(function) = self.functions.all.get(name).filter(|_| self.schema >= 12) else {
            return Ok(());
        };
        let demand = match change {
            FunctionChange::Publish { spec, percent, .. } => {
                let kept = function
                    .aliases
                    .iter()
                    .filter(|it| it.0.as_str() != LIVE || *percent < 100);
                function.demand(spec, kept.flat_map(|it| it.1.keys().copied()))
            }
            FunctionChange::Configure(spec) => function.demand(spec, function.aliased()),
            FunctionChange::Alias { weights, .. } => function.demand(
                &function.spec,
                weights.iter().filter(|it| *it.1 > 0).map(|it| *it.0),
            ),
            _ => function.demand(&function.spec, function.history.last().copied()),
        };
        self.check_quota(&self.home(Kind::Function, name), &[demand])
    }
}
