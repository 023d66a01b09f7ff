//! Reads chunks during recovery: headers, footers, and whole chunks that have no footer.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use world::{Buf, DiskErrorKind, File, Instant, World};

use crate::format::checkpoint::Place;
use crate::format::chunk::{
    Batch, ChunkHeader, ChunkKind, FooterBuilder, SUPERBLOCK_BYTES, Trailer, open_footer,
};
use crate::format::codec::page_crc;
use crate::format::predecessors::{Tag, volumes_of};
use crate::format::record::{
    BATCH_HEAD_BYTES, PAGE, Record, Stamp, is_decayed, open_batch, records,
};
use crate::log::{Chunk, ChunkState};
use crate::recover::ChunkScan;
use crate::{CacheError, Id};

/// Size of the first footer read. It covers the whole footer if the chunk's writes were large.
const FOOTER_READ_BYTES: usize = 16 * 1024;
/// How long recovery or relocation retries failed reads.
const PATIENCE: Duration = Duration::from_secs(5);
const READ_PAUSE: Duration = Duration::from_millis(250);
/// Quick attempts per read after `PATIENCE` expires, so that intermittent disk errors do not lose data.
const READS_LATE: u32 = 4;
const READ_PAUSE_LATE: Duration = Duration::from_millis(5);
/// Concurrent reads. Recovery needs thousands, and the device serves them in parallel.
pub(crate) const READS_MAX: usize = 32;

/// A retrying reader for recovery and relocation.
pub(crate) struct Reader<'a, W: World> {
    pub(crate) world: &'a W,
    pub(crate) file: &'a W::File,
    pub(crate) chunk_bytes: u64,
    /// Bypass the page cache: after a failed write or fsync, it may hold data that the device never got (rule 8).
    pub(crate) from_device: bool,
    /// The retry deadline, set at the first error and shared by all reads.
    pub(crate) patient_until: Cell<Option<Instant>>,
}

