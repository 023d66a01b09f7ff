//! The ring file, which holds the newest appends until direct I/O has written them to the log (rule 9).
//!
//! Its pages stay in the page cache and are overwritten in turn, so an append costs one copy and no allocation, and
//! outlives the process. It is never synced: a flush syncs the log. `log/ring.rs` has the layout.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use world::{Buf, DiskError, DiskErrorKind, File, OpenMode, World};

use super::Shared;
use super::open::open_once_free;
use super::read::pages::Reading;
use super::read::scan::{Reader, complete_pages, is_fill};
use crate::CacheError;
use crate::format::record::PAGE;
use crate::log::Staged;
use crate::log::ring::{Piece, SLOTS, slot_of};
use crate::recover::ChunkScan;

fn file_in(dir: &Path) -> PathBuf {
    dir.join("ring")
}

impl<W: World> Shared<W> {
    /// Call this after [`replay`]. Earlier appends go straight to the log.
    pub(super) async fn open_ring(&self) -> Result<(), CacheError> {
        let len = self.ring.borrow().file_bytes();
        let opened = async {
            let path = file_in(&self.config.dir);
            let file = self.world.open(&path, OpenMode::Create).await?;
            if file.size().await? > len {
                file.truncate(len).await?;
            }
            file.grow(len).await?;
            Ok::<_, DiskError>(file)
        };
        match opened.await {
            Ok(file) => drop(self.ring_file.set(file)),
            // The unpublished writes of an existing cache must stay reachable.
            Err(error) if error.kind == DiskErrorKind::Full => tracing::warn!(
                bytes = len,
                "the disk of `cache.dir` has no space for the write ring, so writes wait for the disk; free space and restart (docs/runbooks/cache-disk-full.md)"
            ),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Passes the staged bytes to the kernel, and returns their buffer. Waits while the ring is full.
    pub(super) async fn append(self: &Rc<Self>, staged: &mut Staged) -> Result<Buf, CacheError> {
        let (buf, loans) = (std::mem::take(&mut staged.buf), &staged.loans);
        let Some(ring_file) = self.ring_file.get() else {
            let (buf, written) = self.file.write_lent_at(staged.at, buf, loans).await;
            written?;
            self.written.advance(staged.last_lsn);
            return Ok(buf);
        };
        let slot = slot_of(self.log.borrow().chunk(staged.chunk).ordinal);
        let offset = loop {
            let claimed = self.ring.borrow_mut().claim(slot, staged.at);
            match claimed {
                Ok(offset) => break offset,
                Err(lsn) => self.write_back_to(lsn).await?,
            }
        };
        let (buf, written) = ring_file.write_cached_at(offset, buf, loans).await;
        written?;
        let len = buf.len() as u64;
        self.ring.borrow_mut().appended(slot, len, staged.last_lsn);
        self.write_back();
        Ok(buf)
    }

    /// Waits until the log file has the committed batch `lsn` and all before it.
    pub(super) async fn write_back_to(self: &Rc<Self>, lsn: u64) -> Result<(), CacheError> {
        self.ring.borrow_mut().close_piece();
        self.write_back();
        self.reached(&self.written, lsn).await?;
        self.check()
    }

    /// Makes all committed batches durable with a single write, which is cheaper than a write and an fdatasync. Returns
    /// `None` if some are in the log already, but not durable.
    pub(super) async fn write_back_durably(self: &Rc<Self>) -> Option<Result<(), DiskError>> {
        let is_caught_up = self.written.value() <= self.durable.value();
        let ring_file = self.ring_file.get().filter(|_| is_caught_up)?;
        let piece = self.ring.borrow_mut().take_only()?;
        let (at, source) = (piece.at, piece.source.clone());
        let written = self.file.copy_durably_from(at, ring_file, source).await;
        Some(written.map(|()| {
            self.note_written(&piece);
            self.write_back();
        }))
    }

    /// Starts the writes that are due.
    fn write_back(self: &Rc<Self>) {
        while let Some(piece) = self.next_piece() {
            let shared = Rc::clone(self);
            self.world.spawn(async move {
                shared.write_piece(piece).await;
                shared.write_back();
            });
        }
    }

    fn next_piece(&self) -> Option<Piece> {
        self.check().ok()?;
        self.ring.borrow_mut().take_due()
    }

    async fn write_piece(&self, piece: Piece) {
        let ring_file = self.ring_file.get().expect("the piece is in it");
        let (at, source) = (piece.at, piece.source.clone());
        match self.file.copy_from(at, ring_file, source).await {
            Ok(()) => self.note_written(&piece),
            Err(error) if self.check().is_ok() => Box::pin(self.stop(error)).await,
            Err(_after_the_stop) => {}
        }
    }

    fn note_written(&self, piece: &Piece) {
        if let Some(lsn) = self.ring.borrow_mut().written(piece) {
            self.written.advance(lsn);
        }
    }

    /// The ring file and the offset there, if it holds these bytes of the log.
    fn in_ring(&self, at: u64, len: usize) -> Option<(&W::File, u64)> {
        self.ring_file.get().zip(self.ring.borrow().locate(at, len))
    }

    /// Like [`File::read_now`], for committed data pages.
    pub(super) fn read_bytes_now(&self, at: u64, into: &mut [u8]) -> bool {
        let (file, at) = self.in_ring(at, into.len()).unwrap_or((&self.file, at));
        file.read_now(at, into)
    }

    /// Like [`File::read_at`], for committed data pages.
    pub(super) async fn read_bytes(
        &self,
        reading: Reading,
        at: u64,
        mut buf: Buf,
    ) -> (Buf, Result<(), DiskError>) {
        // Boxed to keep every request's future small.
        if let Some((ring_file, offset)) = self.in_ring(at, buf.len()) {
            let read;
            (buf, read) = Box::pin(ring_file.read_at(offset, buf)).await;
            // If another chunk has taken the slot meanwhile, the log has the pages.
            if self.in_ring(at, buf.len()).is_some() {
                return (buf, read);
            }
        }
        match reading {
            Reading::ForClient => self.file.read_at(at, buf).await,
            Reading::ForSync => Box::pin(self.file.read_once_at(at, buf)).await,
        }
    }
}

/// Copies to the log the complete batches that only the ring has. Recovery then decides which of them count, as for any
/// batch that was not flushed. After a power cut the ring may be stale or torn, which the batches' checksums reveal.
pub(super) async fn replay<W: World>(
    log: &Reader<'_, W>,
    dir: &Path,
    scans: &[ChunkScan],
) -> Result<(), CacheError> {
    let file = match open_once_free(log.world, &file_in(dir), OpenMode::Existing).await {
        Err(error) if error.kind == DiskErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    let slots = file.size().await? / log.chunk_bytes;
    let ring = Reader {
        file: &file,
        from_device: false,
        patient_until: log.patient_until.clone(),
        ..*log
    };
    let headers = scans.iter().filter_map(|it| Some((it.no, it.header?)));
    let mut chunks = Vec::from_iter(headers.filter(|(_, it)| !is_fill(it)));
    chunks.sort_by_key(|(_, it)| std::cmp::Reverse(it.ordinal));
    let mut unsealed = [const { Vec::new() }; SLOTS];
    for (no, header) in chunks {
        // A footer follows the fdatasync that covers its chunk and all older ones (rule 4).
        if log.footer(no, header.life).await?.is_some() {
            break;
        }
        unsealed[slot_of(header.ordinal)].push((no, header.life));
    }
    let len = log.chunk_pages() as usize * PAGE;
    for (slot, chunks) in (0..slots).zip(unsealed).filter(|(_, it)| !it.is_empty()) {
        let image = ring.read_what_can_be(slot * log.chunk_bytes, len).await?;
        for (no, life) in chunks {
            let pages = Vec::from_iter(complete_pages(&image, life));
            restore(log, no, &image, pages).await.inspect_err(|error| {
                tracing::error!(%error, "cannot restore the last unflushed writes from `ring`; free space or copy `cache.dir` to a sound disk, or delete `ring` to give them up (docs/runbooks/fsync-failed.md)");
            })?;
        }
    }
    if log.from_device {
        log.file.persist().await?;
    }
    Ok(())
}

/// Writes those of the image's `pages` that differ in the chunk. The others may be durable, and must stay untouched (rule 6).
async fn restore<W: World>(
    log: &Reader<'_, W>,
    no: u32,
    image: &[u8],
    mut pages: Vec<usize>,
) -> Result<(), CacheError> {
    let Some(last) = pages.last() else {
        return Ok(());
    };
    let chunk = log
        .read_what_can_be(log.start(no), (last + 1) * PAGE)
        .await?;
    pages.retain(|page| image[page * PAGE..][..PAGE] != chunk[page * PAGE..][..PAGE]);
    for run in pages.chunk_by(|page, next| page + 1 == *next) {
        let (at, len) = (run[0] * PAGE, run.len() * PAGE);
        let buf = Buf::copy_of(&image[at..at + len]);
        log.file.write_at(log.start(no) + at as u64, buf).await.1?;
    }
    Ok(())
}
