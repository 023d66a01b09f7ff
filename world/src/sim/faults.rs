//! One file of a simulated disk, and its state after a crash. Pure: it performs no I/O.
//!
//! # The fault model
//!
//! A file has three views: the *kernel* view (the page cache, which reads return), the *device* view (which `O_DIRECT`
//! reads return) and the *durable* view (which survives power loss). A *persist* is an `fdatasync`.
//!
//! - A write that has returned is in the kernel view. A write in flight when its process dies is applied fully, not at
//!   all, or up to some sector. A reader may see a prefix of a write in flight.
//! - A completed persist makes durable every change that returned before the persist was submitted. A concurrent change
//!   may or may not be covered.
//! - Power loss discards the kernel view. Each 512-byte sector independently keeps any one of its states since the last
//!   completed persist. Unsynced writes can therefore be lost, torn at sector boundaries or reordered, even during a
//!   persist, and so can writes in flight. A sector itself is never torn. Some power losses instead keep all, none or a
//!   prefix of the changes, which independent choices would almost never produce.
//! - Growing a file is a change too. Power loss may undo it, along with all data past the old end. A file that was
//!   never persisted may disappear.
//! - A failed persist makes a random subset of its changes durable. The rest are lost, but stay in the kernel view,
//!   because Linux marks their pages clean. The error is reported once, and the next persist succeeds. The device view
//!   lacks the lost data until its page is dirtied again, because writeback covers whole pages.
//! - A failed write applies a random prefix, up to some sector.
//! - A bit flip affects both the kernel view and the durable view.
//!
//! Deliberately absent: sectors larger than 512 bytes, device errors that come and go by themselves, and spontaneous
//! eviction of clean pages.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::chance::{Chance, Odds};
use crate::buf::PAGE_BYTES;
use crate::disk::LONG_WRITE_BYTES_MIN;

/// The unit that power loss never tears.
pub const SECTOR_BYTES: u64 = 512;

/// The probability of each disk fault. All default to zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFaults {
    /// A persist fails with EIO.
    pub persist_error: Odds,
    /// A write fails with EIO.
    pub write_error: Odds,
    /// A write fails with ENOSPC.
    pub write_full: Odds,
    /// A read fails with EIO, but the data is intact.
    pub read_error: Odds,
    /// A read permanently flips a bit in its range.
    pub bit_flip: Odds,
}

/// Sparse file contents in copy-on-write pages, so that copying a disk is cheap.
#[derive(Clone, Debug, Default)]
pub(super) struct Pages(BTreeMap<u64, Rc<[u8; PAGE_BYTES]>>);

const PAGE: u64 = 4096;
const _: () = assert!(PAGE_BYTES == 4096);

impl Pages {
    pub(super) fn read(&self, at: u64, out: &mut [u8]) {
        for (page, inside, part) in split(at, out.len()) {
            let out = &mut out[part];
            match self.0.get(&page) {
                Some(bytes) => out.copy_from_slice(&bytes[inside..inside + out.len()]),
                None => out.fill(0),
            }
        }
    }

    pub(super) fn write(&mut self, at: u64, bytes: &[u8]) {
        for (page, inside, part) in split(at, bytes.len()) {
            let bytes = &bytes[part];
            let page = self
                .0
                .entry(page)
                .or_insert_with(|| Rc::new([0; PAGE_BYTES]));
            Rc::make_mut(page)[inside..inside + bytes.len()].copy_from_slice(bytes);
        }
    }

    fn truncate(&mut self, len: u64) {
        drop(self.0.split_off(&len.div_ceil(PAGE)));
        let inside = index(len % PAGE);
        if inside > 0
            && let Some(page) = self.0.get_mut(&(len / PAGE))
        {
            Rc::make_mut(page)[inside..].fill(0);
        }
    }

    fn flip(&mut self, at: u64, bit: u8) {
        let mut byte = [0];
        self.read(at, &mut byte);
        byte[0] ^= 1 << bit;
        self.write(at, &byte);
    }
}

/// Splits `at..at + len` by page, into (page number, offset in the page, range in the buffer).
fn split(at: u64, len: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done == len {
            return None;
        }
        let position = at + offset(done);
        let inside = index(position % PAGE);
        let part = done..len.min(done + PAGE_BYTES - inside);
        done = part.end;
        Some((position / PAGE, inside, part))
    })
}

fn index(small: u64) -> usize {
    usize::try_from(small).expect("an offset inside a buffer")
}

fn offset(index: usize) -> u64 {
    u64::try_from(index).expect("a length fits u64")
}

/// A change that no completed persist covers.
#[derive(Clone, Debug)]
struct Unsynced {
    number: u64,
    change: Change,
}

