//! Finds a guest's RAM in QEMU, and keeps it unchanged while it is captured.

#![expect(
    clippy::disallowed_types,
    reason = "a capture ends on the thread that writes it"
)]

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use blixard_api::client::Stream;
use blixard_api::model::Name;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::{LOOK_EVERY, Qemu, device_state, process, qmp};
use crate::Result;
use crate::memory::Capture;
use crate::memory::image::INDEX_AT;
use crate::pages;
use crate::pages::Region;
use crate::{HypervisorError, VmInstance};

/// QEMU's name for the RAM of `-m`. A mapped image keeps it, so that the VM can migrate to an instance without one.
pub(super) const RAM_BLOCK: &str = "pc.ram";
const FIRMWARE_END: u64 = 1 << 32;
const BUFFER_BYTES: usize = 64 << 10;

/// The VMs whose memory is being read.
static CAPTURES: Mutex<Vec<Weak<PathBuf>>> = Mutex::new(Vec::new());

impl Qemu {
    pub(super) async fn capture_pages(&self, vm: &VmInstance) -> Result<Capture> {
        let (directory, key) = (
            self.folder_of(vm),
            Arc::new(self.machines.join(vm.name.as_str())),
        );
        // The last write of a cancelled save must not land after those of this one.
        wait_for_capture(&key).await;
        captures().push(Arc::downgrade(&key));
        // QEMU drains the agent's socket meanwhile.
        tokio::time::sleep(LOOK_EVERY).await;
        let blocks = monitor(&directory, "info ramblock").await?;
        let (ram_bytes, firmware_bytes) = (
            block_bytes(&blocks, RAM_BLOCK)?,
            block_bytes(&blocks, device_state::FIRMWARE_BLOCK)?.min(INDEX_AT),
        );
        let pid = process::of(&directory)?.ok_or_else(|| io::Error::other("QEMU has exited"))?;
        let memory = pages::open(pid, "mem")?;
        let mut firmware = vec![0; firmware_bytes.try_into().map_err(io::Error::other)?];
        memory.read_exact_at(
            &mut firmware,
            host_address(&directory, FIRMWARE_END - firmware_bytes).await?,
        )?;
        let state = device_state::save(&directory, &firmware).await?;
        let base = host_address(&directory, 0).await?;
        let regions = vec![Region {
            address: base,
            offset: 0,
            bytes: ram_bytes,
        }];
        let mut capture = self
            .capture_process(&directory, pid, regions, state)
            .await?;
        let read = capture.read;
        capture.read = Box::new(move |pages| {
            let _held = &key;
            read(pages)
        });
        Ok(capture)
    }

    /// Delays the input of the agent's port during a capture. QEMU would write it to the RAM of the paused guest.
    pub(super) fn gate_agent(&self, name: &Name, port: UnixStream) -> Stream {
        let (key, (output, mut input), (theirs, mut ours)) = (
            self.machines.join(name.as_str()),
            port.into_split(),
            tokio::io::duplex(BUFFER_BYTES),
        );
        tokio::spawn(async move {
            let mut buffer = vec![0; BUFFER_BYTES];
            while let len @ 1.. = ours.read(&mut buffer).await? {
                wait_for_capture(&key).await;
                input.write_all(&buffer[..len]).await?;
            }
            io::Result::Ok(())
        });
        Box::new(tokio::io::join(output, theirs))
    }
}

/// Applies to this thread and its children. QEMU asks for huge pages, and the kernel would then read 4 MiB of a mapped file at
/// each fault.
pub(super) fn refuse_huge_pages() -> io::Result<()> {
    let filter = || -> Result<BpfProgram, seccompiler::BackendError> {
        let is_huge = SeccompCondition::new(
            2,
            SeccompCmpArgLen::Dword,
            SeccompCmpOp::Eq,
            libc::MADV_HUGEPAGE.cast_unsigned().into(),
        )?;
        let rules = [(libc::SYS_madvise, vec![SeccompRule::new(vec![is_huge])?])];
        SeccompFilter::new(
            rules.into(),
            SeccompAction::Allow,
            SeccompAction::Errno(libc::EINVAL.cast_unsigned()),
            std::env::consts::ARCH.try_into()?,
        )?
        .try_into()
    };
    seccompiler::apply_filter(&filter().map_err(io::Error::other)?).map_err(io::Error::other)
}

fn captures() -> MutexGuard<'static, Vec<Weak<PathBuf>>> {
    let mut all = CAPTURES.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|it| it.strong_count() > 0);
    all
}

async fn wait_for_capture(key: &Path) {
    while captures()
        .iter()
        .filter_map(Weak::upgrade)
        .any(|it| *it == key)
    {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn monitor(directory: &Path, command: &str) -> Result<String> {
    Ok(qmp::tell(
        directory,
        "human-monitor-command",
        json!({"command-line": command}),
    )
    .await?
    .as_str()
    .unwrap_or_default()
    .to_owned())
}

/// QEMU prints `Host virtual address for 0x0 (pc.ram) is 0x7f…`.
async fn host_address(directory: &Path, guest: u64) -> Result<u64> {
    let text = monitor(directory, &format!("gpa2hva {guest:#x}")).await?;
    second_number(&text)
        .ok_or_else(|| HypervisorError(format!("cannot find the guest's memory: {}", text.trim())))
}

/// Each line has a name, a page size, an offset and the used size.
fn block_bytes(blocks: &str, name: &str) -> io::Result<u64> {
    let line = blocks
        .lines()
        .find(|it| it.split_whitespace().next() == Some(name));
    line.and_then(second_number)
        .ok_or_else(|| io::Error::other(format!("QEMU has no memory block `{name}`")))
}

fn second_number(line: &str) -> Option<u64> {
    line.split_whitespace()
        .filter_map(|it| u64::from_str_radix(it.strip_prefix("0x")?, 16).ok())
        .nth(1)
}
