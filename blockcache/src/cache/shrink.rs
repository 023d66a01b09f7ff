//! Frees the space of a log that is larger than its configured size.
//!
//! Write chunks can only leave in log order (rule 1), which is not their order in the file. So the whole log is dropped, at a
//! start that finds every volume published and detached. The superblock stays, because roots know this node by its cache ID.

use world::{File, World};

use super::open::{check_size, chunk_bytes_for, write_superblock};
use super::tasks::OVERGROWN_CHUNKS_MAX;
use super::{Cache, CacheConfig};
use crate::CacheError;
use crate::format::chunk::{SUPERBLOCK_BYTES, Superblock};

impl<W: World> Cache<W> {
    /// Runs after recovery, before any task starts. Returns true if the file must be recovered again.
    pub(super) async fn empty_if_oversized(&self) -> Result<bool, CacheError> {
        let (shared, config) = (&self.shared, &self.shared.config);
        let (superblock, bytes_max) = (*shared.superblock.borrow(), config.size_bytes_max);
        let chunk_bytes = u64::from(superblock.chunk_bytes);
        let bytes = shared.log.borrow().chunks.len() as u64 * chunk_bytes;
        // A log that grew a little to publish its writes is not worth a cold cache.
        if bytes <= bytes_max + (OVERGROWN_CHUNKS_MAX * chunk_bytes).min(bytes_max / 8) {
            return Ok(false);
        }
        let in_use = shared
            .log
            .borrow()
            .volumes
            .values()
            .find(|it| !it.is_idle())
            .map(|it| it.state.name.clone());
        if in_use.is_some() || superblock.stopped || superblock.damaged || superblock.forgot {
            tracing::warn!(
                bytes,
                bytes_max,
                volume = in_use,
                "the cache is larger than its limit but still in use; to free the space, discard any salvage, stop the server with one SIGTERM and start it again"
            );
            return Ok(false);
        }
        if let Err(error) = check_size(config, chunk_bytes_for(config).into(), 0) {
            tracing::warn!(bytes, %error, "the cache keeps its size");
            return Ok(false);
        }
        shared.file.truncate(SUPERBLOCK_BYTES).await?;
        tracing::info!(bytes, bytes_max, "emptied the cache to fit its lower limit");
        Ok(true)
    }
}

/// Gives a log without chunks the chunk size of its configuration. Every start repeats this until chunks exist, so that
/// both copies of the superblock agree even after a crash.
pub(super) async fn reset_superblock<F: File>(
    file: &F,
    config: &CacheConfig,
    superblock: &mut Superblock,
) -> Result<(), CacheError> {
    // Otherwise a power cut could bring back chunks of the old size.
    file.persist().await?;
    superblock.chunk_bytes = chunk_bytes_for(config);
    for _copy in 0..2 {
        superblock.generation += 1;
        write_superblock(file, superblock).await?;
    }
    Ok(())
}
