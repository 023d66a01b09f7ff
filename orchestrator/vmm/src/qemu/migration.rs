//! Transfers VM memory for live migration, suspend and resume.

use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use rustix::io::ioctl_fionbio;
use rustix::net::{Shutdown, shutdown};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::time::Instant;

use super::{LOOK_EVERY, Qemu, failed, qmp};
use crate::Result;
use crate::{Hypervisor as _, HypervisorError, VmInstance};

const BYTES_PER_S_MAX: u64 = 1 << 32;
/// Long enough to transfer a large VM's memory.
const SEND_WAIT_MAX: Duration = Duration::from_secs(3600);
const FINISH_WAIT_MAX: Duration = Duration::from_secs(60);

impl Qemu {
    /// Returns at `pre-switchover`, when the guest is paused and little memory remains to send.
    pub(super) async fn send_over<L>(
        &self,
        machine: &VmInstance,
        mut line: L,
        downtime_max: Duration,
    ) -> Result
    where
        L: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let path = self.folder_of(machine);
        self.end_older(&path).await?;
        // `auto-converge` throttles a guest that dirties memory too fast to meet the downtime limit.
        let on = ["pause-before-switchover", "auto-converge"];
        let on = on.map(|it| json!({"capability": it, "state": true}));
        let capabilities = json!({"capabilities": on});
        qmp::tell(&path, "migrate-set-capabilities", capabilities).await?;
        let downtime_ms = u64::try_from(downtime_max.as_millis()).unwrap_or(u64::MAX);
        let limits = json!({"downtime-limit": downtime_ms, "max-bandwidth": BYTES_PER_S_MAX});
        qmp::tell(&path, "migrate-set-parameters", limits).await?;
        let (mut memory, theirs) = UnixStream::pair().map_err(failed(&path))?;
        let uri = json!({"uri": "fd:memory"});
        let given = Some(("memory", theirs.as_fd()));
        qmp::tell_with(&path, given, "migrate", uri).await?;
        drop(theirs);
        // QEMU resumes a running guest if the socket's peer closes. If this process died after the handover, the VM
        // would run twice. Give QEMU a copy of our end so that it waits instead.
        let status = qmp::tell(&path, "query-status", json!({})).await?;
        if status["status"] == "running" {
            let held = Some(("held", memory.as_fd()));
            qmp::tell_with(&path, held, "query-status", json!({})).await?;
            // QEMU cleared O_NONBLOCK, which all copies of the descriptor share. Restore it, or our thread would block.
            ioctl_fionbio(&memory, true).map_err(|error| failed(&path)(error.into()))?;
        }
        let relay = tokio::spawn(async move {
            tokio::io::copy_bidirectional(&mut memory, &mut line)
                .await
                .ok();
            memory
        });
        let paused = || self.wait_for(machine, "pre-switchover", SEND_WAIT_MAX);
        tokio::select! {
            paused = paused() => paused,
            ended = relay => {
                // The relay ended before the handover. Shut the socket down so that QEMU resumes the guest.
                if let Ok(memory) = ended {
                    shutdown(&memory, Shutdown::Both).ok();
                }
                paused().await
            }
        }
    }

    /// Cancels a migration left waiting by a crashed daemon.
    async fn end_older(&self, folder: &Path) -> Result {
        qmp::tell(folder, "migrate_cancel", json!({})).await?;
        let began = Instant::now();
        while began.elapsed() < FINISH_WAIT_MAX {
            let said = qmp::tell(folder, "query-migrate", json!({})).await?;
            if !matches!(said["status"].as_str(), Some("active" | "cancelling")) {
                return Ok(());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        let text = "an earlier memory transfer has not finished";
        Err(HypervisorError(text.to_owned()))
    }

    pub(super) async fn finish(&self, machine: &VmInstance) -> Result {
        let state = json!({"state": "pre-switchover"});
        qmp::tell(&self.folder_of(machine), "migrate-continue", state).await?;
        self.wait_for(machine, "completed", FINISH_WAIT_MAX).await
    }

    pub(super) async fn take_memory(
        &self,
        machine: &VmInstance,
        mut memory: impl AsyncRead + Unpin + Send,
    ) -> Result {
        let folder = self.folder_of(machine);
        let line = self
            .connect_migration(&machine.name, machine.generation)
            .await;
        let mut line = line.map_err(failed(&folder))?;
        // QEMU reads only as much as it needs. Its status below shows whether the load succeeded.
        tokio::io::copy(&mut memory, &mut line).await.ok();
        drop(line);
        let began = Instant::now();
        while began.elapsed() < FINISH_WAIT_MAX {
            let said = qmp::tell(&folder, "query-status", json!({})).await?;
            match said["status"].as_str() {
                Some("paused") => return Ok(()),
                // The device state of a mapped image loads within milliseconds.
                Some("inmigrate") => tokio::time::sleep(LOOK_EVERY.min(began.elapsed() / 4)).await,
                status => {
                    return Err(HypervisorError(format!(
                        "cannot load the memory: {status:?}"
                    )));
                }
            }
        }
        Err(HypervisorError("memory transfer incomplete".to_owned()))
    }

    async fn wait_for(&self, machine: &VmInstance, wanted: &str, wait_max: Duration) -> Result {
        let folder = self.folder_of(machine);
        let began = Instant::now();
        loop {
            let said = qmp::tell(&folder, "query-migrate", json!({})).await?;
            let status = said["status"].as_str().unwrap_or_default();
            if status == wanted {
                return Ok(());
            }
            if matches!(status, "failed" | "cancelled") || began.elapsed() > wait_max {
                let why = said["error-desc"].as_str().unwrap_or(status);
                return Err(HypervisorError(format!("memory transfer failed: {why}")));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::Status;
    use crate::qemu::{Accelerator, process, version};
    use blixard_api::model::Generation;

    const PROGRAM: &str = "qemu-system-x86_64";

    /// A kernel image with an infinite loop after the boot sector.
    fn kernel() -> Vec<u8> {
        let mut bytes = vec![0; 64 << 10];
        bytes[0x200..0x202].copy_from_slice(&[0xeb, 0xfe]);
        bytes
    }

    #[test_attributes::tier(standard)]
    #[test_attributes::requires("qemu-system-x86_64")]
    #[tokio::test]
    async fn a_machine_that_was_handed_over_stands_still_though_nobody_takes_its_memory_any_more() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |name| folder.path().join(name);
        let qemu = Qemu {
            program: PROGRAM.to_owned(),
            version: version(PROGRAM),
            accelerator: Accelerator::Tcg,
            machines: at("machines"),
            logs: at("logs"),
            disks: at("disks"),
        };
        for folder in [&qemu.machines, &qemu.logs, &qemu.disks] {
            std::fs::create_dir(folder).expect("a folder");
        }
        std::fs::write(at("kernel"), kernel()).expect("written");
        let spec = json!({"name": "web", "memory_mb": 64, "kernel": at("kernel")});
        let spec = serde_json::from_value(spec).expect("a machine");
        qemu.start(&spec, Generation(1)).await.expect("started");
        let machine = qemu.list().await.expect("listed").remove(0);
        assert_eq!(machine.status, Status::Runs);

        let (theirs, mut ours) = tokio::io::duplex(1 << 20);
        let reads = async {
            let mut memory = vec![0; 1 << 20];
            while ours.read(&mut memory).await.is_ok_and(|read| read > 0) {}
        };
        let sent = qemu.send(&machine, theirs, Duration::from_secs(1));
        tokio::select! {
            sent = sent => sent.expect("all but a little"),
            () = reads => panic!("it breaks off"),
        }
        drop(ours);
        // The result is irrelevant: no target received the end of the stream.
        let finished = qemu.finish_sending(&machine);
        drop(tokio::time::timeout(Duration::from_secs(1), finished).await);
        let status = qemu.list().await.expect("listed").remove(0).status;
        // QEMU may be blocked and unresponsive.
        assert!(
            matches!(status, Status::Silent | Status::Paused),
            "{status:?}"
        );
        let pid = process::of(&qemu.folder_of(&machine)).expect("known");
        process::kill(pid.expect("it is there"));
    }
}
