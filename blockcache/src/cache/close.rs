//! Clean shutdown: saves the index in a checkpoint ("image") beside the log, so that the next startup skips the replay.
//!
//! Any later append makes a checkpoint stale. Startup therefore durably invalidates the file before using it, and uses
//! it only if the log ends where the checkpoint says (`format/checkpoint.rs`).

use std::path::{Path, PathBuf};
use std::time::Duration;

use world::{Buf, DiskError, DiskErrorKind, File, OpenMode, World};

use super::{Cache, CacheConfig, Reader};
use crate::CacheError;
use crate::format::checkpoint::{Checkpoint, CheckpointHeader};
use crate::format::chunk::Superblock;
use crate::format::record::PAGE;
use crate::log::Log;
use crate::recover::Plan;

/// Attempts, and the pause between them, to find the log idle. Preparing a chunk takes a disk flush.
const LOOKS_MAX: u32 = 20;
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// Checkpoint I/O size. Small enough to go through the page cache, because the file is reread at once.
const PIECE_BYTES: usize = 128 * 1024;

fn file_in(dir: &Path) -> PathBuf {
    dir.join("index")
}

impl<W: World> Cache<W> {
    /// Makes everything durable and saves a checkpoint, which speeds up the next startup unless more writes follow. The
    /// handle stays usable. Fails if the log has stopped.
    pub async fn close(&self) -> Result<(), CacheError> {
        self.shared.is_closed.set(true);
        self.flush().await?;
        for _ in 0..LOOKS_MAX {
            // The next startup would never index data that the checkpoint omits.
            if !self.shared.is_indexed.get() || !self.shared.log.borrow().may_have_image() {
                return Ok(());
            }
            let image = match self.shared.is_reclaiming.get() {
                true => None,
                false => self.shared.log.borrow_mut().image(),
            };
            let Some(image) = image else {
                self.shared.world.sleep(LOOK_EVERY).await;
                self.flush().await?;
                continue;
            };
            if let Err(error) = self.leave(&image).await {
                tracing::info!(%error, "cannot save the cache index: the next start scans the log");
            }
            return Ok(());
        }
        tracing::info!("the cache log is still busy: the next start scans it");
        Ok(())
    }

    /// Writes the checkpoint. The header goes last, because it makes the file valid.
    async fn leave(&self, image: &[u8]) -> Result<(), CacheError> {
        let shared = &self.shared;
        // Capture the superblock generation now: chunks may be reused after the first await.
        let head = CheckpointHeader::new(&shared.superblock.borrow(), image).encode();
        // The checkpoint relies on the footers being durable.
        shared.persist_once().await?;
        let path = file_in(&shared.config.dir);
        let file = shared.world.open(&path, OpenMode::Create).await?;
        let need = (PAGE + image.len()) as u64;
        if file.size().await? < need {
            file.grow(need).await?;
        }
        let mut at = PAGE as u64;
        for piece in image.chunks(PIECE_BYTES) {
            let (_, written) = file.write_at(at, Buf::copy_of(piece)).await;
            written?;
            at += piece.len() as u64;
        }
        let (_, written) = file.write_at(0, Buf::copy_of(&head)).await;
        Ok(written?)
    }
}

/// Loads the checkpoint if it matches the log, and invalidates the file. Errors are only logged, because the log can be
/// replayed instead.
pub(super) async fn remember<W: World>(
    world: &W,
    config: &CacheConfig,
    reader: &Reader<'_, W>,
    (superblock, plan): (&Superblock, &Plan),
) -> Option<Checkpoint> {
    let body = match taken(world, config, superblock).await {
        Ok(body) => body?,
        Err(error) if error.kind == DiskErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(%error, "cannot use the saved cache index; scanning the log instead");
            return None;
        }
    };
    let remembered = Log::remembered(reader.chunk_pages(), &body, plan, world.now())?;
    for place in &remembered.next {
        if !reader.is_end(*place).await {
            return None;
        }
    }
    Some(remembered)
}

/// Reads the checkpoint's body, and durably invalidates the file.
async fn taken<W: World>(
    world: &W,
    config: &CacheConfig,
    superblock: &Superblock,
) -> Result<Option<Vec<u8>>, DiskError> {
    let file = world
        .open(&file_in(&config.dir), OpenMode::Existing)
        .await?;
    let (page, read) = file.read_at(0, Buf::zeroed(PAGE)).await;
    read?;
    let Some(head) = CheckpointHeader::decode(&page) else {
        return Ok(None);
    };
    let body = match head.is_of(superblock) {
        true => body(&file, head.body_bytes).await,
        false => None,
    };
    let (_, written) = file.write_at(0, Buf::zeroed(PAGE)).await;
    written?;
    file.persist().await?;
    Ok(body.filter(|body| head.covers(body)))
}

/// Returns `None` on a read error.
async fn body<F: File>(file: &F, bytes: usize) -> Option<Vec<u8>> {
    let mut body = Vec::with_capacity(bytes);
    let mut piece = Buf::zeroed(PIECE_BYTES.min(bytes));
    while body.len() < bytes {
        piece.set_len(PIECE_BYTES.min(bytes - body.len()));
        let at = (PAGE + body.len()) as u64;
        let (back, read) = file.read_at(at, piece).await;
        read.ok()?;
        body.extend_from_slice(&back);
        piece = back;
    }
    Some(body)
}
