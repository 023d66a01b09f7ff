//! Very long copies in steps, between which other tasks run.
//!
//! A shard has one thread, and a request may have 32 MiB. In one go that keeps all other exports waiting for a tenth of a second
//! (`docs/internals/data-path.md`).

use crate::World;

/// So much goes at once. In steps a stream of such requests would lose a fifth.
const AT_ONCE_BYTES_MAX: usize = 1 << 20;
/// Of one step of more. Whole pages.
const STEP_BYTES: usize = 256 << 10;

/// How many of so many bytes are to be copied before others run.
pub fn step_bytes(bytes: usize) -> usize {
    match bytes {
        ..=AT_ONCE_BYTES_MAX => bytes,
        _ => STEP_BYTES,
    }
}

/// A copy that is made of pieces.
#[derive(Debug)]
pub struct Steps {
    step_bytes: usize,
    /// Since others ran.
    done_bytes: usize,
}

impl Steps {
    /// Of so many bytes in all.
    pub fn of(bytes: usize) -> Self {
        Self {
            step_bytes: step_bytes(bytes).max(1),
            done_bytes: 0,
        }
    }

    /// The longest that a piece should be.
    pub fn piece_bytes(&self) -> usize {
        self.step_bytes
    }

    /// To be awaited before so many bytes are copied.
    pub async fn before(&mut self, world: &impl World, bytes: usize) {
        if self.done_bytes >= self.step_bytes {
            self.done_bytes = 0;
            world.yield_now().await;
        }
        self.done_bytes += bytes;
    }

    /// Fills with zeros. In new memory that takes as long as a copy.
    pub async fn zero(&mut self, world: &impl World, bytes: &mut [u8]) {
        for piece in bytes.chunks_mut(self.step_bytes) {
            self.before(world, piece.len()).await;
            piece.fill(0);
        }
    }
}
