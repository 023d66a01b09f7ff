//! Appends the output of a VM's workload to its console log.

use std::fs::File;
use std::io::{self, Write as _};
use std::time::Duration;

use blixard_guest::protocol::{AGENT, Message, OUTPUT};
use orchestrator_vmm::drivers::Drivers;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::as_root;
use super::workload::Watcher;

/// Half of what the VM's journal collects. A workload that prints more waits.
const BYTES_PER_SECOND: u32 = 512 << 10;
/// The output goes to the serial port meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl Watcher {
    /// Returns at once for a sandbox, which has no workload.
    pub(super) async fn store_output(&self, drivers: &Drivers) {
        let is_sandbox = self.cluster.known().look(|state| {
            state
                .vms
                .get(&self.name)
                .is_some_and(|it| it.guest.role.is_some())
        });
        if is_sandbox {
            return;
        }
        loop {
            self.link.connected().await;
            let disconnected = self.link.disconnected();
            match self.copy_output(drivers).await {
                // There is no workload, or the agent is too old to send its output.
                Ok(false) => disconnected.await,
                Ok(true) | Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Returns whether there was any output.
    async fn copy_output(&self, drivers: &Drivers) -> io::Result<bool> {
        let (mut session, mut has_output) =
            (self.link.open_probe(as_root([AGENT, OUTPUT])).await?, false);
        loop {
            let data = match session.receiver.next().await? {
                Message::Data(data) => data,
                Message::Exit(_) => return Ok(has_output),
                _ => continue,
            };
            let len = u32::try_from(data.len()).expect("a frame is short");
            let (drivers, name, generation) = (drivers.clone(), self.name.clone(), self.generation);
            let append = move || {
                let (log, _) = drivers
                    .console_start(&name, generation)
                    .ok_or(io::ErrorKind::NotFound)?;
                File::options().append(true).open(log)?.write_all(&data)
            };
            spawn_blocking(append).await??;
            has_output = true;
            session
                .sender
                .send(Message::Data(len.to_be_bytes().to_vec()))
                .await?;
            sleep(Duration::from_secs(1) * len / BYTES_PER_SECOND).await;
        }
    }
}
