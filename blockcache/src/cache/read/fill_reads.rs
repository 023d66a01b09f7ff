//! Reads cached frames. Page cache hits complete immediately; disk reads are coalesced and run concurrently.
//!
//! One MiB of a randomly overwritten volume spans about a hundred frame fragments. Frames fetched together are adjacent
//! in the log, so about a dozen reads cover them.

use std::ops::Range;

use futures_util::{StreamExt, stream};
use smallvec::SmallVec;
use world::steps::Steps;
use world::{File, World};

use super::pages::{PIECE_BYTES, WAITING_RUNS_MAX};
use crate::cache::shared::Pins;
use crate::cache::siblings::Sibling;
use crate::cache::{Cache, FillKey};
use crate::format::record::PAGE;
use crate::index::Position;
use crate::index::directory::Located;
use crate::log::usage::Access;
use crate::{CacheError, PAGE_BYTES};

/// Largest gap that is cheaper to read through than to skip with a second read.
const GAP_PAGES_MAX: u64 = 4;

/// A request to read pages of a frame into part of a buffer.
#[derive(Clone, Debug)]
pub struct FillRead {
    pub key: FillKey,
    /// Relative to the start of the frame; at most 32.
    pub pages: Range<u32>,
    /// Byte offset in the output buffer.
    pub to: usize,
}

/// A read that needs disk I/O.
struct Waiting<'a, W: World> {
    number: usize,
    found: Found<'a, W>,
    to: Range<usize>,
    _pins: Option<Pins<W>>,
}

struct Found<'a, W: World> {
    /// `None` for this shard's log.
    owner: Option<&'a Sibling<W>>,
    place: Located,
}

impl<W: World> Found<'_, W> {
    /// Orders reads by log and position.
    fn order(&self) -> (Option<usize>, Position) {
        (self.owner.map(|it| it.number), self.place.at)
    }

    /// Verifies pages that have been read. A sibling's chunk is not pinned, so it may have been reused.
    fn check(&self, pages: &[u8]) -> Result<(), CacheError> {
        let is_current = |owner: &Sibling<W>| owner.directory.is_current(&self.place);
        if self.place.has_checksums_of(pages) && self.owner.is_none_or(is_current) {
            return Ok(());
        }
        Err(CacheError::Damaged {
            at: self.place.at.0 * PAGE_BYTES,
            what: "page checksum mismatch",
        })
    }
}

impl<W: World> Cache<W> {
    /// Whether the index has this frame. Does not verify the data.
    pub fn keeps(&self, key: FillKey) -> bool {
        self.shared.search(key, |_, it| it.get(key)).is_some()
    }

    /// Like [`Self::keeps`], for some pages of a frame.
    pub fn keeps_part(&self, key: FillKey, pages: &Range<u32>) -> bool {
        let found = self
            .shared
            .search(key, |_, it| it.with(|index| index.find(key, pages)));
        found.is_some()
    }

    /// Marks a frame as recently read, for callers that use an in-memory copy.
    pub fn renew(&self, key: FillKey) {
        self.note_read(key, &(0..1));
    }

    /// Counts a read of these pages that was served from memory before the frame was cached.
    pub fn note_read(&self, key: FillKey, pages: &Range<u32>) {
        if let Some(found) = self.find(key, pages) {
            self.count(&found, Access::Read(self.tenant));
        }
    }

    /// Treats cached pages as hot although nobody has read them here, so that a scan does not evict them.
    pub fn mark_hot(&self, key: FillKey, pages: &Range<u32>) {
        if let Some(found) = self.locate(key, pages) {
            self.count(&found, Access::Prefetch(self.tenant));
        }
    }

    /// Keeps cached pages ahead of all other volumes' hot pages, for at least ten minutes.
    pub fn pin(&self, key: FillKey, pages: &Range<u32>) {
        if let Some(found) = self.locate(key, pages) {
            self.count(&found, Access::Pin);
        }
    }

    fn count(&self, Found { owner, place }: &Found<'_, W>, access: Access) {
        match owner {
            Some(owner) => owner.directory.report(place.report(access)),
            None => {
                let mut log = self.shared.log.borrow_mut();
                log.update_usage(place.at, place.end.0 - place.at.0, |_, page| {
                    page.after(access)
                });
            }
        }
    }

    /// Copies `pages` (relative to the frame) into `out`. Returns false if the frame is missing or damaged.
    pub async fn filled(&self, key: FillKey, pages: Range<u32>, out: &mut [u8]) -> bool {
        let Some(found) = self.find(key, &pages) else {
            return false;
        };
        self.count(&found, Access::Read(self.tenant));
        let _pins = self.pins(&found);
        self.read_found(&found, out).await
    }

    /// Like [`Self::filled`], but succeeds only if the pages are in memory.
    pub fn filled_now(&self, key: FillKey, pages: &Range<u32>, out: &mut [u8]) -> bool {
        self.find(key, pages)
            .filter(|found| self.read_now(found, out))
            .map(|found| self.count(&found, Access::Read(self.tenant)))
            .is_some()
    }

