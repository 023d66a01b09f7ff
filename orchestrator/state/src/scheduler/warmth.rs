//! How much of each volume each node has cached, and what that is worth to a VM. Pure.
//!
//! This is soft state on the leader. It never enters the Raft log, and nodes send it again to a new leader.

use std::collections::BTreeMap;

use blixard_api::model::{DiskSpec, NodeId};
use serde::{Deserialize, Serialize};

use crate::{State, Vm};

/// Volumes in one node's report. The least cached ones are left out.
pub const REPORT_VOLUMES_MAX: usize = 2048;

/// One node's cache of one volume, as GlideFS reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedVolume {
    /// An export, or `EXPORT@SNAPSHOT`.
    pub name: String,
    pub data_bytes: u64,
    pub cached_bytes: u64,
    /// Cached bytes, with extra weight on the boot working set and on hot pages.
    pub weighted_bytes: u64,
    #[serde(default)]
    pub hot_bytes: u64,
    #[serde(default)]
    pub hot_cached_bytes: u64,
}

/// One node's cache of all volumes of a VM.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cached {
    pub(super) bytes: u64,
    pub(super) weighted_bytes: u64,
    pub(super) percent: u64,
    /// All hot data of the VM, and the part that this node has.
    pub(super) hot_bytes: u64,
    pub(super) hot_cached_bytes: u64,
}

impl Cached {
    /// `None` if the VM has no hot data.
    pub(super) fn hot_percent(&self) -> Option<u64> {
        self.hot_cached_bytes
            .saturating_mul(100)
            .checked_div(self.hot_bytes)
    }
}

/// The latest report of each node.
#[derive(Debug, Default)]
pub struct Warmth {
    by_volume: BTreeMap<String, BTreeMap<NodeId, CachedVolume>>,
    by_node: BTreeMap<NodeId, Vec<String>>,
}

impl Warmth {
    pub fn replace(&mut self, node: NodeId, mut volumes: Vec<CachedVolume>) {
        self.remove(node);
        volumes.truncate(REPORT_VOLUMES_MAX);
        self.by_node
            .insert(node, volumes.iter().map(|it| it.name.clone()).collect());
        for volume in volumes {
            self.by_volume
                .entry(volume.name.clone())
                .or_default()
                .insert(node, volume);
        }
    }

    pub fn remove(&mut self, node: NodeId) {
        for name in self.by_node.remove(&node).unwrap_or_default() {
            if let Some(nodes) = self.by_volume.get_mut(&name) {
                nodes.remove(&node);
                if nodes.is_empty() {
                    self.by_volume.remove(&name);
                }
            }
        }
    }

    pub(super) fn has_report(&self, node: NodeId) -> bool {
        self.by_node.contains_key(&node)
    }

    /// Totals over the VM's disks and suspended memory, for each node that reports any of them.
    pub(super) fn of(&self, state: &State, vm: &Vm) -> BTreeMap<NodeId, Cached> {
        let memory = vm
            .memory
            .as_ref()
            .map(|_| self.reports([state.export(&vm.spec.name.of_memory()).as_str()]));
        let mut totals = BTreeMap::<NodeId, Cached>::new();
        let (mut data_bytes, mut hot_bytes) = (0_u64, 0_u64);
        for reports in vm
            .resolved_disks()
            .map(|it| self.of_disk(&state.as_export(&it)))
            .chain(memory)
        {
            let size = reports.values().map(|it| it.data_bytes).max();
            data_bytes = data_bytes.saturating_add(size.unwrap_or(0));
            let hot = reports.values().map(|it| it.hot_bytes).max();
            hot_bytes = hot_bytes.saturating_add(hot.unwrap_or(0));
            for (node, report) in reports {
                let total = totals.entry(node).or_default();
                total.bytes = total.bytes.saturating_add(report.cached_bytes);
                total.hot_cached_bytes = total
                    .hot_cached_bytes
                    .saturating_add(report.hot_cached_bytes);
                total.weighted_bytes = total.weighted_bytes.saturating_add(report.weighted_bytes);
            }
        }
        for total in totals.values_mut() {
            total.hot_bytes = hot_bytes.max(total.hot_cached_bytes);
            total.percent = total.bytes.saturating_mul(100) / data_bytes.max(total.bytes).max(1);
        }
        totals
    }

    /// A node that has never opened a fork is judged by the image that the fork started from.
    fn of_disk(&self, disk: &DiskSpec) -> BTreeMap<NodeId, &CachedVolume> {
        let parent = disk.parent().map(|(export, _)| export);
        self.reports(
            [parent, disk.from.as_deref(), Some(disk.name.as_str())]
                .into_iter()
                .flatten(),
        )
    }

    /// For each node, its report on the last of these names that it knows.
    fn reports<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> BTreeMap<NodeId, &CachedVolume> {
        let mut reports = BTreeMap::new();
        for nodes in names.into_iter().filter_map(|it| self.by_volume.get(it)) {
            reports.extend(nodes.iter().map(|(node, report)| (*node, report)));
        }
        reports
    }
}
