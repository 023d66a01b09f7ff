//! The disk seam: files that are read and written at offsets, and made durable by one call.

use std::future::Future;
use std::ops::Range;
use std::path::PathBuf;

use crate::{Buf, Loan};

/// Writes of this length bypass the page cache, except in [`File::write_cached_at`]. It exceeds one cached frame with its
/// header. No adjacent range may be written while such a direct write is in flight (`docs/internals/data-path.md`).
pub const LONG_WRITE_BYTES_MIN: usize = 512 << 10;

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Must exist.
    Existing,
    /// Is created where absent (with its folders).
    Create,
}

/// A file opened read-write with an exclusive lock that ends with the process: a second opener,
/// also in another process, gets [`DiskErrorKind::Busy`].
pub trait File: Clone + std::fmt::Debug + 'static {
    /// Fills the whole of `buf` from `at`. Fewer bytes than that in the file is
    /// [`DiskErrorKind::Short`]. The buffer comes back either way.
    fn read_at(&self, at: u64, buf: Buf) -> impl Future<Output = (Buf, Result<(), DiskError>)>;

    /// The same of bytes that nobody is likely to want again soon: what is not in memory does not come into it.
    fn read_once_at(
        &self,
        at: u64,
        buf: Buf,
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)> {
        self.read_at(at, buf)
    }

    /// Fills `into` from `at` if that needs no waiting (the bytes are known to be in the page cache), else
    /// returns false and leaves `into` in any state. Any error is false too: the caller goes on
    /// with [`File::read_at`], which says what is wrong.
    fn read_now(&self, at: u64, into: &mut [u8]) -> bool;

    /// Writes the whole of `buf` at `at`. When it returns, the bytes outlive the process (they are
    /// in the kernel's hands), but not a power cut.
    fn write_at(&self, at: u64, buf: Buf) -> impl Future<Output = (Buf, Result<(), DiskError>)>;

    /// The same with other bytes in the place of some of `buf`, which holds anything there afterwards. The loans are in
    /// order, within `buf`, and do not overlap. One that begins at a page of the memory need not be copied.
    /// For data, of which more is to come: short reads keep out of the way of such writes.
    fn write_lent_at(
        &self,
        at: u64,
        mut buf: Buf,
        loans: &[Loan],
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)> {
        buf.settle(loans);
        self.write_at(at, buf)
    }

    /// Like [`File::write_lent_at`], for data that will be read soon. Even a long write enters the page cache, unless
    /// reads are waiting for the device.
    fn write_cached_at(
        &self,
        at: u64,
        buf: Buf,
        loans: &[Loan],
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)> {
        self.write_lent_at(at, buf, loans)
    }

    /// As [`File::write_at`], for who calls [`File::persist_in_place`] next and has written nothing else for that: the shard's own
    /// thread may take the bytes to a quick device at once. They need not stay in memory.
    fn write_in_place_at(
        &self,
        at: u64,
        buf: Buf,
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)> {
        self.write_lent_at(at, buf, &[])
    }

    /// Makes every write that returned before this call survive a power cut (fdatasync).
    /// An error is final for what was written: it must not be retried (promise 8).
    fn persist(&self) -> impl Future<Output = Result<(), DiskError>>;

    /// The same for who expects nobody else to need the shard meanwhile: a quick device is waited for by the shard's own
    /// thread, which spares two threads to wake each other.
    fn persist_in_place(&self) -> impl Future<Output = Result<(), DiskError>> {
        self.persist()
    }

    /// A persist is about to come: the device may begin with these bytes, which were written. Promises nothing; what goes
    /// wrong is told by that persist.
    fn expect_persist(&self, _bytes: Range<u64>) {}

    /// These bytes were appended to others, and who persists next is not to wait for them: the device may get them meanwhile.
    /// Promises nothing either, and never waits.
    fn write_behind(&self, _bytes: Range<u64>) {}

    /// These bytes are about to be read for somebody who waits: if they are in memory, others leave it before them.
    fn expect_read(&self, _bytes: Range<u64>) {}

    /// These bytes have been read by all who had to: what is written from here on may have their place in memory.
    fn expect_no_read(&self, _bytes: Range<u64>) {}

    /// From here on about so many bytes of it stay in memory at most. Changes how long reads take, and nothing that they
    /// give: a world without such memory has nothing to do.
    fn bound_memory(&self, _bytes_max: u64) {}

    /// The length in bytes.
    fn size(&self) -> impl Future<Output = Result<u64, DiskError>>;

    /// Grows the file to `to` bytes with blocks of its own, so that no write in place finds the disk
    /// full. They read as zeros and may be only reserved: the first persist after a write to one costs the file system a change
    /// of its own map. A full disk is [`DiskErrorKind::Full`] and leaves the length as it was.
    fn grow(&self, to: u64) -> impl Future<Output = Result<(), DiskError>>;

    /// Shortens a file that has no I/O in flight. After a crash it has either length.
    fn truncate(&self, _to: u64) -> impl Future<Output = Result<(), DiskError>> {
        std::future::ready(Err(DiskError {
            operation: "truncate",
            path: PathBuf::new(),
            kind: DiskErrorKind::Io(libc::EOPNOTSUPP),
        }))
    }

    /// Drops what the page cache holds of the file and no write-back is to come for, so that reads
    /// see what the device holds also where a failed write-back left other bytes in memory (protocol
    /// rule 8). What was written and not persisted yet stays.
    fn forget_cached(&self) -> impl Future<Output = Result<(), DiskError>>;

    /// Reads from the device itself, not from memory: what a failed write or fsync left behind
    /// (protocol rule 8). Same contract as [`File::read_at`]; `at` and the length are multiples of
    /// 4 KiB.
    fn read_device_at(
        &self,
        at: u64,
        buf: Buf,
    ) -> impl Future<Output = (Buf, Result<(), DiskError>)>;
}

/// A disk operation that failed: what, where, why.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error("{operation} {}: {kind}", path.display())]
pub struct DiskError {
    pub operation: &'static str,
    pub path: PathBuf,
    pub kind: DiskErrorKind,
}

/// What a caller can act on.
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
