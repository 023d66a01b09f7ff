//! Reports the volumes that a guest could not mount at boot, and keeps trying to mount them.

use std::time::Duration;

use super::workload::Watcher;
use orchestrator_state::LiveChange;

const RETRY_INTERVAL: Duration = Duration::from_secs(15);

impl Watcher {
    /// Never returns.
    pub(super) async fn check_mounts(&self) {
        loop {
            self.link.connected().await;
            let disconnected = self.link.disconnected();
            let check = async {
                while !self.try_to_mount().await {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = disconnected => {}
                () = check => {}
            }
        }
    }

    /// Returns whether all volumes are mounted, and the cluster knows it.
    async fn try_to_mount(&self) -> bool {
        let known = self.cluster.known().look(|state| {
            state.vms.get(&self.name).map(|it| {
                (
                    it.guest.settings.mounts.is_empty(),
                    it.guest.mount_error.clone(),
                )
            })
        });
        let (error, recorded) = match known {
            None => return true,
            Some((true, recorded)) => (None, recorded),
            Some((false, recorded)) => match self.link.mount_pending().await {
                Ok(error) => (error, recorded),
                Err(_disconnected) => return false,
            },
        };
        let (is_mounted, is_known) = (error.is_none(), error == recorded);
        let change = LiveChange::MountError {
            vm: self.name.clone(),
            generation: self.generation,
            error,
        };
        (is_known || self.cluster.submit(None, change).await.is_ok()) && is_mounted
    }
}
