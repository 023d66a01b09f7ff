//! Freezes a guest's filesystems for a snapshot or a fork. Without a freeze, the copy is crash-consistent.

use std::fmt::Display;
use std::time::Duration;

use blixard_guest::protocol::Request;
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::Vm;

use super::{Guests, NO_AGENT, Session};
use crate::storage::Storage;

/// For an agent that is reconnecting, just after a resume or migration.
const RECONNECT_WAIT_MAX: Duration = Duration::from_millis(200);
const THAW_WAIT_MAX: Duration = Duration::from_secs(10);

impl Guests {
    /// Returns `None` unless the VM runs on this node and has an agent.
    pub(crate) async fn freeze(
        &self,
        cluster: &Cluster,
        disks: &impl Storage,
        vm: &Vm,
    ) -> Option<Session> {
        let (name, generation) = (&vm.spec.name, vm.runs_at()?.1);
        let Some(link) = self.link(name, generation, RECONNECT_WAIT_MAX).await else {
            if self.report_missing(name, generation) {
                warn(cluster, vm, NO_AGENT).await;
            }
            return None;
        };
        // This shortens the freeze. Without the store, a freeze would block the guest until it times out.
        for disk in &vm.spec.disks {
            if let Err(error) = disks.drain(&disk.name).await {
                warn(cluster, vm, error).await;
                return None;
            }
        }
        match link.open(Request::Freeze).await {
            Ok(session) => Some(session),
            Err(error) => {
                warn(cluster, vm, error).await;
                None
            }
        }
    }

    pub(crate) async fn thaw(&self, cluster: &Cluster, vm: &Vm, frozen: Option<Session>) {
        if let Some(mut session) = frozen
            && let Ok(Err(error)) = tokio::time::timeout(THAW_WAIT_MAX, session.exit_code()).await
        {
            warn(cluster, vm, error).await;
        }
    }
}

async fn warn(cluster: &Cluster, vm: &Vm, why: impl Display) {
    let what = format!("a snapshot or fork may be only crash-consistent: {why}");
    cluster.warn(&vm.spec.name, what).await;
}