impl Unsynced {
    /// The pages that it dirties.
    fn pages(&self) -> std::ops::Range<u64> {
        match &self.change {
            Change::Data { at, bytes } => at / PAGE..(at + offset(bytes.len())).div_ceil(PAGE),
            Change::Grow { .. } => 0..0,
        }
    }
}

#[derive(Clone, Debug)]
enum Change {
    Data { at: u64, bytes: Rc<[u8]> },
    Grow { to: u64 },
}

/// Above this much unsynced data the oldest changes become durable, which models background writeback.
const UNSYNCED_BYTES_MAX: usize = 64 << 20;

/// A write in flight.
#[derive(Clone, Debug)]
pub(super) struct PendingWrite {
    pub(super) pid: u32,
    pub(super) at: u64,
    pub(super) buf: crate::Buf,
}

/// Writes of at least [`LONG_WRITE_BYTES_MIN`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LongWrites {
    pub count: u64,
    /// How often a long write was in flight together with an adjacent write.
    pub neighbours: u64,
}

/// A file's views, with its unsynced changes and its writes in flight.
#[derive(Clone, Debug, Default)]
pub(super) struct FileState {
    kernel: Pages,
    len: u64,
    durable: Pages,
    durable_len: u64,
    /// A persist has completed, so the directory entry survives power loss.
    named: bool,
    unsynced: Vec<Unsynced>,
    unsynced_bytes: usize,
    changes: u64,
    pending: BTreeMap<u64, PendingWrite>,
    submitted: u64,
    pub(super) long_writes: LongWrites,
    /// Pages whose writeback failed: the kernel considers them clean, but they differ from the device.
    lost: BTreeSet<u64>,
    /// The lock holder, as (open number, pid).
    pub(super) lock: Option<(u64, u32)>,
}

impl FileState {
    /// A fully durable file, as created by a copy or restore.
    pub(super) fn settled(content: Pages, len: u64) -> Self {
        Self {
            kernel: content.clone(),
            len,
            durable: content,
            durable_len: len,
            named: true,
            ..Self::default()
        }
    }

