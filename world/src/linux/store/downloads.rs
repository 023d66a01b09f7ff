//! A buffer pool for large response bodies, because faulting in new pages costs more than the copy. The pool is emptied
//! when no buffer is in use.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use crossbeam_queue::ArrayQueue;
use futures_util::TryStreamExt;
use object_store::GetResult;

/// Pooled body sizes: from the allocator's mmap threshold up to one piece of read-ahead.
const LONG_BYTES: RangeInclusive<usize> = (256 << 10)..=(2 << 20);
/// The number of size classes. A small response must not hold the pages that a large one faulted in.
const SIZES: usize = 4;
const SIZE_STEP_BYTES: usize = *LONG_BYTES.end() / SIZES;
/// Maximum free buffers per size class.
const SPARES_MAX: usize = 3;

pub(super) struct Downloads {
    spares: [ArrayQueue<Vec<u8>>; SIZES],
    in_use: AtomicUsize,
}

struct Download {
    bytes: Vec<u8>,
    size: usize,
    of: Arc<Downloads>,
}

impl Downloads {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            spares: std::array::from_fn(|_| ArrayQueue::new(SPARES_MAX)),
            in_use: AtomicUsize::new(0),
        })
    }

    /// Reads a response body. The caller must check its length.
    pub(super) async fn body(self: &Arc<Self>, answer: GetResult) -> object_store::Result<Bytes> {
        let len = usize::try_from(answer.range.end.saturating_sub(answer.range.start));
        let Some(len) = len.ok().filter(|len| LONG_BYTES.contains(len)) else {
            return answer.bytes().await;
        };
        let (mut download, mut pieces) = (self.begin(len), answer.into_stream());
        while let Some(piece) = pieces.try_next().await? {
            download.bytes.extend_from_slice(&piece);
        }
        Ok(Bytes::from_owner(download))
    }

    fn begin(self: &Arc<Self>, len: usize) -> Download {
        self.in_use.fetch_add(1, Ordering::SeqCst);
        let size = (len - 1) / SIZE_STEP_BYTES;
        let new = || Vec::with_capacity((size + 1) * SIZE_STEP_BYTES);
        Download {
            bytes: self.spares[size].pop().unwrap_or_else(new),
            size,
            of: Arc::clone(self),
        }
    }
}

impl AsRef<[u8]> for Download {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.bytes.clear();
        // If the pool is full, the buffer is freed.
        drop(self.of.spares[self.size].push(std::mem::take(&mut self.bytes)));
        if self.of.in_use.fetch_sub(1, Ordering::SeqCst) == 1 {
            for spares in &self.of.spares {
                while spares.pop().is_some() {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_used_again_empty_and_goes_with_the_last_download() {
        let (short, long) = LONG_BYTES.into_inner();
        let downloads = Downloads::new();
        let spares = || downloads.spares.iter().map(ArrayQueue::len).sum::<usize>();
        let (other, mut first) = (downloads.begin(short), downloads.begin(long));
        first.bytes.push(7);
        drop(first);
        let shorter = downloads.begin(short);
        assert_eq!(spares(), 1, "it is for a long one");
        let second = downloads.begin(long - 1);
        assert!(second.bytes.is_empty() && second.bytes.capacity() >= long && spares() == 0);
        drop((other, shorter, second));
        assert_eq!(spares(), 0);
    }
}
