//! Moves the oldest chunk's unpublished records to the end of the log, so that this chunk and the clean ones after it
//! can be evicted.
//!
//! Chunks are evicted in order (rule 1). A volume that does not publish (fenced, damaged, or unopened since startup)
//! would pin everything after its oldest record and eventually stall all volumes. Relocation runs only while a writer
//! is waiting and a full pass would free at least a quarter of the log. After a pass that unblocks no writer, it stops
//! until the next publish: moving the same records again would only wear the SSD.

use std::rc::Rc;

use world::{Buf, File, World};

use crate::cache::Shared;
use crate::cache::read::scan::Reader;
use crate::cache::shared::Pins;
use crate::format::codec::page_crc;
use crate::format::record::{Crcs, PAGE, Record, Stamp, decay};
use crate::log::{ChunkNo, ChunkState, Dirty, Log, Spare, Written};
use crate::{CacheError, Id, PAGE_BYTES};

/// Largest dirty fraction of the log, in quarters, at which relocation is worthwhile.
const DIRTY_QUARTERS_MAX: u64 = 3;
/// Records without data that fit in one batch: 50 bytes each, in a page with a 32-byte header.
const RECORDS_PER_BATCH: u64 = 64;

impl<W: World> Shared<W> {
    /// Relocates the oldest chunk's unpublished records. Returns whether the chunk is now evictable.
    pub(crate) async fn relocate(self: &Rc<Self>) -> Result<bool, CacheError> {
        let Some(source) = source(&self.log.borrow()) else {
            return Ok(false);
        };
        let records = unpublished(&self.log.borrow(), source);
        tracing::debug!(
            chunk = source,
            records = records.len(),
            "moving unpublished writes to the end of the cache log"
        );
        self.log.borrow_mut().relocated += 1;
        // This reader retries transient disk errors, because a page relocated as lost stays lost.
        let reader = self.reader();
        for (id, record) in records {
            let data = self.raw_pages(source, &record, &reader).await;
            let mut log = self.log.borrow_mut();
            let volume = log.volumes.get_mut(&id);
            // Skip records published or dropped meanwhile. A record that only awaits the sweep would land after its
            // volume's last state record.
            let volume = volume.filter(|volume| record.seq > volume.state.published);
            let Some(now) = volume.and_then(|volume| volume.dirty_at(record.seq)) else {
                continue;
            };
            if now.chunk != source || now.what() != record.what() {
                continue;
            }
            let again = again(&log, id, &record);
            if !log.fits_whole(&again) {
                break;
            }
            log.append_moved(&record, again, &data);
        }
        self.commit_wanted.notify_one();
        let log = self.log.borrow();
        Ok(log.chunk(source).dirty == 0 && log.chunk(source).cuts == 0)
    }

    /// Reads a record's data pages. A page that fails its checksum is marked as lost and keeps its original checksum.
    async fn raw_pages(
        self: &Rc<Self>,
        source: ChunkNo,
        record: &Dirty,
        reader: &Reader<'_, W>,
    ) -> Buf {
        let (at, pages) = match record.what() {
            Written::Pages { pages, at } => (at, pages.pages()),
            Written::Sectors { overlay, .. } => (overlay.at, 1),
            Written::Zeros { .. } => return Buf::zeroed(0),
        };
        let _pins = Pins::of(self, source);
        let len = usize::try_from(pages * PAGE_BYTES).expect("one record");
        let (mut buf, read) = self.file.read_at(at.0 * PAGE_BYTES, Buf::zeroed(len)).await;
        if read.is_err() {
            // Retry page by page: only some may be unreadable.
            for (n, page) in buf.as_chunks_mut::<PAGE>().0.iter_mut().enumerate() {
                let from = (at.0 + n as u64) * PAGE_BYTES;
                match reader.read(from, PAGE).await {
                    Ok(read) => page.copy_from_slice(&read),
                    Err(_) => page.fill(0),
                }
            }
        }
        let is_read = read.is_ok();
        let log = self.log.borrow();
        let first = usize::try_from(log.place_of(at).1).expect("within a chunk");
        let crcs = &log.chunk(source).crcs[first..];
        let mut lost = 0;
        for (page, crc) in buf.as_chunks_mut::<PAGE>().0.iter_mut().zip(crcs) {
            if page_crc(page) != *crc {
                decay(page);
                lost += 1;
            }
        }
        if lost > 0 {
            tracing::error!(
                at = at.0 * PAGE_BYTES,
                pages = lost,
                is_read,
                "unpublished writes are lost: the disk did not return the data written to it (docs/runbooks/fsync-failed.md)"
            );
        }
        buf
    }
}

