//! Firecracker's API.

use std::io;

use serde_json::json;

use super::Supervised;

pub(super) const SNAPSHOT_FILES: &[&str] = &["state", "memory"];

pub(super) async fn set_state(vm: &Supervised, state: &str) -> io::Result<()> {
    vm.api("PATCH", "/vm", json!({"state": state}))
        .await
        .map(drop)
}

/// The VM must be paused. A `Diff` has only the pages that were written since the last snapshot or restore.
pub(super) async fn snapshot(vm: &Supervised, kind: &str) -> io::Result<()> {
    vm.api(
        "PUT",
        "/snapshot/create",
        json!({"snapshot_type": kind, "snapshot_path": "state", "mem_file_path": "memory"}),
    )
    .await
    .map(drop)
}

/// Maps `memory` privately, and leaves the VM paused.
pub(super) async fn restore(vm: &Supervised) -> io::Result<()> {
    let request = json!({
        "snapshot_path": "state",
        // Keeps a `Diff` small. A function instance is never saved.
        "track_dirty_pages": !vm.launch.is_transient,
        "mem_backend": {"backend_type": "File", "backend_path": "memory"},
        "network_overrides": [{"iface_id": "eth0", "host_dev_name": vm.launch.tap_name()}],
    });
    vm.api("PUT", "/snapshot/load", request).await.map(drop)
}
