//! Maps each page of a volume to its newest data in the log. Pure.
//!
//! There are three layers, in order of precedence: sector overlays (`partials`), whole pages (`regions`) and
//! unpublished zeros (`zeros`). Any other page is looked up in the store's map. A flat table per 2 MiB region costs 4
//! bytes per page and one lookup; a tree of pages takes many times the memory and fifty times as long. A sparse region
//! uses a short list instead, because scattered pages would otherwise cost 2 KiB each.

pub(crate) mod directory;
pub(crate) mod fills;
mod image;
mod older;

use std::collections::BTreeMap;
use std::ops::Range;

use smallvec::SmallVec;

use crate::extents::ExtentMap;
use crate::{PageNo, PageRange, Seq};

const REGION_PAGES: u64 = 512;
const REGION_SLOTS: usize = 512;
/// Page counts at which a region's list becomes a table, and a list again. The hysteresis stops one page from causing
/// repeated conversions. A longer list would use as much memory as a table.
const LIST_PAGES_MAX: usize = 128;
const LIST_PAGES_AGAIN: u16 = 64;
/// All sectors of a page.
pub(crate) const FULL_MASK: u8 = 0xff;

/// Maximum log size in pages. Positions dominate the index's memory, so they are stored in 32 bits.
pub(crate) const LOG_PAGES_MAX: u64 = 1 << 32;

/// Where a page is: its number in the log file, below [`LOG_PAGES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position(pub(crate) u64);

/// Some sectors of a page, in a data page of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Overlay {
    pub(crate) at: Position,
    pub(crate) mask: u8,
}

/// The data beneath a page's overlays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Base {
    Log(Position),
    Zero,
    /// Must be looked up in the store's map.
    Absent,
}

/// A run of pages of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// Consecutive in the log from here.
    Log(Position),
    Zero,
    Absent,
    /// One page with newer sectors, oldest first.
    Overlaid {
        base: Base,
        overlays: Vec<Overlay>,
    },
}

/// Runs in address order. Most reads find one, which needs no allocation.
pub(crate) type Runs = SmallVec<(PageRange, Found), 1>;

#[derive(Clone, Copy, Debug)]
struct ZeroedAt(Seq);

struct Region {
    slots: Slots,
    used: u16,
}

/// Positions of pages in the log file; 0 is none (the superblock is there).
enum Slots {
    /// Sorted by page number in the region. No position is 0.
    List(Vec<(u16, u32)>),
    Table(Box<[u32; REGION_SLOTS]>),
}

fn short(position: u64) -> u32 {
    u32::try_from(position).expect("no log is longer than LOG_PAGES_MAX")
}

impl Region {
    const EMPTY: Self = Self {
        slots: Slots::List(Vec::new()),
        used: 0,
    };

    fn get(&self, slot: usize) -> u64 {
        self.at(slot).into()
    }

    fn at(&self, slot: usize) -> u32 {
        match &self.slots {
            Slots::List(list) => {
                let found = list.binary_search_by_key(&slot, |(at, _)| usize::from(*at));
                found.map_or(0, |found| list[found].1)
            }
            Slots::Table(table) => table[slot],
        }
    }

    /// The first used slot in `from..end`, or else `end`.
    fn next_used(&self, from: usize, end: usize) -> usize {
        let found = match &self.slots {
            Slots::List(list) => {
                let next = list.partition_point(|(at, _)| usize::from(*at) < from);
                list.get(next).map(|(at, _)| usize::from(*at))
            }
            Slots::Table(table) => {
                let used = table[from..end].iter().position(|at| *at != 0);
                used.map(|used| from + used)
            }
        };
        found.unwrap_or(end).min(end)
    }

