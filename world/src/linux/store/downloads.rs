//! The memory that long answers arrive in. While several are in use the next comes where another was, as new pages cost
//! more than the bytes do. Once none is in use nothing is kept.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use crossbeam_queue::ArrayQueue;
use futures_util::TryStreamExt;
use object_store::GetResult;

/// From what the heap gives a mapping of its own up to a piece of read-ahead.
const LONG_BYTES: RangeInclusive<usize> = (256 << 10)..=(2 << 20);
/// Memory is of so many sizes: a short answer must not keep what a long one has touched.
const SIZES: usize = 4;
const SIZE_STEP_BYTES: usize = *LONG_BYTES.end() / SIZES;
/// Of each size.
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

    /// The body of an answer. Whether it is as long as announced is the caller's to check.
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
        // An error: there are enough.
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