/// Whether relocation would free enough space.
fn is_worth(log: &Log) -> bool {
    let capacity = log.chunks.len() as u64 * log.chunk_bytes();
    log.dirty_bytes <= capacity / 4 * DIRTY_QUARTERS_MAX && log.relocated < log.chunks.len()
}

/// Whether only cuts prevent evicting or relocating the oldest chunk.
pub(crate) fn is_held_by_cuts(log: &Log) -> bool {
    log.chunks.oldest_writes().is_some_and(|(_, chunk)| {
        let is_held = chunk.state == ChunkState::Sealed && chunk.cuts > 0;
        is_held && (chunk.dirty == 0 || is_worth(log))
    })
}

/// The oldest chunk, if only unpublished records prevent its eviction and relocation is worthwhile.
fn kept_by_records(log: &Log) -> Option<ChunkNo> {
    let (no, oldest) = log.chunks.oldest_writes()?;
    let may = oldest.state == ChunkState::Sealed && oldest.dirty > 0 && oldest.cuts == 0;
    (may && is_worth(log)).then_some(no)
}

/// Like [`kept_by_records`], but only if there is space for the records now.
fn source(log: &Log) -> Option<ChunkNo> {
    let no = kept_by_records(log)?;
    log.has_room(pages_of(log, no), Spare::None).then_some(no)
}

/// Whether relocation is worthwhile but has no space to write to. Records are not split, so long ones waste a few pages
/// in each destination chunk, which eventually exhausts the reserve.
pub(crate) fn lacks_room(log: &Log) -> bool {
    kept_by_records(log).is_some_and(|no| !log.would_fit(pages_of(log, no), Spare::None))
}

/// Pages needed to relocate a chunk's unpublished records.
fn pages_of(log: &Log, chunk: ChunkNo) -> u64 {
    let pages = |(_, record): &(Id, Dirty)| match record.what() {
        Written::Pages { pages, .. } => pages.pages(),
        Written::Sectors { .. } => 1,
        Written::Zeros { .. } => 0,
    };
    let records = unpublished(log, chunk);
    // Each batch needs a header page, even if its records have no data.
    let batches = (records.len() as u64).div_ceil(RECORDS_PER_BATCH);
    records.iter().map(pages).sum::<u64>() + batches
}

fn unpublished(log: &Log, chunk: ChunkNo) -> Vec<(Id, Dirty)> {
    let all = log.volumes.iter();
    all.flat_map(|(id, volume)| volume.dirty.iter().map(|record| (*id, record)))
        .filter(|(_, record)| record.chunk == chunk)
        .map(|(id, record)| (id, record.clone()))
        .collect()
}

/// Rebuilds a dirty record for appending.
fn again(log: &Log, volume: Id, record: &Dirty) -> Record {
    let stamp = Stamp {
        volume,
        epoch: log.volumes[&volume].state.epoch,
        seq: record.seq,
    };
    let crcs = |at, pages: u64| -> Crcs {
        let (chunk, page) = log.place_of(at);
        let first = usize::try_from(page).expect("within a chunk");
        let count = usize::try_from(pages).expect("one record");
        log.chunk(chunk).crcs[first..first + count].into()
    };
    match record.what() {
        Written::Pages { pages, at } => Record::Write {
            stamp,
            start: pages.start,
            crcs: crcs(at, pages.pages()),
        },
        Written::Sectors { page, overlay } => Record::Partial {
            stamp,
            page,
            mask: overlay.mask,
            crc: crcs(overlay.at, 1)[0],
        },
        Written::Zeros { pages } => Record::Zero { stamp, pages },
    }
}
