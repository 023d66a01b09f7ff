//! Pauses and resumes QEMU processes for the guard, over a monitor socket that only the guard uses.

use std::path::Path;

use super::{RUNS_ON, qmp};
use crate::Result;

/// This file in a VM's directory says that the guard paused a running guest, and may resume it.
pub(crate) const PAUSED_BY_GUARD: &str = "paused-by-guard";

/// Returns whether the guest was running.
pub(crate) async fn pause(directory: &Path) -> Result<bool> {
    if directory.join(RUNS_ON).exists() {
        return Ok(false);
    }
    let status = qmp::as_guard(directory, "query-status").await?;
    let is_running = status["status"] == "running";
    if is_running {
        // Before `stop`, whose response waits for outstanding disk requests. Without the file the daemon resumes
        // the guest.
        drop(std::fs::write(directory.join(PAUSED_BY_GUARD), ""));
    }
    // An incoming migration would otherwise start the guest when it completes.
    if is_running || status["status"] == "inmigrate" {
        qmp::as_guard(directory, "stop").await?;
    }
    Ok(is_running)
}

/// Resumes a guest that only [`pause`] has paused. Returns whether it did.
pub(crate) async fn resume(directory: &Path) -> Result<bool> {
    let marker = directory.join(PAUSED_BY_GUARD);
    if !marker.exists() {
        return Ok(false);
    }
    // A guest whose memory is being sent, or has been sent, must not run on. In the second case its status is
    // `postmigrate`.
    let migration = qmp::as_guard(directory, "query-migrate").await?;
    let is_idle = matches!(
        migration["status"].as_str(),
        None | Some("completed" | "failed" | "cancelled")
    );
    let status = qmp::as_guard(directory, "query-status").await?;
    let may_resume = is_idle && status["status"] == "paused" && marker.exists();
    if may_resume {
        qmp::as_guard(directory, "cont").await?;
        take_over(directory);
    }
    Ok(may_resume)
}

/// From now on the daemon decides when the guest continues.
pub(crate) fn take_over(directory: &Path) {
    drop(std::fs::remove_file(directory.join(PAUSED_BY_GUARD)));
}