    /// The kernel view and the length.
    pub(super) fn content(&self) -> (Pages, u64) {
        (self.kernel.clone(), self.len)
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn read(&self, at: u64, out: &mut [u8]) {
        self.kernel.read(at, out);
    }

    /// An `O_DIRECT` read. It sees dirty pages, which the kernel writes back first, but not lost ones.
    pub(super) fn read_device(&self, at: u64, out: &mut [u8]) {
        self.durable.read(at, out);
        for unsynced in &self.unsynced {
            if let Change::Data { at: from, bytes } = &unsynced.change {
                overlay(at, out, *from, bytes);
            }
        }
    }

    pub(super) fn submit(&mut self, write: PendingWrite) -> u64 {
        let is_long = |it: &PendingWrite| it.buf.len() >= LONG_WRITE_BYTES_MIN;
        let end = |it: &PendingWrite| it.at.saturating_add(it.buf.len() as u64);
        let mut beside = self
            .pending
            .values()
            .filter(|it| end(it) == write.at || it.at == end(&write));
        self.long_writes.count += u64::from(is_long(&write));
        self.long_writes.neighbours += u64::from(beside.any(|it| is_long(it) || is_long(&write)));
        self.submitted += 1;
        self.pending.insert(self.submitted, write);
        self.submitted
    }

    pub(super) fn pending(&self, number: u64) -> Option<&PendingWrite> {
        self.pending.get(&number)
    }

    /// Removes a pending write. `None` if a crash already removed it.
    pub(super) fn take(&mut self, number: u64) -> Option<PendingWrite> {
        self.pending.remove(&number)
    }

    /// Applies the first `len` bytes of a pending write to the page cache.
    pub(super) fn land_part(&mut self, number: u64, len: usize) {
        if let Some(write) = self.pending.get(&number) {
            let (at, bytes) = (write.at, Rc::from(&write.buf[..len]));
            self.land_shared(at, bytes);
        }
    }

    /// Applies a write to the page cache.
    pub(super) fn land(&mut self, at: u64, bytes: &[u8]) {
        self.land_shared(at, Rc::from(bytes));
    }

    fn land_shared(&mut self, at: u64, bytes: Rc<[u8]>) {
        if bytes.is_empty() {
            return;
        }
        let end = at + offset(bytes.len());
        if end > self.len {
            self.grow(end);
        }
        self.kernel.write(at, &bytes);
        self.unsynced_bytes += bytes.len();
        let pages = at / PAGE..end.div_ceil(PAGE);
        self.changed(Change::Data { at, bytes });
        for page in pages {
            if self.lost.remove(&page) {
                self.dirty_again(page);
            }
        }
        self.write_back();
    }

    /// Marks a whole page dirty with its cached contents.
    fn dirty_again(&mut self, page: u64) {
        let at = page * PAGE;
        let mut bytes = vec![0; index(PAGE.min(self.len.saturating_sub(at)))];
        self.kernel.read(at, &mut bytes);
        self.unsynced_bytes += bytes.len();
        let bytes = Rc::from(bytes);
        self.changed(Change::Data { at, bytes });
    }

    /// Drops the clean pages, so that lost pages revert to the device's contents.
    pub(super) fn forget_cached(&mut self) {
        for page in std::mem::take(&mut self.lost) {
            let at = page * PAGE;
            let mut bytes = [0; PAGE_BYTES];
            self.read_device(at, &mut bytes);
            self.kernel.write(at, &bytes);
        }
    }

    pub(super) fn grow(&mut self, to: u64) {
        if to > self.len {
            self.len = to;
            self.changed(Change::Grow { to });
        }
    }

    /// Durable at once. A crash just before it gives the other outcome.
    pub(super) fn truncate(&mut self, to: u64) {
        self.persisted(self.mark());
        self.kernel.truncate(to);
        self.durable.truncate(to);
        (self.len, self.durable_len) = (to, to);
    }

    fn changed(&mut self, change: Change) {
        self.changes += 1;
        self.unsynced.push(Unsynced {
            number: self.changes,
            change,
        });
    }

    fn write_back(&mut self) {
        if self.unsynced_bytes > UNSYNCED_BYTES_MAX {
            let half = self.unsynced.len().div_ceil(2);
            let mark = self.unsynced[half - 1].number;
            self.settle(mark, |_| true);
        }
    }

    /// The number of the last change that a persist submitted now would cover.
    pub(super) fn mark(&self) -> u64 {
        self.changes
    }

    /// Completes a persist of the changes up to `mark`.
    pub(super) fn persisted(&mut self, mark: u64) {
        self.settle(mark, |_| true);
        self.named = true;
    }

    /// Makes the cached content of `len` bytes durable, and nothing else.
    pub(super) fn persisted_bytes(&mut self, at: u64, len: usize) {
        let mut content = vec![0; len];
        self.kernel.read(at, &mut content);
        self.durable.write(at, &content);
        self.durable_len = self.durable_len.max(at + offset(len));
        // An earlier write to these bytes must not come back after a power cut.
        for unsynced in &mut self.unsynced {
            if let Change::Data { at: from, bytes } = &mut unsynced.change
                && *from < at + offset(len)
                && at < *from + offset(bytes.len())
            {
                let mut updated = bytes.to_vec();
                overlay(*from, &mut updated, at, &content);
                *bytes = updated.into();
            }
        }
    }

    /// Fails a persist of the changes up to `mark`, and loses a random subset of them.
    pub(super) fn persist_failed(&mut self, mark: u64, chance: &mut Chance) {
        self.settle(mark, |change| match change {
            Change::Data { .. } => chance.one_in(2),
            Change::Grow { .. } => true,
        });
        // A lost page that was dirtied again meanwhile is still written back in full.
        let dirty: BTreeSet<u64> = self.unsynced.iter().flat_map(Unsynced::pages).collect();
        let rescued: Vec<u64> = self.lost.intersection(&dirty).copied().collect();
        for page in rescued {
            self.lost.remove(&page);
            self.dirty_again(page);
        }
    }

    /// Makes the changes up to `mark` durable, except for the writes that `keep` rejects, which are lost.
    fn settle(&mut self, mark: u64, mut keep: impl FnMut(&Change) -> bool) {
        let covered = self.unsynced.partition_point(|u| u.number <= mark);
        for Unsynced { change, .. } in self.unsynced.drain(..covered) {
            let kept = keep(&change);
            match change {
                Change::Data { at, bytes } => {
                    self.unsynced_bytes -= bytes.len();
                    if kept {
                        self.durable.write(at, &bytes);
                    } else {
                        self.lost
                            .extend(at / PAGE..(at + offset(bytes.len())).div_ceil(PAGE));
                    }
                }
                Change::Grow { to } => self.durable_len = self.durable_len.max(to),
            }
        }
    }

    pub(super) fn flip(&mut self, at: u64, bit: u8) {
        self.kernel.flip(at, bit);
        self.durable.flip(at, bit);
    }

    /// Simulates the death of every process with a write in flight.
    pub(super) fn all_died(&mut self, chance: &mut Chance) {
        let pids: BTreeSet<u32> = self.pending.values().map(|write| write.pid).collect();
        for pid in pids {
            self.process_died(pid, chance);
        }
    }

    /// Simulates a process's death. Each of its writes in flight is applied fully, partly or not at all.
    pub(super) fn process_died(&mut self, pid: u32, chance: &mut Chance) {
        if self.lock.is_some_and(|(_, holder)| holder == pid) {
            self.lock = None;
        }
        let mut numbers: Vec<u64> = self
            .pending
            .iter()
            .filter_map(|(number, write)| (write.pid == pid).then_some(*number))
            .collect();
        while !numbers.is_empty() {
            let number = numbers.swap_remove(chance.index(numbers.len()));
            let write = self.pending.remove(&number).expect("listed above");
            let len = match chance.below(3) {
                0 => 0,
                1 => part_of(write.buf.len(), chance),
                _ => write.buf.len(),
            };
            self.land(write.at, &write.buf[..len]);
        }
    }

    /// Simulates power loss. Returns false if the whole file is lost.
    pub(super) fn power_cut(&mut self, chance: &mut Chance) -> bool {
        self.lock = None;
        for (_, write) in std::mem::take(&mut self.pending) {
            self.land(write.at, &write.buf);
        }
        if !self.named && chance.one_in(2) {
            return false;
        }
        self.named = true;
        let unsynced = std::mem::take(&mut self.unsynced);
        self.unsynced_bytes = 0;
        Survivors::chosen(chance, unsynced.len()).apply(self, &unsynced, chance);
        self.lost.clear();
        self.durable.truncate(self.durable_len);
        self.kernel = self.durable.clone();
        self.len = self.durable_len;
        true
    }
}

/// A random sector-aligned length below `len`.
pub(super) fn part_of(len: usize, chance: &mut Chance) -> usize {
    let sectors = offset(len).div_ceil(SECTOR_BYTES).max(1);
    index(chance.below(sectors) * SECTOR_BYTES)
}

/// Copies the overlapping part of `bytes`, at file offset `from`, into `out`, at file offset `at`.
fn overlay(at: u64, out: &mut [u8], from: u64, bytes: &[u8]) {
    let start = at.max(from);
    let end = (at + offset(out.len())).min(from + offset(bytes.len()));
    if start < end {
        let part = &bytes[index(start - from)..index(end - from)];
        out[index(start - at)..index(end - at)].copy_from_slice(part);
    }
}

/// Which unsynced changes survive power loss.
enum Survivors {
    /// The first N changes, in full.
    Prefix(usize),
    /// Each sector independently keeps its last state with this probability, and otherwise a random earlier one.
    Sectors(Odds),
}

impl Survivors {
    fn chosen(chance: &mut Chance, changes: usize) -> Self {
        match chance.below(8) {
            0 => Self::Prefix(0),
            1 => Self::Prefix(changes),
            2 => Self::Prefix(chance.index(changes + 1)),
            3 => Self::Sectors(Odds::one_in(10)),
            4 => Self::Sectors(Odds::per_million(900_000)),
            _ => Self::Sectors(Odds::one_in(2)),
        }
    }

