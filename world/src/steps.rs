//! Splits very long copies into steps, and yields between them.
//!
//! A shard has one thread, and a request can be 32 MiB. Copying that at once would stall all other exports for 100 ms
//! (`docs/internals/data-path.md`).

use crate::World;

/// Copies up to this size are not split, which would cost them a fifth of their throughput.
const AT_ONCE_BYTES_MAX: usize = 1 << 20;
/// Step size for larger copies. A multiple of the page size.
const STEP_BYTES: usize = 256 << 10;

/// How much of a copy of `bytes` to do before yielding.
pub fn step_bytes(bytes: usize) -> usize {
    match bytes {
        ..=AT_ONCE_BYTES_MAX => bytes,
        _ => STEP_BYTES,
    }
}

/// Tracks when to yield during a copy that is made in pieces.
#[derive(Debug)]
pub struct Steps {
    step_bytes: usize,
    /// Bytes copied since the last yield.
    done_bytes: usize,
}

impl Steps {
    /// `bytes` is the total size of the copy.
    pub fn of(bytes: usize) -> Self {
        Self {
            step_bytes: step_bytes(bytes).max(1),
            done_bytes: 0,
        }
    }

    /// The recommended maximum size of a piece.
    pub fn piece_bytes(&self) -> usize {
        self.step_bytes
    }

    /// Await this before copying each piece of `bytes`. Yields if a step is complete.
    pub async fn before(&mut self, world: &impl World, bytes: usize) {
        if self.done_bytes >= self.step_bytes {
            self.done_bytes = 0;
            world.yield_now().await;
        }
        self.done_bytes += bytes;
    }

    /// Zeroes `bytes` in steps. On fresh memory that takes as long as a copy.
    pub async fn zero(&mut self, world: &impl World, bytes: &mut [u8]) {
        for piece in bytes.chunks_mut(self.step_bytes) {
            self.before(world, piece.len()).await;
            piece.fill(0);
        }
    }
}