    fn set(&mut self, slot: usize, value: u64) {
        let (before, value) = (self.at(slot), short(value));
        if before == value {
            return;
        }
        self.used = self.used + u16::from(value != 0) - u16::from(before != 0);
        match &mut self.slots {
            Slots::Table(table) => {
                table[slot] = value;
                if self.used <= LIST_PAGES_AGAIN {
                    self.slots = Slots::List(listed(table));
                }
            }
            Slots::List(list) => {
                let number = u16::try_from(slot).expect("below 512");
                match list.binary_search_by_key(&number, |(at, _)| *at) {
                    Ok(found) if value == 0 => {
                        list.remove(found);
                    }
                    Ok(found) => list[found].1 = value,
                    Err(place) if list.len() < LIST_PAGES_MAX => {
                        list.insert(place, (number, value));
                    }
                    Err(_) => {
                        let mut table = tabled(list);
                        table[slot] = value;
                        self.slots = Slots::Table(table);
                    }
                }
            }
        }
    }

    /// Maps consecutive slots to consecutive log positions from `first`.
    fn fill(&mut self, slots: Range<usize>, first: u64) {
        if slots.len() > LIST_PAGES_MAX
            && let Slots::List(list) = &self.slots
        {
            self.slots = Slots::Table(tabled(list));
        }
        match &mut self.slots {
            Slots::Table(table) => {
                for (slot, at) in slots.zip(short(first)..) {
                    self.used += u16::from(table[slot] == 0);
                    table[slot] = at;
                }
            }
            Slots::List(_) => slots.zip(first..).for_each(|(slot, at)| self.set(slot, at)),
        }
    }

    /// Clears the slots that point into `gone`.
    fn forget(&mut self, gone: &Range<u64>) {
        let is_gone = |at: u32| gone.contains(&at.into());
        match &mut self.slots {
            Slots::List(list) => list.retain(|(_, at)| !is_gone(*at)),
            Slots::Table(table) => {
                let lost = table.iter_mut().filter(|at| is_gone(**at));
                lost.for_each(|at| *at = 0);
            }
        }
        self.used = match &self.slots {
            Slots::List(list) => u16::try_from(list.len()).expect("a short list"),
            Slots::Table(table) => table.iter().map(|at| u16::from(*at != 0)).sum(),
        };
    }

    /// Memory used, including the region's entry in the tree.
    fn bytes(&self) -> u64 {
        let held = match &self.slots {
            Slots::List(list) => list.capacity() * size_of::<(u16, u32)>(),
            Slots::Table(_) => REGION_SLOTS * size_of::<u32>(),
        };
        48 + held as u64
    }
}

fn listed(table: &[u32; REGION_SLOTS]) -> Vec<(u16, u32)> {
    let slots = (0..).zip(table.iter().copied());
    slots.filter(|(_, at)| *at != 0).collect()
}

fn tabled(list: &[(u16, u32)]) -> Box<[u32; REGION_SLOTS]> {
    let mut table = Box::new([0; REGION_SLOTS]);
    for (at, position) in list {
        table[usize::from(*at)] = *position;
    }
    table
}

/// Running totals over all regions, so that statistics need no scan.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    memory_bytes: u64,
    pages: u64,
}

impl Totals {
    fn add(&mut self, region: &Region) {
        self.memory_bytes += region.bytes();
        self.pages += u64::from(region.used);
    }

    fn remove(&mut self, region: &Region) {
        self.memory_bytes -= region.bytes();
        self.pages -= u64::from(region.used);
    }
}

/// The index of one volume.
#[derive(Default)]
pub(crate) struct VolumeIndex {
    regions: BTreeMap<u64, Region>,
    totals: Totals,
    partials: BTreeMap<u64, Vec<Overlay>>,
    zeros: ExtentMap<ZeroedAt>,
    /// While older records are still being added ([`older`]): the ranges zeroed after them, published or not.
    hidden: Option<ExtentMap<ZeroedAt>>,
}

impl VolumeIndex {
    /// Records a write of whole pages, stored contiguously from `at`.
    pub(crate) fn write(&mut self, pages: PageRange, at: Position) {
        for (key, part) in by_region(pages) {
            let first = at.0 + (part.start.0 - pages.start.0);
            self.add_to(key, |region| region.fill(slots_of(part), first));
        }
        self.clear_partials(pages);
    }

    /// Adds pages to a region, creating it if needed.
    fn add_to(&mut self, key: u64, add: impl FnOnce(&mut Region)) {
        let region = self.regions.entry(key).or_insert_with(|| {
            self.totals.add(&Region::EMPTY);
            Region::EMPTY
        });
        self.totals.remove(region);
        add(region);
        self.totals.add(region);
    }