    fn apply(self, file: &mut FileState, unsynced: &[Unsynced], chance: &mut Chance) {
        match self {
            Self::Prefix(count) => {
                for Unsynced { change, .. } in &unsynced[..count] {
                    match change {
                        Change::Data { at, bytes } => file.durable.write(*at, bytes),
                        Change::Grow { to } => file.durable_len = *to,
                    }
                }
            }
            Self::Sectors(latest) => keep_sectors(file, unsynced, latest, chance),
        }
    }
}

fn keep_sectors(file: &mut FileState, unsynced: &[Unsynced], latest: Odds, chance: &mut Chance) {
    let mut touched: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
    for (number, Unsynced { change, .. }) in unsynced.iter().enumerate() {
        match change {
            Change::Data { at, bytes } => {
                let end = at + offset(bytes.len());
                for sector in at / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
                    touched.entry(sector).or_default().push(number);
                }
            }
            Change::Grow { to } if chance.hit(latest) => file.durable_len = *to,
            Change::Grow { .. } => {}
        }
    }
    for (sector, numbers) in touched {
        let count = if chance.hit(latest) {
            numbers.len()
        } else {
            chance.index(numbers.len())
        };
        let at = sector * SECTOR_BYTES;
        let mut content = [0; 512];
        file.durable.read(at, &mut content);
        for number in &numbers[..count] {
            if let Change::Data { at: from, bytes } = &unsynced[*number].change {
                overlay(at, &mut content, *from, bytes);
            }
        }
        file.durable.write(at, &content);
    }
}
