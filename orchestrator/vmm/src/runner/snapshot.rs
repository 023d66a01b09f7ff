//! Saves and loads a paused VM. A stream has each of the hypervisor's files, after its length as a big-endian `u64`.
//! The state of a memory image is such a stream without the file `memory`.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;

use blixard_api::platform::Vmm;
use rustix::fs::{Mode, OFlags};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::task::block_in_place;

use super::{Marker, Supervised, cloud_hypervisor, firecracker};
use crate::memory::image::INDEX_AT;
use crate::memory::{Capture, offset_of, read_pages};
use crate::pages;
use crate::pages::RAM_FILE;
use crate::process;
use crate::qemu::Qemu;

const CHUNK_BYTES: usize = 1 << 20;

pub(super) async fn save(vm: &Supervised, mut output: impl AsyncWrite + Unpin) -> io::Result<()> {
    remove_files(vm);
    match vm.launch.vmm {
        Vmm::Firecracker => firecracker::snapshot(vm, "Full").await?,
        _ => cloud_hypervisor::snapshot(vm).await?,
    }
    let files: io::Result<Vec<File>> = names(vm).iter().map(|it| open(vm, it)).collect();
    remove_files(vm);
    let mut chunk = vec![0; CHUNK_BYTES];
    for mut file in files? {
        output.write_u64(file.metadata()?.len()).await?;
        while let len @ 1.. = block_in_place(|| file.read(&mut chunk))? {
            output.write_all(&chunk[..len]).await?;
        }
    }
    output.shutdown().await
}

/// Saves a Firecracker VM by pages.
///
/// Firecracker's own diff is not used: it starts over at each snapshot, even if the pages never reach the volume, and a
/// filesystem need not keep its holes apart from zeros.
pub(super) async fn capture(vm: &Supervised, node: &Qemu) -> io::Result<Capture> {
    let is_mapped = pages::mapped_snapshot(&vm.directory)?.is_some();
    remove_files(vm);
    firecracker::snapshot(vm, if is_mapped { "Diff" } else { "Full" }).await?;
    let files = (open(vm, "state"), open(vm, "memory"));
    remove_files(vm);
    let (mut state, memory) = (Vec::new(), files.1?);
    files.0?.take(INDEX_AT).read_to_end(&mut state)?;
    let state = [&(state.len() as u64).to_be_bytes()[..], &state].concat();
    if is_mapped {
        let image = vm.directory.join(RAM_FILE).metadata()?;
        let mut processes = process::of_user(vm.launch.user)?.into_iter();
        let found = processes.find_map(|pid| Some((pid, pages::regions_of(pid, &image)?)));
        let (pid, regions) = found
            .ok_or_else(|| io::Error::other("cannot find the guest's memory in Firecracker"))?;
        return node
            .capture_process(&vm.directory, pid, regions, state)
            .await;
    }
    let ram_bytes = vm.launch.size.memory_mb << 20;
    let all = 0..u32::try_from(ram_bytes / offset_of(1)).map_err(io::Error::other)?;
    Ok(Capture {
        ram_bytes,
        state,
        dirty: vec![all],
        working_set: Vec::new(),
        read: read_pages(memory),
    })
}

/// Leaves the VM paused.
pub(super) async fn load(vm: &Supervised, mut input: impl AsyncRead + Unpin) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    for name in names(vm)
        .iter()
        .filter(|it| !vm.launch.links.contains_key(**it))
    {
        let (mut file, len) = (
            File::create_new(vm.work().join(name))?,
            input.read_u64().await?,
        );
        std::os::unix::fs::fchown(&file, Some(vm.launch.user), None)?;
        let mut content = (&mut input).take(len);
        while let len @ 1.. = content.read(&mut chunk).await? {
            block_in_place(|| file.write_all(&chunk[..len]))?;
        }
        if content.limit() > 0 {
            return Err(io::Error::other("the saved memory is incomplete"));
        }
    }
    match vm.launch.vmm {
        Vmm::Firecracker => firecracker::restore(vm).await?,
        _ => cloud_hypervisor::restore(vm).await?,
    }
    remove_files(vm);
    vm.set(Marker::Paused)?;
    vm.clear(Marker::Incoming);
    Ok(())
}

/// Opens a file that the hypervisor wrote. A compromised one could leave a link or a FIFO instead.
pub(super) fn open(vm: &Supervised, name: &str) -> io::Result<File> {
    let file = File::from(rustix::fs::open(
        vm.work().join(name),
        OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    let metadata = file.metadata()?;
    (metadata.is_file() && metadata.uid() == vm.launch.user)
        .then_some(file)
        .ok_or_else(|| io::Error::other(format!("the hypervisor did not write `{name}`")))
}

fn names(vm: &Supervised) -> &'static [&'static str] {
    if vm.launch.vmm == Vmm::Firecracker {
        firecracker::SNAPSHOT_FILES
    } else {
        cloud_hypervisor::SNAPSHOT_FILES
    }
}

fn remove_files(vm: &Supervised) {
    names(vm)
        .iter()
        .for_each(|it| drop(fs::remove_file(vm.work().join(it))));
}