    /// Records a write of some sectors of a page. Drops fully covered overlays, so a page has at most eight.
    pub(crate) fn write_partial(&mut self, page: PageNo, overlay: Overlay) {
        let overlays = self.partials.entry(page.0).or_default();
        overlays.push(overlay);
        prune(overlays);
    }

    /// Records that write `seq` zeroed the pages.
    pub(crate) fn zero(&mut self, pages: PageRange, seq: Seq) {
        self.clear(pages);
        self.zeros.insert(pages, ZeroedAt(seq));
        if let Some(hidden) = &mut self.hidden {
            hidden.insert(pages, ZeroedAt(seq));
        }
    }

    /// The number of whole pages in the log.
    pub(crate) fn pages(&self) -> u64 {
        self.totals.pages
    }

    /// The runs that cover `pages`, in order. Zeros at or below `published` are reported as absent, because the store's
    /// map has them or newer data.
    pub(crate) fn lookup(&self, pages: PageRange, published: Seq) -> Runs {
        let mut runs = Runs::new();
        let mut partials = self.partials.range(pages.start.0..pages.end.0);
        let mut at = pages.start.0;
        loop {
            let next = partials.next();
            let until = next.map_or(pages.end.0, |(page, _)| *page);
            self.plain_runs(PageRange::new(at, until), published, &mut runs);
            let Some((&page, overlays)) = next else {
                return runs;
            };
            let one = PageRange::new(page, page + 1);
            let base = self.base(page, published);
            runs.push((
                one,
                Found::Overlaid {
                    base,
                    overlays: overlays.clone(),
                },
            ));
            at = page + 1;
        }
    }

    /// The range from `start` that spans `regions` populated regions. Ends at [`u64::MAX`] if no more follow.
    pub(crate) fn stretch(&self, start: PageNo, regions: usize) -> PageRange {
        let behind = self.regions.range(start.0 / REGION_PAGES..).nth(regions);
        PageRange::new(
            start.0,
            behind.map_or(u64::MAX, |(key, _)| key * REGION_PAGES),
        )
    }

    /// The first region that starts at or after `from` and holds a page.
    pub(crate) fn next_region(&self, from: PageNo) -> Option<PageRange> {
        let (key, _) = self.regions.range(from.0.div_ceil(REGION_PAGES)..).next()?;
        Some(PageRange::new(key * REGION_PAGES, (key + 1) * REGION_PAGES))
    }

    fn base(&self, page: u64, published: Seq) -> Base {
        match self.slot(page) {
            0 if self.zeroed(PageNo(page), published) => Base::Zero,
            0 => Base::Absent,
            at => Base::Log(Position(at)),
        }
    }

    fn zeroed(&self, page: PageNo, published: Seq) -> bool {
        self.zeros.get(page).is_some_and(|zero| zero.0 > published)
    }

    /// Runs of a range without partial pages.
    fn plain_runs(&self, pages: PageRange, published: Seq, runs: &mut Runs) {
        let mut at = pages.start.0;
        while at < pages.end.0 {
            let key = at / REGION_PAGES;
            let region_end = ((key + 1) * REGION_PAGES).min(pages.end.0);
            match self.regions.get(&key) {
                None => {
                    // Hop over regions that hold nothing: a huge sparse range costs nothing.
                    let next = self
                        .regions
                        .range(key..)
                        .next()
                        .map(|(k, _)| k * REGION_PAGES);
                    let end = next.unwrap_or(u64::MAX).min(pages.end.0);
                    self.unlogged_runs(PageRange::new(at, end), published, runs);
                    at = end;
                }
                Some(region) => {
                    self.region_runs(region, PageRange::new(at, region_end), published, runs);
                    at = region_end;
                }
            }
        }
    }

