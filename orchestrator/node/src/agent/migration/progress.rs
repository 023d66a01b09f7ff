//! Reports how much memory a migration has sent, and stops it when it is cancelled.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use blixard_api::client::ReadWrite;
use tokio::io::AsyncWrite;

use crate::agent::Agent;
use orchestrator_state::{GuestReport, Move, VmChange};
use orchestrator_vmm::{Hypervisor, HypervisorError, VmInstance};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

impl<H: Hypervisor, D> Agent<H, D> {
    pub(super) async fn send_memory(
        &self,
        instance: &VmInstance,
        migration: Move,
        stream: impl ReadWrite + 'static,
        downtime_max: Duration,
    ) -> Result<(), HypervisorError> {
        let ((input, output), sent) = (tokio::io::split(stream), Arc::new(AtomicU64::new(0)));
        let stream = tokio::io::join(input, Counted(output, Arc::clone(&sent)));
        let is_wanted = || {
            self.cluster
                .known()
                .look(|state| Some(state.vms.get(&instance.name)?.moving?.to))
                == Some(migration.to)
        };
        let watch = async {
            while is_wanted() {
                tokio::time::sleep(REPORT_INTERVAL).await;
                let report = GuestReport::Migrated {
                    bytes: sent.load(Ordering::Relaxed),
                };
                self.cluster
                    .commit(
                        None,
                        VmChange::Guest {
                            vm: instance.name.clone(),
                            generation: instance.generation,
                            report,
                        },
                    )
                    .await
                    .ok();
            }
        };
        tokio::select! {
            biased;
            outcome = self.hypervisor.send(instance, stream, downtime_max) => outcome,
            () = watch => Err(HypervisorError("the migration was cancelled".to_owned())),
        }
    }
}

struct Counted<W>(W, Arc<AtomicU64>);

impl<W: AsyncWrite + Unpin> AsyncWrite for Counted<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = std::task::ready!(Pin::new(&mut self.0).poll_write(cx, bytes))?;
        self.1.fetch_add(written as u64, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
