//! Which pages of a file the page cache holds, as far as its one user can tell, and which go at the bound. Pure.
//!
//! Only a guess, on which no byte depends: the kernel takes pages back without a word, and keeps those of the process
//! before. It serves two ends. A read of what is not there goes to the ring, together with others, and does not ring the
//! device by itself. And a log that is only written does not push everything else out of the machine's memory.
//!
//! Stretches go by second chance (Corbató: "A paging experiment with the Multics system", 1968). A client earns it, by wanting
//! a page that is there. A sync does not: it reads pages just before nobody needs them any more.
//!
//! Below the bound, what is written takes the place of what is spent: published, and read by no client. So a writer's pages go
//! round, and the page cache holds what is unpublished and what is read (`docs/internals/cache.md`).
//!
//! Pages come in only when they are asked for again (the doorkeeper of Einziger, Friedman, Manes: "TinyLFU", 2017). A guest has
//! a page cache of its own, and reads most pages once. Each would pay for a place here, which costs as much as the read, and at the bound
//! push out what others read often. But short reads of what the process before may have left there go through it while it has room.

use std::collections::VecDeque;
use std::ops::Range;

use crate::buf::PAGE_BYTES;

const PAGE: u64 = PAGE_BYTES as u64;
const WORD_PAGES: u64 = u64::BITS as u64;
const WORDS: usize = 8;
/// What goes at once: 2 MiB, the largest piece of the page cache, so that none lies across two.
const STRETCH_PAGES: u64 = WORD_PAGES * WORDS as u64;
/// The newest spent ones stay, 256 MiB: what was written a moment ago may be read yet.
const SPENT_KEPT: usize = 128;
/// Pages that a writer may be ahead of those that go for them. Of a load that found nothing spent, no more is made up for.
const OWED_PAGES_MAX: u64 = 8 * STRETCH_PAGES;
/// Of a read for which a place costs several times as much as the device.
pub(super) const LONG_BYTES_MIN: u64 = 64 << 10;

#[derive(Debug)]
pub(super) struct Resident {
    stretches: Vec<Stretch>,
    /// Those that hold pages, the next to be looked at first.
    clock: VecDeque<usize>,
    /// Those that were spent, the oldest first. Each is here once at most.
    spent: VecDeque<usize>,
    /// Written since as many that were spent have gone.
    owed_pages: u64,
    pages: u64,
    pages_max: u64,
    /// Pages that were turned away since the last were forgotten.
    refusals: u64,
    /// Fdatasyncs that have begun, and the last of them that has ended.
    persists_begun: u64,
    persists_ended: u64,
}

#[derive(Clone, Debug, Default)]
struct Stretch {
    /// A bit for each page that came into memory: what counts for the bound.
    held: [u64; WORDS],
    /// Those of them that were seen since the kernel was last found to have taken some.
    seen: [u64; WORDS],
    /// Those that were asked for, and turned away.
    refused: [u64; WORDS],
    /// The fdatasync behind which none of them is dirty.
    clean_after: u64,
    /// Since its last chance.
    is_wanted: bool,
    is_in_clock: bool,
    /// Since it was last written.
    is_spent: bool,
    is_among_spent: bool,
    /// This process has written it past the page cache, or had it dropped: it holds nothing of the one before.
    is_own: bool,
}

impl Resident {
    /// Of a file of which nothing is known, and all may stay.
    pub(super) fn new() -> Self {
        Self {
            stretches: Vec::new(),
            clock: VecDeque::new(),
            spent: VecDeque::new(),
            owed_pages: 0,
            pages: 0,
            pages_max: u64::MAX,
            refusals: 0,
            persists_begun: 0,
            persists_ended: 0,
        }
    }

    pub(super) fn bound(&mut self, bytes_max: u64) {
        self.pages_max = bytes_max / PAGE;
    }

    /// Whether a read of these bytes is likely to need no device.
    pub(super) fn has(&self, bytes: Range<u64>) -> bool {
        words(bytes).all(|(number, word, mask)| {
            self.stretches
                .get(number)
                .is_some_and(|it| it.seen[word] & mask == mask)
        })
    }

    /// Whether none of them came into memory, or all have left it. One that is only in doubt may be dirty: a direct read would have it
    /// written first, and hold up writes meanwhile.
    pub(super) fn lacks(&self, bytes: Range<u64>) -> bool {
        words(bytes).all(|(number, word, mask)| {
            let stretch = self.stretches.get(number);
            stretch.is_none_or(|it| it.held[word] & mask == 0)
        })
    }

