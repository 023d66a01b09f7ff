//! Maps a memory image into QEMU, and reads the pages that its guest has written.

#![expect(
    clippy::disallowed_types,
    reason = "a capture ends on the thread that writes it"
)]

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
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
use crate::hypervisor::{HypervisorError, VmInstance};
use crate::memory::image::{INDEX_AT, SNAPSHOT_PREFIX};
use crate::memory::{Capture, PAGE_BYTES, Paging, offset_of, pager};

/// QEMU's name for the RAM of `-m`. A mapped image keeps it, so that the VM can migrate to an instance without one.
pub(super) const RAM_BLOCK: &str = "pc.ram";
/// In the instance's directory, until QEMU has opened it.
pub(super) const RAM_FILE: &str = "memory";
const FIRMWARE_END: u64 = 1 << 32;
const BUFFER_BYTES: usize = 64 << 10;

/// The VMs whose memory is being read.
static CAPTURES: Mutex<Vec<Weak<PathBuf>>> = Mutex::new(Vec::new());

impl Qemu {
    /// Provides [`RAM_FILE`], and a marker that has the name of the image's snapshot.
    pub(super) async fn map_image(&self, image: &pager::Image, directory: &Path) -> io::Result<()> {
        let (marker, file) = (
            directory.join(image.header.snapshot()),
            directory.join(RAM_FILE),
        );
        fs::write(&marker, "")?;
        if pager::is_available() {
            fs::create_dir_all(self.pagers())?;
            match image.attach(&self.pagers(), &marker).await {
                Ok(served) => return std::os::unix::fs::symlink(served, file),
                Err(error) => {
                    tracing::warn!(%error, "downloading the VM's whole memory before it resumes");
                }
            }
        }
        let image = image.clone();
        tokio::task::spawn_blocking(move || image.download(&file)).await?
    }

    pub(super) fn find_paging(&self, vm: &VmInstance) -> io::Result<Paging> {
        let directory = self.folder_of(vm);
        let snapshot = mapped_snapshot(&directory)?;
        let has_pager = snapshot
            .as_ref()
            .is_some_and(|it| self.pagers().join(it).exists());
        if has_pager || pager::is_available() && open_of_process(&directory, "mem").is_ok() {
            return Ok(snapshot.map_or(Paging::Anonymous, Paging::Mapped));
        }
        Ok(Paging::Stream(
            "saving by pages needs root, CAP_SYS_PTRACE and /dev/fuse",
        ))
    }

    pub(super) async fn capture_pages(&self, vm: &VmInstance) -> Result<Capture, HypervisorError> {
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
        let (memory, pagemap) = (
            open_of_process(&directory, "mem")?,
            open_of_process(&directory, "pagemap")?,
        );
        let mut firmware = vec![0; firmware_bytes.try_into().map_err(io::Error::other)?];
        memory.read_exact_at(
            &mut firmware,
            host_address(&directory, FIRMWARE_END - firmware_bytes).await?,
        )?;
        let state = Box::pin(device_state::save(&directory, &firmware)).await?;
        let base = host_address(&directory, 0).await?;
        let dirty = tokio::task::spawn_blocking(move || dirty_pages(&pagemap, base, ram_bytes));
        Ok(Capture {
            ram_bytes,
            state,
            dirty: dirty.await.map_err(io::Error::from)??,
            working_set: mapped_snapshot(&directory)?
                .map(|it| pager::working_set(&self.pagers(), &it))
                .unwrap_or_default(),
            read: Box::new(move |pages| {
                let (_held, mut data) = (&key, vec![0; pages.len() * PAGE_BYTES as usize]);
                memory
                    .read_exact_at(&mut data, base + offset_of(pages.start))
                    .map(|()| data)
            }),
        })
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

    fn pagers(&self) -> PathBuf {
        self.machines.with_file_name("pagers")
    }
}

/// Lets the pager exit, which ends any wait of a killed QEMU for a page.
pub(super) fn unmap(directory: &Path) {
    if let Ok(Some(marker)) = mapped_snapshot(directory) {
        fs::remove_file(directory.join(marker)).ok();
    }
}

/// QEMU asks for huge pages, and the kernel would then read 4 MiB of a mapped file at each fault.
pub(super) fn run_without_huge_pages(command: &mut Command) -> io::Result<Output> {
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
    let run = || {
        seccompiler::apply_filter(&filter().map_err(io::Error::other)?)
            .map_err(io::Error::other)?;
        command.output()
    };
    // A filter stays with its thread.
    std::thread::scope(|scope| scope.spawn(run).join().expect("the thread does not panic"))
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

fn mapped_snapshot(directory: &Path) -> io::Result<Option<String>> {
    let entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    Ok(entries
        .iter()
        .flat_map(|it| it.file_name().into_string())
        .find(|it| it.starts_with(SNAPSHOT_PREFIX)))
}

fn open_of_process(directory: &Path, file: &str) -> io::Result<File> {
    let pid = process::of(directory)?.ok_or_else(|| io::Error::other("QEMU has exited"))?;
    File::open(format!("/proc/{}/{file}", pid.as_raw_nonzero()))
}

/// A page of a private mapping was written if it is present or swapped (bits 63 and 62), and not a file's (bit 61).
fn dirty_pages(pagemap: &File, base: u64, bytes: u64) -> io::Result<Vec<Range<u32>>> {
    let count = u32::try_from(bytes / offset_of(1)).map_err(io::Error::other)?;
    let (mut runs, mut entries) = (Vec::<Range<u32>>::new(), vec![[0; 8]; BUFFER_BYTES / 8]);
    for first in (0..count).step_by(entries.len()) {
        entries.truncate((count - first) as usize);
        pagemap.read_exact_at(
            entries.as_flattened_mut(),
            (base / offset_of(1) + u64::from(first)) * 8,
        )?;
        for (page, _) in (first..)
            .zip(&entries)
            .filter(|it| matches!(u64::from_le_bytes(*it.1) >> 61, 0b100 | 0b010))
        {
            match runs.last_mut().filter(|it| it.end == page) {
                Some(run) => run.end += 1,
                None => runs.push(page..page + 1),
            }
        }
    }
    Ok(runs)
}

async fn monitor(directory: &Path, command: &str) -> Result<String, HypervisorError> {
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
async fn host_address(directory: &Path, guest: u64) -> Result<u64, HypervisorError> {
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
