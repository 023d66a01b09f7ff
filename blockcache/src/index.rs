//! Where the newest bytes of each page of a volume are. Pure.
//!
//! Three layers, newest rule first: sectors written since (`partials`) over a page in the log
//! (`regions`) over unpublished zeros (`zeros`); what none of them knows, the store's map knows.
//! A flat table per 2 MiB region costs 4 bytes a page and one look-up; a tree of pages was measured
//! at many times the memory and fifty times the time. A region of which little is here is a short list
//! instead: with tables alone, pages scattered over a large volume cost 2 KiB each.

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
/// Pages of a region up to which it is a list, and down to which it becomes one again: not the same, or one page
/// that comes and goes would build a table each time. A list of more has the memory of a table.
const LIST_PAGES_MAX: usize = 128;
const LIST_PAGES_AGAIN: u16 = 64;
/// All sectors of a page.
pub(crate) const FULL_MASK: u8 = 0xff;

/// Pages of the longest log: the index has 32 bits for each position, as there are more of them than of anything else.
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

/// What lies under the overlays of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Base {
    Log(Position),
    Zero,
    /// The store's map knows.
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

/// Runs in order of address. Most reads find one, which needs no memory of its own.
pub(crate) type Runs = SmallVec<[(PageRange, Found); 1]>;

#[derive(Clone, Copy, Debug)]
struct ZeroedAt(Seq);

struct Region {
    slots: Slots,
    used: u16,
}

/// Positions of pages in the log file; 0 is none (the superblock is there).
enum Slots {
    /// By the page's number in the region, in order; none of them 0.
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

    /// The first slot from `from` on, and before `end`, that holds something; else `end`.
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

    /// Pages that follow each other here and in the log.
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

    /// Forgets positions.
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

    /// Of memory, with its place in the tree.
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

/// Of all regions: whoever asks for a volume's figures must not go through all of them.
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
    /// While older records are still to come ([`older`]): what was zeroed since them, published or not.
    hidden: Option<ExtentMap<ZeroedAt>>,
}

impl VolumeIndex {
    /// Whole pages were written; they lie one after the other from `at`.
    pub(crate) fn write(&mut self, pages: PageRange, at: Position) {
        for (key, part) in by_region(pages) {
            let first = at.0 + (part.start.0 - pages.start.0);
            self.add_to(key, |region| region.fill(slots_of(part), first));
        }
        self.clear_partials(pages);
    }

    /// Adds pages to a region, which is made if there is none.
    fn add_to(&mut self, key: u64, add: impl FnOnce(&mut Region)) {
        let region = self.regions.entry(key).or_insert_with(|| {
            self.totals.add(&Region::EMPTY);
            Region::EMPTY
        });
        self.totals.remove(region);
        add(region);
        self.totals.add(region);
    }

    /// Some sectors of a page were written. Older overlays that are wholly covered go, so a page
    /// never has more than eight.
    pub(crate) fn write_partial(&mut self, page: PageNo, overlay: Overlay) {
        let overlays = self.partials.entry(page.0).or_default();
        overlays.push(overlay);
        prune(overlays);
    }

    /// The pages are zeros since `seq`.
    pub(crate) fn zero(&mut self, pages: PageRange, seq: Seq) {
        self.clear(pages);
        self.zeros.insert(pages, ZeroedAt(seq));
        if let Some(hidden) = &mut self.hidden {
            hidden.insert(pages, ZeroedAt(seq));
        }
    }

    /// Pages of which the log has the bytes, whole ones.
    pub(crate) fn pages(&self) -> u64 {
        self.totals.pages
    }

    /// Runs in order that cover `pages`. Zeros at or below `published` are the store's business by
    /// now: the map says so, or something newer.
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

    /// The pages from `start` on, as far as a look-up of them meets so many regions; to [`u64::MAX`] if there are no more.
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

    /// A chunk goes: pages that still point to `at..` are forgotten.
    pub(crate) fn evict(&mut self, pages: PageRange, at: Position) {
        self.replace(pages, at, |_position| 0);
    }

    /// A chunk goes: an overlay that still points to it is forgotten.
    pub(crate) fn evict_partial(&mut self, page: PageNo, at: Position) {
        if let Some(overlays) = self.partials.get_mut(&page.0) {
            overlays.retain(|overlay| overlay.at != at);
            if overlays.is_empty() {
                self.partials.remove(&page.0);
            }
        }
    }

    /// The sectors of this overlay are in the store. Whatever lies below it here is older than that, and
    /// would show through: the whole page is the store's from now on, but for newer overlays.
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

    /// A chunk goes of which it is not known what it holds: whatever points into it is forgotten.
    /// Goes through the whole index.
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

    /// Whole pages lie elsewhere now: those that still point to `from..` point to `to..`.
    pub(crate) fn repoint(&mut self, pages: PageRange, from: Position, to: Position) {
        self.replace(pages, from, |position| position - from.0 + to.0);
    }

    /// Some sectors of a page lie elsewhere now.
    pub(crate) fn repoint_partial(&mut self, page: PageNo, from: Position, to: Position) {
        let overlays = self.partials.get_mut(&page.0).into_iter().flatten();
        overlays
            .filter(|overlay| overlay.at == from)
            .for_each(|overlay| overlay.at = to);
    }

    /// Zeros that are published need no memory any more.
    pub(crate) fn sweep_zeros(&mut self, published: Seq) {
        self.zeros.retain(|zero| zero.0 > published);
    }

    /// Forgets a range altogether: cost grows with what is held in it, not with its length.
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

    /// Of pages that lie one after the other from `from`: those that still do lie where `to` says.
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

    /// Bytes of memory that the index takes, about.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.totals.memory_bytes + self.partials.len() as u64 * 96 + self.zeros.len() as u64 * 64
    }
}

/// The parts of a range that lie in one region each, with its number.
fn by_region(pages: PageRange) -> impl Iterator<Item = (u64, PageRange)> {
    let keys = pages.start.0 / REGION_PAGES..pages.end.0.div_ceil(REGION_PAGES);
    keys.filter_map(move |key| {
        let region = PageRange::new(key * REGION_PAGES, (key + 1) * REGION_PAGES);
        Some((key, region.overlap(pages)?))
    })
}

/// Of a range in one region.
fn slots_of(part: PageRange) -> Range<usize> {
    let first = slot_of(part.start.0);
    first..first + usize::try_from(part.pages()).expect("at most 512")
}

fn slot_of(page: u64) -> usize {
    usize::try_from(page % REGION_PAGES).expect("below 512")
}

/// Adds a run, joined with the one before where they are of one kind and follow each other.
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

/// Drops overlays of which newer ones cover every sector.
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
