//! Gives a hypervisor a memory image to map privately, and reads the pages that its guest has written since.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::process::Pid;

use super::qemu::Qemu;
use super::{VmInstance, process};
use crate::memory::image::SNAPSHOT_PREFIX;
use crate::memory::{Capture, PAGE_BYTES, Paging, offset_of, pager};

/// The image, in the instance's directory.
pub(super) const RAM_FILE: &str = "memory";
const PAGEMAP_ENTRIES_PER_READ: usize = 8192;

/// A part of a guest's RAM in the address space of its hypervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Region {
    pub(super) address: u64,
    /// In the image.
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

impl Qemu {
    /// Provides [`RAM_FILE`], and a marker that has the name of the image's snapshot.
    pub(super) async fn map_image(&self, image: &pager::Image, directory: &Path) -> io::Result<()> {
        let marker = directory.join(&image.name);
        fs::write(&marker, "")?;
        image
            .provide(&self.pagers(), &marker, &directory.join(RAM_FILE))
            .await
    }

    pub(super) fn find_paging(&self, vm: &VmInstance) -> io::Result<Paging> {
        let directory = self.folder(&vm.name, vm.generation);
        let snapshot = mapped_snapshot(&directory)?;
        let has_pager = snapshot
            .as_ref()
            .is_some_and(|it| self.pagers().join(it).exists());
        let is_readable =
            || matches!(process::of(&directory), Ok(Some(pid)) if open(pid, "mem").is_ok());
        if has_pager || pager::is_available() && is_readable() {
            return Ok(snapshot.map_or(Paging::Anonymous, Paging::Mapped));
        }
        Ok(Paging::Stream(
            "saving by pages needs root, CAP_SYS_PTRACE and /dev/fuse",
        ))
    }

    /// The regions must cover the image in order.
    pub(super) async fn capture_process(
        &self,
        directory: &Path,
        pid: Pid,
        regions: Vec<Region>,
        state: Vec<u8>,
    ) -> io::Result<Capture> {
        let (memory, pagemap, scanned) =
            (open(pid, "mem")?, open(pid, "pagemap")?, regions.clone());
        let dirty = tokio::task::spawn_blocking(move || {
            scanned
                .iter()
                .map(|it| dirty_pages(&pagemap, *it))
                .collect::<io::Result<Vec<_>>>()
        });
        Ok(Capture {
            ram_bytes: regions.iter().map(|it| it.bytes).sum(),
            state,
            // A run never spans two regions.
            dirty: dirty.await??.concat(),
            working_set: mapped_snapshot(directory)?
                .map(|it| pager::working_set(&self.pagers(), &it))
                .unwrap_or_default(),
            read: Box::new(move |pages| {
                let (at, mut data) = (
                    offset_of(pages.start),
                    vec![0; pages.len() * PAGE_BYTES as usize],
                );
                let region = regions
                    .iter()
                    .rfind(|it| it.offset <= at)
                    .ok_or(io::ErrorKind::InvalidInput)?;
                memory
                    .read_exact_at(&mut data, region.address + at - region.offset)
                    .map(|()| data)
            }),
        })
    }

    fn pagers(&self) -> PathBuf {
        self.machines.with_file_name("pagers")
    }
}

/// Lets the pager exit, which ends any wait of a killed hypervisor for a page.
pub(super) fn unmap(directory: &Path) {
    if let Ok(Some(marker)) = mapped_snapshot(directory) {
        fs::remove_file(directory.join(marker)).ok();
    }
}

pub(super) fn mapped_snapshot(directory: &Path) -> io::Result<Option<String>> {
    let entries = fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    Ok(entries
        .iter()
        .flat_map(|it| it.file_name().into_string())
        .find(|it| it.starts_with(SNAPSHOT_PREFIX)))
}

pub(super) fn open(pid: Pid, file: &str) -> io::Result<File> {
    File::open(format!("/proc/{}/{file}", pid.as_raw_nonzero()))
}

/// Where a process has mapped a file. `None` unless it maps every byte exactly once.
pub(super) fn regions_of(pid: Pid, file: &fs::Metadata) -> Option<Vec<Region>> {
    let device = format!(
        "{:02x}:{:02x}",
        rustix::fs::major(file.dev()),
        rustix::fs::minor(file.dev())
    );
    parse_maps(
        &io::read_to_string(open(pid, "maps").ok()?).ok()?,
        (&device, file.ino()),
        file.len(),
    )
}

fn parse_maps(maps: &str, file: (&str, u64), bytes: u64) -> Option<Vec<Region>> {
    let hex = |text| u64::from_str_radix(text, 16).ok();
    let mut regions = Vec::from_iter(maps.lines().filter_map(|line| {
        let [range, _, offset, device, inode, ..] = Vec::from_iter(line.split_whitespace())[..]
        else {
            return None;
        };
        let (start, end) = range.split_once('-')?;
        let region = Region {
            address: hex(start)?,
            offset: hex(offset)?,
            bytes: hex(end)? - hex(start)?,
        };
        ((device, inode.parse().ok()?) == file).then_some(region)
    }));
    regions.sort_by_key(|it| it.offset);
    let end = regions
        .iter()
        .try_fold(0, |at, it| (it.offset == at).then_some(at + it.bytes));
    (end == Some(bytes)).then_some(regions)
}

/// A page of a private mapping was written if it is present or swapped (bits 63 and 62), and not a file's (bit 61).
fn dirty_pages(pagemap: &File, region: Region) -> io::Result<Vec<Range<u32>>> {
    let pages = |bytes| u32::try_from(bytes / offset_of(1)).map_err(io::Error::other);
    let (start, end) = (pages(region.offset)?, pages(region.offset + region.bytes)?);
    let (mut runs, mut entries) = (
        Vec::<Range<u32>>::new(),
        vec![[0; 8]; PAGEMAP_ENTRIES_PER_READ],
    );
    for first in (start..end).step_by(entries.len()) {
        entries.truncate((end - first) as usize);
        pagemap.read_exact_at(
            entries.as_flattened_mut(),
            (region.address / offset_of(1) + u64::from(first - start)) * 8,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_counts_as_mapped_only_if_its_regions_cover_it() {
        let maps = "1000-3000 rw-p 00004000 00:2a 1 /\n5000-6000 rw-p 00000000 00:2b 1 /\n8000-c000 rw-p 00000000 00:2a 1 /\n";
        let region = |address, offset, bytes| Region {
            address,
            offset,
            bytes,
        };
        assert_eq!(
            parse_maps(maps, ("00:2a", 1), 0x6000),
            Some(vec![
                region(0x8000, 0, 0x4000),
                region(0x1000, 0x4000, 0x2000)
            ])
        );
        assert_eq!(parse_maps(maps, ("00:2a", 1), 0x7000), None);
    }
}
