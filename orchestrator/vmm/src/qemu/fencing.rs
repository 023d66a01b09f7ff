//! Pauses and resumes QEMU processes for the guard, over a monitor socket that only the guard uses.

use std::path::{Path, PathBuf};

use super::{RUNS_ON, folders, process, qmp};
use crate::DriverError;
use crate::{Fencing, Instance};

/// This file in a VM's directory says that the guard paused a running guest, and may resume it.
pub(crate) const PAUSED_BY_GUARD: &str = "paused-by-guard";

pub struct QemuFencing {
    /// The directory that holds one subdirectory per instance.
    pub vms: PathBuf,
}

impl QemuFencing {
    pub(crate) fn instances_if(&self, mut is_alive: impl FnMut(&Path) -> bool) -> Vec<Instance> {
        let found = folders(&self.vms)
            .unwrap_or_default()
            .into_iter()
            .filter(|it| is_alive(&it.2));
        found
            .map(|(name, generation, _)| Instance { name, generation })
            .collect()
    }
}

/// True if that is unknown.
pub(crate) fn is_alive(directory: &Path) -> bool {
    !matches!(process::of(directory), Ok(None))
}

impl Fencing for QemuFencing {
    fn instances(&self) -> Vec<Instance> {
        self.instances_if(is_alive)
    }

    async fn pause(&self, instance: &Instance) -> Result<bool, DriverError> {
        let directory = directory(&self.vms, instance);
        if directory.join(RUNS_ON).exists() {
            return Ok(false);
        }
        let status = qmp::as_guard(&directory, "query-status").await?;
        let is_running = status["status"] == "running";
        if is_running {
            // Before `stop`, whose response waits for outstanding disk requests. Without the file the daemon resumes
            // the guest.
            drop(std::fs::write(directory.join(PAUSED_BY_GUARD), ""));
        }
        // An incoming migration would otherwise start the guest when it completes.
        if is_running || status["status"] == "inmigrate" {
            qmp::as_guard(&directory, "stop").await?;
        }
        Ok(is_running)
    }

    async fn resume(&self, instance: &Instance) -> Result<bool, DriverError> {
        let directory = directory(&self.vms, instance);
        let marker = directory.join(PAUSED_BY_GUARD);
        if !marker.exists() {
            return Ok(false);
        }
        // A guest whose memory is being sent, or has been sent, must not run on. In the second case its status is
        // `postmigrate`.
        let migration = qmp::as_guard(&directory, "query-migrate").await?;
        let is_idle = matches!(
            migration["status"].as_str(),
            None | Some("completed" | "failed" | "cancelled")
        );
        let status = qmp::as_guard(&directory, "query-status").await?;
        let may_resume = is_idle && status["status"] == "paused" && marker.exists();
        if may_resume {
            qmp::as_guard(&directory, "cont").await?;
            take_over(&directory);
        }
        Ok(may_resume)
    }
}

/// From now on the daemon decides when the guest continues.
pub(crate) fn take_over(directory: &Path) {
    drop(std::fs::remove_file(directory.join(PAUSED_BY_GUARD)));
}

pub fn directory(vms: &Path, instance: &Instance) -> PathBuf {
    vms.join(format!("{}.{}", instance.name, instance.generation))
}
