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
const SPARES_MAX: usize = 4;

pub(super) struct Downloads {
    spares: ArrayQueue<Vec<u8>>,
    in_use: AtomicUsize,
}

struct Download {
    bytes: Vec<u8>,
    of: Arc<Downloads>,
}

impl Downloads {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            spares: ArrayQueue::new(SPARES_MAX),
            in_use: AtomicUsize::new(0),
        })
    }

    /// The body of an answer. Whether it is as long as announced is the caller's to check.
    pub(super) async fn body(self: &Arc<Self>, answer: GetResult) -> object_store::Result<Bytes> {
        let len = usize::try_from(answer.range.end.saturating_sub(answer.range.start));
        if !len.is_ok_and(|len| LONG_BYTES.contains(&len)) {
            return answer.bytes().await;
        }
        let (mut download, mut pieces) = (self.begin(), answer.into_stream());
        while let Some(piece) = pieces.try_next().await? {
            download.bytes.extend_from_slice(&piece);
        }
        Ok(Bytes::from_owner(download))
    }

    fn begin(self: &Arc<Self>) -> Download {
        self.in_use.fetch_add(1, Ordering::SeqCst);
        let new = || Vec::with_capacity(*LONG_BYTES.end());
        Download {
            bytes: self.spares.pop().unwrap_or_else(new),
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
        drop(self.of.spares.push(std::mem::take(&mut self.bytes)));
        if self.of.in_use.fetch_sub(1, Ordering::SeqCst) == 1 {
            while self.of.spares.pop().is_some() {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_used_again_empty_and_goes_with_the_last_download() {
        let downloads = Downloads::new();
        let (other, mut first) = (downloads.begin(), downloads.begin());
        first.bytes.push(7);
        drop(first);
        assert_eq!(downloads.spares.len(), 1);
        let second = downloads.begin();
        assert!(second.bytes.is_empty() && downloads.spares.is_empty());
        drop((other, second));
        assert!(downloads.spares.is_empty());
    }
}