    /// Whether these bytes, which need the device, are to be read through the page cache.
    pub(super) fn admits(&mut self, bytes: Range<u64>) -> bool {
        // All without a bound: a start is to see what the process before left in memory (rule 8).
        if self.pages_max == u64::MAX || !self.lacks(bytes.clone()) {
            return true;
        }
        // Room is made a stretch at a time.
        let has_room = self.pages + STRETCH_PAGES <= self.pages_max;
        let is_own =
            |(number, ..): (usize, _, _)| self.stretches.get(number).is_some_and(|it| it.is_own);
        if has_room && bytes.end - bytes.start < LONG_BYTES_MIN && !words(bytes.clone()).any(is_own)
        {
            return true;
        }
        // One that comes again after more others than there is room for would not have stayed.
        if self.refusals >= self.pages_max {
            self.refusals = 0;
            for stretch in &mut self.stretches {
                stretch.refused = [0; WORDS];
            }
        }
        let mut is_again = false;
        for (number, word, mask) in words(bytes) {
            let refused = &mut stretch(&mut self.stretches, number).refused[word];
            is_again |= *refused & mask != 0;
            self.refusals += u64::from((mask & !*refused).count_ones());
            *refused |= mask;
        }
        is_again
    }

    /// They went through the page cache.
    pub(super) fn used(&mut self, bytes: Range<u64>) {
        for (number, word, mask) in words(bytes) {
            let stretch = stretch(&mut self.stretches, number);
            self.pages += u64::from((mask & !stretch.held[word]).count_ones());
            stretch.held[word] |= mask;
            stretch.seen[word] |= mask;
            if !std::mem::replace(&mut stretch.is_in_clock, true) {
                self.clock.push_back(number);
            }
        }
    }

    /// They are dirty: told to go, they would stay, and count no more.
    pub(super) fn dirtied(&mut self, bytes: Range<u64>) {
        for (number, word, mask) in words(bytes) {
            let stretch = stretch(&mut self.stretches, number);
            (stretch.clean_after, stretch.is_spent) = (self.persists_begun + 1, false);
            let new = u64::from((mask & !stretch.held[word]).count_ones());
            self.owed_pages = OWED_PAGES_MAX.min(self.owed_pages + new);
        }
    }

    /// Nobody is likely to read them again, unless a client has. Holds for the stretches of which they are the greater part.
    pub(super) fn spent(&mut self, bytes: Range<u64>) {
        let nearest = |at: u64| (at / PAGE + STRETCH_PAGES / 2) / STRETCH_PAGES;
        let [first, end] = [bytes.start, bytes.end].map(nearest).map(usize::try_from);
        for number in first.unwrap_or(usize::MAX)..end.unwrap_or(0) {
            let stretch = self.stretches.get_mut(number);
            if let Some(stretch) = stretch.filter(|it| it.held != [0; WORDS]) {
                stretch.is_spent = true;
                if !std::mem::replace(&mut stretch.is_among_spent, true) {
                    self.spent.push_back(number);
                }
            }
        }
    }

    /// An fdatasync begins; returns its number.
    pub(super) fn persists(&mut self) -> u64 {
        self.persists_begun += 1;
        self.persists_begun
    }

    pub(super) fn persisted(&mut self, number: u64) {
        self.persists_ended = self.persists_ended.max(number);
    }

    /// A client is about to read them.
    pub(super) fn wanted(&mut self, bytes: Range<u64>) {
        for (number, word, mask) in words(bytes) {
            if let Some(stretch) = self.stretches.get_mut(number) {
                stretch.is_wanted |= mask & stretch.held[word] != 0;
            }
        }
    }

    /// They were written past the page cache, which drops what it had there.
    pub(super) fn bypassed(&mut self, bytes: Range<u64>) {
        for (number, word, mask) in words(bytes) {
            let stretch = stretch(&mut self.stretches, number);
            self.pages -= u64::from((mask & stretch.held[word]).count_ones());
            stretch.held[word] &= !mask;
            stretch.seen[word] &= !mask;
            (stretch.is_own, stretch.is_spent) = (true, false);
        }
    }