impl<W: World> Reader<'_, W> {
    /// Retries I/O errors to survive a brief disk outage. Data that stays unreadable counts as lost, and its space is
    /// reused.
    pub(crate) async fn read(&self, at: u64, len: usize) -> Result<Buf, CacheError> {
        let mut late = 0;
        loop {
            let buf = Buf::zeroed(len);
            let (buf, read) = if self.from_device {
                self.file.read_device_at(at, buf).await
            } else {
                self.file.read_at(at, buf).await
            };
            let Err(error) = read else {
                return Ok(buf);
            };
            if !matches!(error.kind, DiskErrorKind::Io(_)) {
                return Err(error.into());
            }
            let now = self.world.now();
            let until = self.patient_until.get().unwrap_or(now + PATIENCE);
            self.patient_until.set(Some(until));
            if now < until {
                self.world.sleep(READ_PAUSE).await;
                continue;
            }
            late += 1;
            if late == READS_LATE {
                return Err(error.into());
            }
            self.world.sleep(READ_PAUSE_LATE).await;
        }
    }

    /// A copy of this reader that bypasses the page cache.
    pub(crate) fn of_device(&self) -> Self {
        Self {
            from_device: true,
            patient_until: self.patient_until.clone(),
            ..*self
        }
    }

    /// Returns unreadable pages as zeros, which then fail the batch's checksums.
    pub(crate) async fn read_what_can_be(&self, at: u64, len: usize) -> Result<Buf, CacheError> {
        match self.read(at, len).await {
            Err(error) if is_unreadable(&error) => {}
            other => return other,
        }
        let mut whole = Buf::zeroed(len);
        let mut unreadable = 0;
        for (n, page) in whole.as_chunks_mut::<PAGE>().0.iter_mut().enumerate() {
            match self.read(at + (n * PAGE) as u64, PAGE).await {
                Ok(bytes) => page.copy_from_slice(&bytes),
                Err(error) if is_unreadable(&error) => {
                    unreadable += 1;
                    tracing::debug!(%error, at, page = n, "unreadable page in the cache log");
                }
                Err(error) => return Err(error),
            }
        }
        // Recovery reports the consequences once, after reading the whole log. The per-page reads may all have
        // succeeded.
        if unreadable > 0 {
            tracing::warn!(at, pages = unreadable, "unreadable pages in the cache log");
        }
        Ok(whole)
    }

    /// The error for two reads of a chunk that disagree.
    pub(crate) fn changed(&self, no: u32) -> CacheError {
        CacheError::Damaged {
            at: self.start(no),
            what: "the disk returned different data on a second read; restart the server",
        }
    }

    /// The chunk's byte offset in the log.
    pub(crate) fn start(&self, no: u32) -> u64 {
        SUPERBLOCK_BYTES + u64::from(no) * self.chunk_bytes
    }

    pub(crate) fn chunk_pages(&self) -> u32 {
        u32::try_from(self.chunk_bytes / PAGE as u64).expect("bounded")
    }

    /// Whether no batch with this life ID starts at or after `page`. For an unused chunk, one page is enough to check.
    pub(crate) async fn is_end(&self, (no, page, life): Place) -> bool {
        let pages = if page > 1 {
            self.chunk_pages() - page
        } else {
            1
        };
        let at = self.start(no) + u64::from(page) * PAGE as u64;
        let len = usize::try_from(pages).expect("within a chunk") * PAGE;
        let read = self.read(at, len).await;
        // On a read error, leave the decision to the replay.
        read.is_ok_and(|rest| {
            let mut pages = rest.as_chunks::<PAGE>().0.iter();
            pages.all(|page| open_batch(page, life).is_none())
        })
    }

    /// Reads one chunk's header.
    pub(crate) async fn scan_head(&self, no: u32) -> Result<ChunkScan, CacheError> {
        let page = match self.read(self.start(no), PAGE).await {
            Ok(page) => page,
            // Treat an unreadable chunk as missing. The other chunks determine whether data was lost.
            Err(error) if is_unreadable(&error) => {
                tracing::warn!(%error, chunk = no, "unreadable chunk in the cache log");
                return Ok(ChunkScan {
                    no,
                    header: None,
                    is_doubtful: true,
                });
            }
            Err(error) => return Err(error),
        };
        let header = ChunkHeader::decode(&page);
        Ok(ChunkScan {
            no,
            header,
            is_doubtful: header.is_none() && page.iter().any(|byte| *byte != 0),
        })
    }

    fn first_of_footer(&self) -> usize {
        FOOTER_READ_BYTES.min(usize::try_from(self.chunk_bytes).expect("bounded") / 2)
    }

    /// The batches of a sealed chunk, or `None` if it has no valid footer.
    pub(crate) async fn footer(&self, no: u32, life: Id) -> Result<Option<Vec<Batch>>, CacheError> {
        let end = self.start(no) + self.chunk_bytes;
        let first = self.first_of_footer();
        let tail = match self.read(end - first as u64, first).await {
            Ok(tail) => tail,
            // Treat the footer as absent: the batch headers have the same information.
            Err(error) if is_unreadable(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        let chunk_len = usize::try_from(self.chunk_bytes).expect("bounded");
        let Some(trailer) = Trailer::peek(&tail[first - PAGE..], chunk_len) else {
            return Ok(None);
        };
        let len = trailer.footer_bytes();
        if len <= first {
            return Ok(open_footer(&tail[first - len..], life));
        }
        match self.read(end - len as u64, len).await {
            Ok(whole) => Ok(open_footer(&whole, life)),
            Err(error) if is_unreadable(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The batches of a chunk whose data the store has too. A fill chunk that was open at a crash has no footer, and
    /// yields its valid prefix.
    pub(crate) async fn batches(&self, no: u32, life: Id, kind: ChunkKind) -> Option<Vec<Batch>> {
        let footer = self.footer(no, life).await.ok()?;
        if footer.is_some() || kind != ChunkKind::Fills || self.is_end((no, 1, life)).await {
            return footer;
        }
        let chunk = self
            .read(self.start(no), self.chunk_pages() as usize * PAGE)
            .await
            .ok()?;
        let batch_at = |page: u32| sound_batch(&chunk, page as usize, life, 0).map(|it| it.0);
        Some(
            std::iter::successors(Some(batch_at(1)?), |it| batch_at(it.page + it.pages()))
                .collect(),
        )
    }

    /// The volumes with records in the `lost` batches, if a header in this chunk names them.
    pub(crate) async fn volumes_of(
        &self,
        no: u32,
        life: Id,
        lost: std::ops::Range<u64>,
    ) -> Result<Option<BTreeSet<Tag>>, CacheError> {
        let chunk = self
            .read_what_can_be(self.start(no), self.chunk_pages() as usize * PAGE)
            .await?;
        Ok(chunk.as_chunks::<PAGE>().0.iter().find_map(|page| {
            let (head, descriptors) = open_batch(page, life)?;
            volumes_of(
                &lost,
                head.lsn,
                &page[BATCH_HEAD_BYTES + descriptors.len()..],
            )
        }))
    }

    /// Scans a chunk without a footer while its batches are valid and numbered consecutively from `expected`. The scan
    /// skips corrupt batches if a later one proves that they were durable.
    pub(crate) async fn scan(
        &self,
        no: u32,
        life: Id,
        expected: Option<u64>,
        last_lsn_max: u64,
    ) -> Result<Scanned, CacheError> {
        let len = usize::try_from(self.chunk_bytes).expect("bounded");
        let chunk = self.read_what_can_be(self.start(no), len).await?;
        // Valid headers after a break still record what was durable when they were written.
        let heads = chunk
            .as_chunks::<PAGE>()
            .0
            .iter()
            .filter_map(|page| open_batch(page, life));
        let durable_lsn = heads.map(|(head, _)| head.durable_lsn).max().unwrap_or(0);
        let mut scanned = Scanned {
            durable_lsn,
            ..Scanned::default()
        };
        let mut next = expected;
        let mut page = 1;
        if expected.is_none()
            && let Some(later) = headless(&chunk, life, durable_lsn)
        {
            page = later;
            scanned.is_headless = true;
        }
        while let Some((batch, descriptors)) =
            (page..len / PAGE).find_map(|page| sound_batch(&chunk, page, life, durable_lsn))
        {
            let is_next = batch.page as usize == page && next.is_none_or(|next| next == batch.lsn);
            let follows_loss =
                next.is_some_and(|next| next < batch.lsn) && batch.lsn <= durable_lsn + 1;
            if !is_next && !follows_loss || batch.lsn > last_lsn_max {
                break;
            }
            next = Some(batch.lsn + 1);
            page = (batch.page + batch.pages()) as usize;
            scanned.footer.add(batch.lsn, batch.page, descriptors);
            if batch.lsn <= durable_lsn {
                let stamps = corrupt_records(&chunk, &batch).filter_map(Record::stamp);
                scanned.corrupt.extend(stamps.map(|it| (batch.lsn, it)));
            }
            scanned.batches.push(batch);
        }
        Ok(scanned)
    }
}

/// Whether this is an I/O error, which may affect only the requested range.
pub(crate) fn is_unreadable(error: &CacheError) -> bool {
    matches!(error, CacheError::Disk(error) if matches!(error.kind, DiskErrorKind::Io(_)))
}

/// The valid part of a chunk without a footer.
#[derive(Debug, Default)]
pub(crate) struct Scanned {
    pub(crate) batches: Vec<Batch>,
    pub(crate) footer: FooterBuilder,
    /// The highest durable batch number in any valid header, including those after a break.
    pub(crate) durable_lsn: u64,
    /// The chunk's first batches were durable but are lost.
    pub(crate) is_headless: bool,
    /// The writes in `batches` that have a corrupt page, each with its LSN.
    pub(crate) corrupt: Vec<(u64, Stamp)>,
}

/// The page of the first valid batch, if an earlier one was durable but is corrupt. A torn tail cannot cause that.
fn headless(chunk: &[u8], life: Id, durable_lsn: u64) -> Option<usize> {
    let (first, _) =
        (1..chunk.len() / PAGE).find_map(|page| sound_batch(chunk, page, life, durable_lsn))?;
    (first.page > 1 && durable_lsn + 1 >= first.lsn).then_some(first.page as usize)
}

/// The batch whose header is at `page` and its descriptors, unless the header is corrupt or the batch may be torn.
///
/// A batch up to `durable_lsn` cannot be torn. It stays valid despite a corrupt data page, which would otherwise
/// cost every volume its later writes. Reads verify each page again.
fn sound_batch(chunk: &[u8], page: usize, life: Id, durable_lsn: u64) -> Option<(Batch, &[u8])> {
    let header = chunk.get(page * PAGE..(page + 1) * PAGE)?;
    let (head, descriptors) = open_batch(header, life)?;
    let batch = Batch {
        lsn: head.lsn,
        page: u32::try_from(page).ok()?,
        records: records(descriptors)?,
    };
    chunk.get(..(page + batch.pages() as usize) * PAGE)?;
    let is_complete = batch.lsn <= durable_lsn || corrupt_records(chunk, &batch).next().is_none();
    is_complete.then_some((batch, descriptors))
}

/// The page numbers of all complete batches with this life ID, whatever lies between them.
pub(crate) fn complete_pages(chunk: &[u8], life: Id) -> impl Iterator<Item = usize> {
    let next = move |from: usize| {
        let mut pages = from..chunk.len() / PAGE;
        let (batch, _) = pages.find_map(|page| sound_batch(chunk, page, life, 0))?;
        Some(batch.page as usize..(batch.page + batch.pages()) as usize)
    };
    std::iter::successors(next(1), move |pages| next(pages.end)).flatten()
}

/// The records with a data page that is not as it was written. A relocated record appears as its original.
fn corrupt_records<'a>(chunk: &'a [u8], batch: &'a Batch) -> impl Iterator<Item = &'a Record> {
    batch.placed().filter_map(|(first, record)| {
        let (record, is_moved) = match record {
            Record::Moved(original) => (&**original, true),
            _ => (record, false),
        };
        let mut pages = chunk
            .as_chunks::<PAGE>()
            .0
            .iter()
            .skip(first as usize)
            .zip(record.crcs());
        pages
            .any(|(page, crc)| page_crc(page) != *crc && !(is_moved && is_decayed(page)))
            .then_some(record)
    })
}

/// A chunk's state after recovery.
pub(crate) fn recovered(header: &ChunkHeader, age: u64, written: u32) -> Chunk {
    Chunk {
        state: ChunkState::Sealed,
        kind: header.kind,
        life: header.life,
        ordinal: header.ordinal,
        age,
        written,
        ..Chunk::free()
    }
}

/// Fill chunks have their own ordinal sequence.
pub(crate) fn is_fill(header: &ChunkHeader) -> bool {
    header.kind == ChunkKind::Fills
}
