//! The disk interface: files with positional reads and writes, and an explicit sync.

use std::future::Future;
use std::ops::Range;
use std::path::PathBuf;

use crate::{Buf, Loan};

/// From this length on, a write is worth a buffer in huge pages. It exceeds one cached frame with its header.
pub const LONG_WRITE_BYTES_MIN: usize = 512 << 10;

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// The file must exist.
    Existing,
    /// Creates the file and its parent directories if they are missing.
    Create,
}

/// A file opened read-write under an exclusive lock, which is released when the process exits. A second open, from any
/// process, fails with [`DiskErrorKind::Busy`].
pub trait File: Clone + std::fmt::Debug + 'static {
    /// Fills all of `buf` from offset `at`, or fails with [`DiskErrorKind::Short`] if the file ends first. Returns the
    /// buffer either way.
    fn read_at(&self, at: u64, buf: Buf) -> impl Future<Output = (Buf, Result<(), DiskError>)>;

    /// Like [`File::read_at`], for data that is unlikely to be read again soon. Does not populate the page cache.
    fn read_once_at(
        &self,
        at: u64,
        buf: Buf,
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)> {
        self.read_at(at, buf)
    }

    /// Non-blocking read: fills `into` from `at` if the bytes are known to be in the page cache. Otherwise, and on any
    /// error, returns false and leaves `into` unspecified. The caller then falls back to [`File::read_at`], which
    /// reports the error.
    fn read_now(&self, at: u64, into: &mut [u8]) -> bool;

    /// Writes all of `buf` at `at`. Once this returns, the data survives a process crash, but not power loss.
    ///
    /// Whole pages bypass the page cache. No buffered write to an adjacent range may run at the same time.
    fn write_at(&self, at: u64, buf: Buf) -> impl Future<Output = (Buf, Result<(), DiskError>)>;

    /// Like [`File::write_at`], with `loans` replacing parts of `buf`. Those parts are unspecified afterwards. Loans
    /// must be sorted, within `buf` and disjoint. Page-aligned loans need not be copied.
    fn write_lent_at(
        &self,
        at: u64,
        mut buf: Buf,
        loans: &[Loan],
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)> {
        buf.settle(loans);
        self.write_at(at, buf)
    }

    /// Like [`File::write_lent_at`], but always into the page cache.
    fn write_cached_at(
        &self,
        at: u64,
        buf: Buf,
        loans: &[Loan],
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)> {
        self.write_lent_at(at, buf, loans)
    }

    /// Like [`File::write_at`], for a caller that calls [`File::persist_in_place`] next and has no other unsynced
    /// writes.
    fn write_in_place_at(
        &self,
        at: u64,
        buf: Buf,
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)> {
        self.write_lent_at(at, buf, &[])
    }

    /// Like [`File::write_at`], with the data taken from whole pages of another file. Those must not change meanwhile.
    /// Fails if the kernel may have lost an earlier write to that file.
    fn copy_from(
        &self,
        at: u64,
        source: &Self,
        bytes: Range<u64>,
    ) -> impl Future<Output = Result<(), DiskError>> {
        copy_through_buffer(self, at, source, bytes)
    }

    /// Like [`File::copy_from`], and these bytes then survive power loss. Other writes may not. Like [`File::persist`], it
    /// must not be retried.
    fn copy_durably_from(
        &self,
        at: u64,
        source: &Self,
        bytes: Range<u64>,
    ) -> impl Future<Output = Result<(), DiskError>> {
        async move {
            self.copy_from(at, source, bytes).await?;
            self.persist().await
        }
    }

    /// `fdatasync`: makes every write that returned before this call survive power loss. An error is final for those
    /// writes, and must not be retried (promise 8).
    fn persist(&self) -> impl Future<Output = Result<(), DiskError>>;

    /// The same as [`File::persist`].
    fn persist_in_place(&self) -> impl Future<Output = Result<(), DiskError>> {
        self.persist()
    }

    /// Hints that a persist is imminent, so writeback of this range may start now. That persist reports any error.
    fn expect_persist(&self, _bytes: Range<u64>) {}

    /// Hints that this range was appended and may be written back in the background, so that the next persist has less
    /// to wait for. Never blocks, and guarantees nothing.
    fn write_behind(&self, _bytes: Range<u64>) {}

    /// Hints that a client is about to read this range. If it is cached, other pages are evicted first.
    fn expect_read(&self, _bytes: Range<u64>) {}

    /// Reports that a client read this range through [`crate::World::open_to_read`], so it counts towards
    /// [`File::bound_memory`].
    fn was_read_elsewhere(&self, _bytes: Range<u64>) {}

    /// Hints that this range is no longer needed, so new writes may displace it from the page cache.
    fn expect_no_read(&self, _bytes: Range<u64>) {}

    /// Limits the file's page cache use to about `bytes_max`. This affects only read latency, so an implementation
    /// without a page cache ignores it.
    fn bound_memory(&self, _bytes_max: u64) {}

    /// The length in bytes.
    fn size(&self) -> impl Future<Output = Result<u64, DiskError>>;

    /// Grows the file to `to` bytes and allocates the blocks, so that overwrites cannot run out of space. They read as
    /// zeros and may be unwritten extents: the first persist after writing one also updates filesystem metadata. On a
    /// full disk, fails with [`DiskErrorKind::Full`] and leaves the length unchanged.
    fn grow(&self, to: u64) -> impl Future<Output = Result<(), DiskError>>;

    /// Shortens a file that has no I/O in flight. After a crash it has either length.
    fn truncate(&self, _to: u64) -> impl Future<Output = Result<(), DiskError>> {
        std::future::ready(Err(DiskError {
            operation: "truncate",
            path: PathBuf::new(),
            kind: DiskErrorKind::Io(libc::EOPNOTSUPP),
        }))
    }

    /// Drops the file's clean pages from the page cache and keeps the dirty ones. Reads then return the device's
    /// contents, even if a failed writeback left other data in memory (protocol rule 8).
    fn forget_cached(&self) -> impl Future<Output = Result<(), DiskError>>;

    /// Like [`File::read_at`], but bypasses the page cache, to see what a failed write or fsync left on the device
    /// (protocol rule 8). `at` and the length must be multiples of 4 KiB.
    fn read_device_at(
        &self,
        at: u64,
        buf: Buf,
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)>;
}

pub(crate) async fn copy_through_buffer<F: File>(
    file: &F,
    at: u64,
    source: &F,
    bytes: Range<u64>,
) -> Result<(), DiskError> {
    let len = usize::try_from(bytes.end - bytes.start).expect("this runs on 64-bit machines");
    let (buf, read) = source.read_at(bytes.start, Buf::zeroed(len)).await;
    read?;
    file.write_at(at, buf).await.1
}

/// A failed disk operation.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error("{operation} {}: {kind}", path.display())]
pub struct DiskError {
    pub operation: &'static str,
    pub path: PathBuf,
    pub kind: DiskErrorKind,
}

/// The causes of failure that a caller can act on.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
pub enum DiskErrorKind {
    #[error("no such file or directory")]
    NotFound,
    #[error("in use by another process")]
    Busy,
    #[error("no space left on the device")]
    Full,
    #[error("unexpected end of file")]
    Short,
    #[error("permission denied")]
    Denied,
    #[error("{}", std::io::Error::from_raw_os_error(*.0))]
    Io(i32),
}