    /// Some of them were not there after all, so their neighbours are in doubt as well.
    pub(super) fn missed(&mut self, bytes: Range<u64>) {
        for (number, _, _) in words(bytes) {
            if let Some(stretch) = self.stretches.get_mut(number) {
                stretch.seen = [0; WORDS];
            }
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.pages > self.pages_max
    }

    /// Whether something that is spent is to go for what was written.
    pub(super) fn owes(&self) -> bool {
        self.owed_pages >= STRETCH_PAGES && self.spent.len() > SPENT_KEPT
    }

    /// The bytes that are to go next, and count as gone; none within the bound if nothing is owed, or if all are dirty.
    pub(super) fn victim(&mut self) -> Option<Range<u64>> {
        let number = self.next_spent().or_else(|| self.next_in_clock())?;
        let stretch = &mut self.stretches[number];
        let held: u32 = stretch.held.iter().map(|word| word.count_ones()).sum();
        *stretch = Stretch {
            is_own: true,
            is_in_clock: stretch.is_in_clock,
            is_among_spent: stretch.is_among_spent,
            ..Stretch::default()
        };
        self.pages -= u64::from(held);
        self.owed_pages = self.owed_pages.saturating_sub(held.into());
        let start = number as u64 * STRETCH_PAGES * PAGE;
        Some(start..start + STRETCH_PAGES * PAGE)
    }

    /// At the bound the newest of them go too, before anything that is unpublished or was read.
    fn next_spent(&mut self) -> Option<usize> {
        while self.owes() || self.is_over() {
            let number = self.spent.pop_front()?;
            let stretch = &mut self.stretches[number];
            stretch.is_among_spent = false;
            let is_clean = stretch.clean_after <= self.persists_ended;
            if stretch.is_spent && !stretch.is_wanted && is_clean {
                return Some(number);
            }
        }
        None
    }

    fn next_in_clock(&mut self) -> Option<usize> {
        if !self.is_over() {
            return None;
        }
        // Twice around: each that is spared has used its chance by then.
        for _ in 0..2 * self.clock.len() {
            let number = self.clock.pop_front()?;
            let stretch = &mut self.stretches[number];
            if std::mem::take(&mut stretch.is_wanted) || stretch.clean_after > self.persists_ended {
                self.clock.push_back(number);
                continue;
            }
            stretch.is_in_clock = false;
            if stretch.held != [0; WORDS] {
                return Some(number);
            }
        }
        None
    }
}

fn stretch(stretches: &mut Vec<Stretch>, number: usize) -> &mut Stretch {
    if stretches.len() <= number {
        stretches.resize_with(number + 1, Stretch::default);
    }
    &mut stretches[number]
}

/// The pages that the bytes touch: stretch, word of it, and bits of that.
fn words(bytes: Range<u64>) -> impl Iterator<Item = (usize, usize, u64)> {
    let (first, end) = match bytes.is_empty() {
        true => (0, 0),
        false => (bytes.start / PAGE, bytes.end.div_ceil(PAGE)),
    };
    (first / WORD_PAGES..end.div_ceil(WORD_PAGES)).map(move |word| {
        let base = word * WORD_PAGES;
        let (from, to) = (first.saturating_sub(base), (end - base).min(WORD_PAGES));
        let mask = u64::MAX >> (WORD_PAGES - (to - from)) << from;
        let word = usize::try_from(word).expect("this runs on 64-bit machines");
        (word / WORDS, word % WORDS, mask)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRETCH: u64 = STRETCH_PAGES * PAGE;

    fn stretch(number: u64) -> Range<u64> {
        number * STRETCH..(number + 1) * STRETCH
    }

    #[test]
    fn pages_are_known_one_by_one() {
        let mut resident = Resident::new();
        resident.used(63 * PAGE + 1..600 * PAGE + 1);
        resident.bypassed(100 * PAGE..130 * PAGE);
        for page in 0..2000 {
            let is_there = (63..100).contains(&page) || (130..601).contains(&page);
            assert_eq!(
                resident.has(page * PAGE..(page + 1) * PAGE),
                is_there,
                "{page}"
            );
        }
        assert_eq!(resident.pages, 37 + 471);
        assert!(!resident.has(99 * PAGE..101 * PAGE));
    }

    #[test]
    fn what_a_client_reads_now_and_then_outlives_what_a_flood_writes_and_its_sync_reads() {
        let mut resident = Resident::new();
        resident.bound(3 * STRETCH);
        resident.used(stretch(0));
        for number in 1..20 {
            resident.wanted(number * PAGE..(number + 1) * PAGE);
            resident.used(stretch(number));
            resident.used(stretch(number));
            assert_ne!(resident.victim(), Some(stretch(0)));
        }
        let victims = (20..26).map(|number| {
            resident.used(stretch(number));
            resident.victim()
        });
        let gone: Vec<_> = victims.collect();
        assert!(gone.contains(&Some(stretch(0))), "nobody reads it any more");
    }

    /// Writes a stretch as the file does, and makes it durable. Returns what goes for it.
    fn write(resident: &mut Resident, number: u64) -> Vec<u64> {
        resident.dirtied(stretch(number));
        resident.used(stretch(number));
        let persist = resident.persists();
        resident.persisted(persist);
        let victims = std::iter::from_fn(|| resident.victim());
        victims.map(|it| it.start / STRETCH).collect()
    }

    #[test]
    fn a_writer_takes_the_place_of_what_is_published_and_was_not_read() {
        let (mut resident, all) = (Resident::new(), 2 * SPENT_KEPT as u64);
        for number in 0..all {
            assert_eq!(write(&mut resident, number), [0; 0], "all is unpublished");
        }
        // As chunks lie, behind the superblock.
        resident.wanted(stretch(1));
        resident.spent(16 * PAGE..all * STRETCH + 16 * PAGE);
        resident.bypassed(2 * STRETCH..2 * STRETCH + PAGE);
        resident.dirtied(3 * STRETCH..3 * STRETCH + PAGE);
        assert_eq!(write(&mut resident, all), [0, 4, 5, 6, 7, 8, 9, 10]);
        assert_eq!(write(&mut resident, all + 1), [11], "one for one");
        assert_eq!(write(&mut resident, all + 1), [0; 0], "it had its place");
        let gone = (all + 2..4 * all).flat_map(|number| write(&mut resident, number));
        assert_eq!(gone.last(), Some(all - 1 - SPENT_KEPT as u64));
        assert!(resident.has(stretch(1)) && !resident.has(stretch(0)));
    }

    #[test]
    fn at_the_bound_what_is_spent_goes_before_what_a_sync_has_yet_to_read() {
        let mut resident = Resident::new();
        resident.bound(2 * STRETCH);
        (0..2).for_each(|number| assert_eq!(write(&mut resident, number), [0; 0]));
        resident.spent(stretch(1));
        let gone = [2, 3, 4].map(|number| write(&mut resident, number));
        assert_eq!(gone, [[1], [0], [2]]);
    }

    #[test]
    fn what_is_dirty_goes_only_behind_an_fdatasync_that_began_later() {
        let mut resident = Resident::new();
        resident.bound(0);
        let early = resident.persists();
        resident.used(0..2 * STRETCH);
        resident.dirtied(stretch(0));
        resident.wanted(stretch(1));
        resident.persisted(early);
        assert_eq!(
            [resident.victim(), resident.victim()],
            [Some(stretch(1)), None]
        );
        let late = resident.persists();
        resident.persisted(late);
        assert_eq!(resident.victim(), Some(stretch(0)));
    }

    #[test]
    fn a_first_read_earns_no_chance() {
        let mut resident = Resident::new();
        resident.bound(STRETCH);
        resident.used(0..PAGE);
        resident.wanted(PAGE..STRETCH);
        resident.used(PAGE..STRETCH);
        resident.used(stretch(1));
        assert_eq!(resident.victim(), Some(stretch(0)));
    }

    #[test]
    fn at_the_bound_a_page_comes_in_when_it_is_asked_for_again_soon() {
        let page = |number: u64| number * PAGE..(number + 1) * PAGE;
        let mut resident = Resident::new();
        resident.bound(2 * STRETCH);
        resident.used(stretch(0));
        resident.used(stretch(1));
        assert!(!resident.admits(page(5000)) && resident.admits(page(5000)));
        resident.missed(page(0));
        assert!(resident.admits(page(1)), "it has its place");
        assert!(!resident.admits(stretch(20)) && resident.admits(stretch(20)));
        assert!(!(30..40).any(|number| resident.admits(stretch(number))));
        assert!(resident.admits(2 * STRETCH - PAGE..3 * STRETCH), "in part");
        for _round in 0..3 {
            let mut scan = 6000..6000 + 5 * STRETCH_PAGES;
            assert!(!scan.any(|number| resident.admits(page(number))));
        }
    }

    #[test]
    fn a_read_comes_in_at_its_second_time_although_there_is_room() {
        let mut resident = Resident::new();
        assert!(resident.admits(stretch(2)), "there is no bound yet");
        resident.bound(100 * STRETCH);
        assert!(
            resident.admits(0..PAGE),
            "the process before may have left it"
        );
        resident.bypassed(stretch(0));
        assert!(!resident.admits(0..PAGE) && resident.admits(0..PAGE));
        assert!(!resident.admits(stretch(1)) && resident.admits(stretch(1)));
    }

    #[test]
    fn what_is_in_doubt_counts_for_the_bound_still() {
        let mut resident = Resident::new();
        resident.used(stretch(0));
        resident.missed(0..PAGE);
        assert!(!resident.has(9 * PAGE..10 * PAGE));
        resident.bound(STRETCH / 2);
        assert_eq!(resident.victim(), Some(stretch(0)));
    }
}
