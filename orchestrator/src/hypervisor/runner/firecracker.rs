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

/// The VM must be paused.
pub(super) async fn snapshot(vm: &Supervised) -> io::Result<()> {
    vm.api(
        "PUT",
        "/snapshot/create",
        json!({"snapshot_path": "state", "mem_file_path": "memory"}),
    )
    .await
    .map(drop)
}

/// Maps `memory` privately, and leaves the VM paused.
pub(super) async fn restore(vm: &Supervised) -> io::Result<()> {
    let request = json!({
        "snapshot_path": "state",
        "mem_backend": {"backend_type": "File", "backend_path": "memory"},
        "network_overrides": [{"iface_id": "eth0", "host_dev_name": vm.launch.tap_name()}],
    });
    vm.api("PUT", "/snapshot/load", request).await.map(drop)
}