    fn region_runs(&self, region: &Region, pages: PageRange, published: Seq, runs: &mut Runs) {
        let mut start = pages.start.0;
        let last = slot_of(pages.end.0 - 1) + 1;
        while start < pages.end.0 {
            let slot = slot_of(start);
            let first = region.get(slot);
            let end = match first {
                0 => start + (region.next_used(slot, last) - slot) as u64,
                at => {
                    let mut end = start + 1;
                    let follows = |page| region.get(slot_of(page)) == at + (page - start);
                    while end < pages.end.0 && follows(end) {
                        end += 1;
                    }
                    end
                }
            };
            let run = PageRange::new(start, end);
            match first {
                0 => self.unlogged_runs(run, published, runs),
                at => push(runs, run, Found::Log(Position(at))),
            }
            start = end;
        }
    }

    /// Pages that are not in the log: zeros or absent.
    fn unlogged_runs(&self, pages: PageRange, published: Seq, runs: &mut Runs) {
        let mut at = pages.start.0;
        for (range, zero) in self.zeros.overlapping(pages) {
            if zero.0 <= published {
                continue;
            }
            if at < range.start.0 {
                push(runs, PageRange::new(at, range.start.0), Found::Absent);
            }
            push(runs, range, Found::Zero);
            at = range.end.0;
        }
        if at < pages.end.0 {
            push(runs, PageRange::new(at, pages.end.0), Found::Absent);
        }
    }

    /// Removes the pages that still point to `at..`, whose chunk is being evicted.
    pub(crate) fn evict(&mut self, pages: PageRange, at: Position) {
        self.replace(pages, at, |_position| 0);
    }

    /// Removes an overlay that still points to `at`, whose chunk is being evicted.
    pub(crate) fn evict_partial(&mut self, page: PageNo, at: Position) {
        if let Some(overlays) = self.partials.get_mut(&page.0) {
            overlays.retain(|overlay| overlay.at != at);
            if overlays.is_empty() {
                self.partials.remove(&page.0);
            }
        }
    }

    /// Removes a published overlay, along with the older overlays and base page that would otherwise show through.
    /// Reads then use the store's page plus any newer overlays.
    pub(crate) fn uncover_partial(&mut self, page: PageNo, at: Position) {
        let Some(overlays) = self.partials.get_mut(&page.0) else {
            return;
        };
        let Some(listed) = overlays.iter().position(|overlay| overlay.at == at) else {
            return;
        };
        overlays.drain(..=listed);
        if overlays.is_empty() {
            self.partials.remove(&page.0);
        }
        self.unset(page.0);
    }

    /// Removes all entries that point into `gone`, to evict a chunk with unknown contents. Scans the whole index.
    pub(crate) fn evict_positions(&mut self, gone: &Range<u64>) {
        self.regions.retain(|_key, region| {
            self.totals.remove(region);
            region.forget(gone);
            let is_used = region.used > 0;
            if is_used {
                self.totals.add(region);
            }
            is_used
        });
        self.partials.retain(|_page, overlays| {
            overlays.retain(|overlay| !gone.contains(&overlay.at.0));
            !overlays.is_empty()
        });
    }

    /// Redirects the pages that still point to `from..` to `to..`.
    pub(crate) fn repoint(&mut self, pages: PageRange, from: Position, to: Position) {
        self.replace(pages, from, |position| position - from.0 + to.0);
    }

    /// Redirects an overlay from `from` to `to`.
    pub(crate) fn repoint_partial(&mut self, page: PageNo, from: Position, to: Position) {
        let overlays = self.partials.get_mut(&page.0).into_iter().flatten();
        overlays
            .filter(|overlay| overlay.at == from)
            .for_each(|overlay| overlay.at = to);
    }

    /// Drops zeroed ranges that are published.
    pub(crate) fn sweep_zeros(&mut self, published: Seq) {
        self.zeros.retain(|zero| zero.0 > published);
    }