    /// Batch form of [`Self::filled`]. Returns the indices of the reads that missed, in any order.
    pub async fn all_filled(
        &self,
        reads: impl Iterator<Item = FillRead>,
        out: &mut [u8],
    ) -> Vec<usize> {
        let mut steps = Steps::of(out.len());
        let (mut lacking, mut waiting) = (Vec::new(), SmallVec::<_, 1>::new());
        for (number, FillRead { key, pages, to }) in reads.enumerate() {
            let to = to..to + pages.len() * PAGE;
            steps.before(&self.shared.world, to.len()).await;
            let found = self.find(key, &pages);
            match found.inspect(|found| self.count(found, Access::Read(self.tenant))) {
                None => lacking.push(number),
                Some(found) if self.read_now(&found, &mut out[to.clone()]) => {}
                Some(found) => waiting.push(Waiting {
                    number,
                    _pins: self.pins(&found),
                    found,
                    to,
                }),
            }
        }
        match &mut waiting[..] {
            [] => {}
            [one] => {
                if !self.read_found(&one.found, &mut out[one.to.clone()]).await {
                    lacking.push(one.number);
                }
            }
            // Boxed to keep every request's future small.
            several => Box::pin(self.read_stretches(several, out, &mut lacking)).await,
        }
        lacking
    }

    fn read_now(&self, found: &Found<'_, W>, out: &mut [u8]) -> bool {
        let at = found.place.at.0 * PAGE_BYTES;
        self.file_of(found).read_now(at, out) && found.check(out).is_ok()
    }

    /// Returns false, and forgets the frame, if it cannot be read.
    async fn read_found(&self, found: &Found<'_, W>, out: &mut [u8]) -> bool {
        let read = match found.owner {
            None => self.shared.read_log(found.place.at, out).await,
            Some(_) => Box::pin(self.read_sibling(found, out)).await,
        };
        read.inspect_err(|error| self.lose(found, error)).is_ok()
    }

    async fn read_sibling(&self, found: &Found<'_, W>, out: &mut [u8]) -> Result<(), CacheError> {
        let starts = (found.place.at.0 * PAGE_BYTES..).step_by(PIECE_BYTES);
        for (at, into) in starts.zip(out.chunks_mut(PIECE_BYTES)) {
            let (buf, reader) = self.shared.spares.borrow_mut().take(into.len());
            let (buf, read) = self.file_of(found).read_at(at, buf).await;
            read?;
            into.copy_from_slice(&buf);
            self.shared.spares.borrow_mut().give_back(buf, reader);
        }
        found.check(out)
    }

    async fn read_stretches(
        &self,
        waiting: &mut [Waiting<'_, W>],
        out: &mut [u8],
        lacking: &mut Vec<usize>,
    ) {
        let shared = &self.shared;
        waiting.sort_unstable_by_key(|it| it.found.order());
        let reads = stream::iter(stretches(waiting)).map(|(at, len, near)| async move {
            let (buf, reader) = shared.spares.borrow_mut().take(len);
            let file = self.file_of(&near[0].found);
            let (buf, read) = file.read_at(at.0 * PAGE_BYTES, buf).await;
            (at, near, buf, reader, read)
        });
        let mut reads = reads.buffer_unordered(WAITING_RUNS_MAX);
        while let Some((at, near, buf, reader, read)) = reads.next().await {
            for it in near {
                let bytes = &buf[len(at, it.found.place.at)..][..it.to.len()];
                let read = read.clone().map_err(CacheError::from);
                match read.and_then(|()| it.found.check(bytes)) {
                    Ok(()) => out[it.to.clone()].copy_from_slice(bytes),
                    Err(error) => {
                        self.lose(&it.found, &error);
                        lacking.push(it.number);
                    }
                }
            }
            shared.spares.borrow_mut().give_back(buf, reader);
        }
    }

    fn locate(&self, key: FillKey, pages: &Range<u32>) -> Option<Found<'_, W>> {
        self.shared.search(key, |owner, directory| {
            let place = directory.locate(key, pages)?;
            Some(Found { owner, place })
        })
    }

    /// Locates the pages and records the upcoming read.
    fn find(&self, key: FillKey, pages: &Range<u32>) -> Option<Found<'_, W>> {
        let found = self.locate(key, pages)?;
        if found.owner.is_none() {
            self.shared.expect_read(found.place.at, pages.len() as u64);
        }
        Some(found)
    }

    fn pins(&self, found: &Found<'_, W>) -> Option<Pins<W>> {
        let is_own = found.owner.is_none();
        is_own.then(|| Pins::of(&self.shared, found.place.chunk.no))
    }

    fn file_of<'a>(&'a self, found: &Found<'a, W>) -> &'a W::File {
        found.owner.map_or(&self.shared.file, |it| &it.file)
    }

    fn lose(&self, found: &Found<'_, W>, error: &CacheError) {
        let log = self.shared.log.borrow();
        let directory = found.owner.map_or(&log.fills, |it| &it.directory);
        // Warn once per frame, not per fragment.
        if directory.discard(&found.place) {
            tracing::warn!(%error, "dropping a damaged frame from the cache; it is fetched again");
        }
    }
}

/// Coalesces sorted reads. Yields the start, the byte length and the reads covered.
fn stretches<'a, 'b, W: World>(
    mut rest: &'a [Waiting<'b, W>],
) -> impl Iterator<Item = (Position, usize, &'a [Waiting<'b, W>])> {
    std::iter::from_fn(move || {
        let first = &rest.first()?.found;
        let (at, mut end, mut count) = (first.place.at, first.place.end, 1);
        while let Some(Waiting { found, .. }) = rest.get(count)
            && (found.order().0, found.place.chunk.no) == (first.order().0, first.place.chunk.no)
            && found.place.at.0 <= end.0 + GAP_PAGES_MAX
            && len(at, found.place.end) <= PIECE_BYTES
        {
            (end, count) = (end.max(found.place.end), count + 1);
        }
        Some((at, len(at, end), rest.split_off(..count)?))
    })
}

fn len(from: Position, to: Position) -> usize {
    usize::try_from(to.0 - from.0).expect("in one chunk") * PAGE
}
