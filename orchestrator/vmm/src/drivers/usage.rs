//! Reads what an instance has used and printed.

use std::path::PathBuf;
use std::time::Duration;

use blixard_api::model::{Generation, Name};
use serde_json::json;

use super::Drivers;
use crate::{process, qemu, qmp};

/// Counted from the start of the instance.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub cpu: Duration,
    /// The resident memory of its processes.
    pub memory_bytes: u64,
    /// Only QEMU counts reads.
    pub read_bytes: Option<u64>,
    pub written_bytes: u64,
}

impl Usage {
    pub(crate) fn of_processes(processes: &[rustix::process::Pid]) -> Self {
        let resident = |pid: &rustix::process::Pid| {
            let status =
                std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).ok()?;
            let kib = status.split_once("\nVmRSS:")?.1.split_whitespace().next()?;
            Some(kib.parse::<u64>().ok()? << 10)
        };
        Self {
            cpu: processes.iter().copied().filter_map(process::busy).sum(),
            memory_bytes: processes.iter().filter_map(resident).sum(),
            ..Self::default()
        }
    }
}

impl Drivers {
    /// `None` if the instance does not run.
    pub async fn usage(&self, name: &Name, generation: Generation) -> Option<Usage> {
        if self.runner.has(name, generation) {
            return self.runner.usage(name, generation).await;
        }
        let directory = self.qemu.folder(name, generation);
        let pid = process::of(&directory).ok()??;
        let disks = qmp::tell(&directory, "query-blockstats", json!({}))
            .await
            .ok()?;
        let total = |field: &str| {
            disks
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|it| it["stats"][field].as_u64())
                .sum()
        };
        Some(Usage {
            read_bytes: Some(total("rd_bytes")),
            written_bytes: total("wr_bytes"),
            ..Usage::of_processes(&[pid])
        })
    }

    /// The VM's console log, and the offset at which this instance began to write. This blocks.
    pub fn console_start(&self, name: &Name, generation: Generation) -> Option<(PathBuf, u64)> {
        let start = |layout: &qemu::Qemu| {
            std::fs::read_to_string(layout.folder(name, generation).join(qemu::LOG_START)).ok()
        };
        let offset = start(&self.qemu).or_else(|| start(&self.runner.layout))?;
        Some((self.qemu.log(name), offset.parse().ok()?))
    }
}
