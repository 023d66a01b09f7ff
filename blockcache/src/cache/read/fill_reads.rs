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
use crate::cache::{Cache, FillKey};
use crate::format::record::PAGE;
use crate::index::Position;
use crate::log::ChunkNo;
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
struct Waiting<W: World> {
    number: usize,
    found: Found,
    to: Range<usize>,
    _pins: Pins<W>,
}

#[derive(Clone, Copy)]
struct Found {
    /// The key of the whole or partial frame.
    key: FillKey,
    chunk: ChunkNo,
    at: Position,
    end: Position,
}

impl<W: World> Cache<W> {
    /// Whether the index has this frame. Does not verify the data.
    pub fn keeps(&self, key: FillKey) -> bool {
        self.shared.log.borrow().fills.get(key).is_some()
    }

    /// Like [`Self::keeps`], for some pages of a frame.
    pub fn keeps_part(&self, key: FillKey, pages: &Range<u32>) -> bool {
        self.shared.log.borrow().fills.find(key, pages).is_some()
    }

    /// Marks a frame as recently read, for callers that use an in-memory copy.
    pub fn renew(&self, key: FillKey) {
        self.note_read(key, &(0..1));
    }

    /// Counts a read of these pages that was served from memory before the frame was cached.
    pub fn note_read(&self, key: FillKey, pages: &Range<u32>) {
        if let Some(found) = self.find(key, pages) {
            self.count(found);
        }
    }

    fn count(&self, Found { at, end, .. }: Found) {
        self.shared
            .log
            .borrow_mut()
            .update_usage(at, end.0 - at.0, |_, page| page.read_by(self.tenant));
    }

    /// Copies `pages` (relative to the frame) into `out`. Returns false if the frame is missing or damaged.
    pub async fn filled(&self, key: FillKey, pages: Range<u32>, out: &mut [u8]) -> bool {
        let Some(found) = self.find(key, &pages) else {
            return false;
        };
        self.count(found);
        let _pins = Pins::of(&self.shared, found.chunk);
        let read = self.shared.read_log(found.at, out).await;
        read.inspect_err(|error| self.lose(found, error)).is_ok()
    }

    /// Like [`Self::filled`], but succeeds only if the pages are in memory.
    pub fn filled_now(&self, key: FillKey, pages: &Range<u32>, out: &mut [u8]) -> bool {
        self.find(key, pages)
            .filter(|found| self.shared.read_now(found.at, out))
            .map(|found| self.count(found))
            .is_some()
    }

    /// Batch form of [`Self::filled`]. Returns the indices of the reads that missed, in any order.
    pub async fn all_filled(
        &self,
        reads: impl Iterator<Item = FillRead>,
        out: &mut [u8],
    ) -> Vec<usize> {
        let (shared, mut steps) = (&self.shared, Steps::of(out.len()));
        let (mut lacking, mut waiting) = (Vec::new(), SmallVec::<[_; 1]>::new());
        for (number, FillRead { key, pages, to }) in reads.enumerate() {
            let to = to..to + pages.len() * PAGE;
            steps.before(&shared.world, to.len()).await;
            match self.find(key, &pages).inspect(|found| self.count(*found)) {
                None => lacking.push(number),
                Some(found) if shared.read_now(found.at, &mut out[to.clone()]) => {}
                Some(found) => waiting.push(Waiting {
                    number,
                    found,
                    to,
                    _pins: Pins::of(shared, found.chunk),
                }),
            }
        }
        match &mut waiting[..] {
            [] => {}
            [one] => {
                if let Err(error) = shared
                    .read_log(one.found.at, &mut out[one.to.clone()])
                    .await
                {
                    self.lose(one.found, &error);
                    lacking.push(one.number);
                }
            }
            // Boxed to keep every request's future small.
            several => Box::pin(self.read_stretches(several, out, &mut lacking)).await,
        }
        lacking
    }

    async fn read_stretches(
        &self,
        waiting: &mut [Waiting<W>],
        out: &mut [u8],
        lacking: &mut Vec<usize>,
    ) {
        let shared = &self.shared;
        waiting.sort_unstable_by_key(|it| it.found.at);
        let reads = stream::iter(stretches(waiting)).map(|(at, len, near)| async move {
            let (buf, reader) = shared.spares.borrow_mut().take(len);
            let (buf, read) = shared.file.read_at(at.0 * PAGE_BYTES, buf).await;
            (at, near, buf, reader, read)
        });
        let mut reads = reads.buffer_unordered(WAITING_RUNS_MAX);
        while let Some((at, near, buf, reader, read)) = reads.next().await {
            for it in near {
                let bytes = &buf[len(at, it.found.at)..][..it.to.len()];
                let read = read.clone().map_err(CacheError::from);
                match read.and_then(|()| shared.check_pages(it.found.at, bytes)) {
                    Ok(()) => out[it.to.clone()].copy_from_slice(bytes),
                    Err(error) => {
                        self.lose(it.found, &error);
                        lacking.push(it.number);
                    }
                }
            }
            shared.spares.borrow_mut().give_back(buf, reader);
        }
    }

    /// Locates the pages and records the upcoming read.
    fn find(&self, key: FillKey, pages: &Range<u32>) -> Option<Found> {
        let mut log = self.shared.log.borrow_mut();
        log.flush_predictor.read();
        let (key, at) = log.fills.find(key, pages)?;
        let chunk = log.place_of(at).0;
        let count = pages.len() as u64;
        self.shared.expect_read(at, count);
        Some(Found {
            key,
            chunk,
            at,
            end: Position(at.0 + count),
        })
    }

    fn lose(&self, found: Found, error: &CacheError) {
        let fills = &mut self.shared.log.borrow_mut().fills;
        // Warn once per frame, not per fragment.
        if fills.get(found.key).is_some() {
            tracing::warn!(%error, "dropping a damaged frame from the cache; it is fetched again");
            fills.remove(found.key, found.at);
        }
    }
}

/// Coalesces reads sorted by position. Yields the start, the byte length and the reads covered.
fn stretches<W: World>(
    mut rest: &[Waiting<W>],
) -> impl Iterator<Item = (Position, usize, &[Waiting<W>])> {
    std::iter::from_fn(move || {
        let first = rest.first()?.found;
        let (mut end, mut count) = (first.end, 1);
        while let Some(Waiting { found, .. }) = rest.get(count)
            && found.chunk == first.chunk
            && found.at.0 <= end.0 + GAP_PAGES_MAX
            && len(first.at, found.end) <= PIECE_BYTES
        {
            (end, count) = (end.max(found.end), count + 1);
        }
        Some((first.at, len(first.at, end), rest.split_off(..count)?))
    })
}

fn len(from: Position, to: Position) -> usize {
    usize::try_from(to.0 - from.0).expect("in one chunk") * PAGE
}