    /// Removes a range. The cost depends on the entries in it, not on its length.
    fn clear(&mut self, pages: PageRange) {
        let (first, last) = (
            pages.start.0 / REGION_PAGES,
            pages.end.0.div_ceil(REGION_PAGES),
        );
        let keys: Vec<u64> = self
            .regions
            .range(first..last)
            .map(|(key, _)| *key)
            .collect();
        for key in keys {
            let region = PageRange::new(key * REGION_PAGES, (key + 1) * REGION_PAGES);
            let within = region.overlap(pages).expect("the key is in range");
            if within == region {
                let gone = self.regions.remove(&key).expect("it was listed just now");
                self.totals.remove(&gone);
            } else {
                (within.start.0..within.end.0).for_each(|page| self.unset(page));
            }
        }
        self.clear_partials(pages);
        self.zeros.remove(pages);
    }

    fn clear_partials(&mut self, pages: PageRange) {
        while let Some((&page, _)) = self.partials.range(pages.start.0..pages.end.0).next() {
            self.partials.remove(&page);
        }
    }

    fn slot(&self, page: u64) -> u64 {
        self.regions
            .get(&(page / REGION_PAGES))
            .map_or(0, |region| region.get(slot_of(page)))
    }

    /// Forgets a page.
    fn unset(&mut self, page: u64) {
        self.change(page / REGION_PAGES, |region| region.set(slot_of(page), 0));
    }

    /// Replaces the position of each page that still points to `from..` with the result of `to`.
    fn replace(&mut self, pages: PageRange, from: Position, to: impl Fn(u64) -> u64) {
        for (key, part) in by_region(pages) {
            let first = from.0 + (part.start.0 - pages.start.0);
            self.change(key, |region| {
                for (slot, at) in slots_of(part).zip(first..) {
                    if region.get(slot) == at {
                        region.set(slot, to(at));
                    }
                }
            });
        }
    }

    /// Changes a region, if there is one.
    fn change(&mut self, key: u64, change: impl FnOnce(&mut Region)) {
        let Some(region) = self.regions.get_mut(&key) else {
            return;
        };
        self.totals.remove(region);
        change(region);
        if region.used == 0 {
            self.regions.remove(&key);
        } else {
            self.totals.add(region);
        }
    }

    /// Approximate memory use.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.totals.memory_bytes + self.partials.len() as u64 * 96 + self.zeros.len() as u64 * 64
    }
}

/// Splits a range at region boundaries. Yields each part with its region number.
fn by_region(pages: PageRange) -> impl Iterator<Item = (u64, PageRange)> {
    let keys = pages.start.0 / REGION_PAGES..pages.end.0.div_ceil(REGION_PAGES);
    keys.filter_map(move |key| {
        let region = PageRange::new(key * REGION_PAGES, (key + 1) * REGION_PAGES);
        Some((key, region.overlap(pages)?))
    })
}

/// The slots of a range that lies in one region.
fn slots_of(part: PageRange) -> Range<usize> {
    let first = slot_of(part.start.0);
    first..first + usize::try_from(part.pages()).expect("at most 512")
}

fn slot_of(page: u64) -> usize {
    usize::try_from(page % REGION_PAGES).expect("below 512")
}

/// Adds a run, merging it with the previous one if they are contiguous and of the same kind.
fn push(runs: &mut Runs, pages: PageRange, found: Found) {
    if let Some((before, kind)) = runs.last_mut()
        && before.end == pages.start
    {
        let joins = match (&*kind, &found) {
            (Found::Zero, Found::Zero) | (Found::Absent, Found::Absent) => true,
            (Found::Log(a), Found::Log(b)) => a.0 + before.pages() == b.0,
            _ => false,
        };
        if joins {
            before.end = pages.end;
            return;
        }
    }
    runs.push((pages, found));
}

/// Drops overlays that newer ones cover completely.
pub(crate) fn prune(overlays: &mut Vec<Overlay>) {
    let mut covered = 0_u8;
    let mut keep: Vec<Overlay> = Vec::with_capacity(overlays.len());
    for overlay in overlays.iter().rev() {
        if overlay.mask & !covered != 0 {
            keep.push(*overlay);
            covered |= overlay.mask;
        }
    }
    keep.reverse();
    *overlays = keep;
}

/// The sectors that a set of overlays covers.
pub(crate) fn covered(overlays: &[Overlay]) -> u8 {
    overlays.iter().fold(0, |mask, overlay| mask | overlay.mask)
}

#[cfg(test)]
mod tests;
