//! Files on Linux.
//!
//! Data known to be in the page cache ([`Resident`]) is read inline, and other reads go through the ring. Buffered
//! writes are plain `pwrite` calls, because `io_uring` may hand them to a kernel worker, which costs more than the
//! copy. The drawback is that dirty-page throttling stalls the whole shard.
//!
//! Long writes use direct I/O, which saves allocating page cache, except as [`File::write_cached_at`] describes. So do
//! one-time reads and a lone client's commits, for which the shard waits anyway (`docs/internals/data-path.md`). Some
//! kernels block buffered writes during direct I/O ([`DirectReads`]).
//!
//! Mixing both modes in one file is safe only if no cached folio straddles the edge of an in-flight direct write:
//! dirtying such a folio fails the next `fdatasync`. Read-ahead is therefore disabled, so that each folio comes from a
//! single read or write.
//!
//! The exclusive lock is an `flock` on the descriptor that the ring writes through. A killed process can leave a write
//! in flight for as long as the device takes. That write keeps the open file, and so the lock, alive, which keeps a
//! successor out until it completes.
//!
//! [`File::read_device_at`] uses a second descriptor with `O_DIRECT`. If the filesystem rejects that flag, it calls
//! `posix_fadvise` to drop the cached pages and then reads normally. That is best effort: dirty and busy pages stay.

use std::cell::{Cell, RefCell};
use std::io::{IoSlice, IoSliceMut};
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::Duration;

use rustix::fs::{FallocateFlags, FlockOperation, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};

use super::behind::Behind;
use super::create::{create, folder_of, open_at, persist_folder};
use super::direct::DirectReads;
use super::resident::{LONG_BYTES_MIN, Resident};
use super::shard::{self, Shard};
use crate::disk::LONG_WRITE_BYTES_MIN;
use crate::exec::yield_now;
use crate::sync::Semaphore;
use crate::{Buf, DiskError, DiskErrorKind, File, Instant, Loan, OpenMode};

/// Step size for zero-filling on a filesystem without `fallocate`. Other tasks run between steps.
const GROW_PIECE_BYTES: u64 = 1 << 20;
/// Alignment of the offsets and lengths of direct I/O.
const DIRECT_ALIGN: u64 = 4096;
/// A device whose `fdatasync` takes longer is busy, or too slow for a saving of microseconds to matter.
const QUICK_PERSIST_MAX: Duration = Duration::from_millis(1);
/// The most that a long buffered write copies without yielding.
const WRITE_STEP_BYTES: u64 = 256 << 10;
/// Maximum concurrent direct writes per file, so that client I/O does not queue behind writes of cached frames.
const LONG_WRITES_MAX: u32 = 2;
/// Maximum concurrent long direct reads while buffered writes are waiting for such reads.
const LONG_READS_BESIDE_WRITES_MAX: usize = 8;
/// Flags for a buffered read that leaves nothing in the page cache. Other reads use `PLAIN`.
const UNCACHED: ReadWriteFlags =
    ReadWriteFlags::from_bits_retain(libc::RWF_DONTCACHE.cast_unsigned());
const PLAIN: ReadWriteFlags = ReadWriteFlags::empty();
/// The most that the kernel writes in one call.
const WRITE_BYTES_MAX: usize = 0x7fff_f000;
/// Maximum [`Loan`]s per call. With the gaps between them, they must fit the kernel's `IOV_MAX` of 1024.
const LOANS_MAX: usize = 511;

/// An open, locked file. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LinuxFile {
    shard: Rc<Shard>,
    open: Rc<Open>,
}

#[derive(Debug)]
struct Open {
    path: PathBuf,
    fd: Rc<OwnedFd>,
    device: Device,
    /// A direct write holds one permit, and a size change holds all. Otherwise the kernel would block this thread until
    /// in-flight direct writes finish, and some kernels (6.6) complete those writes on the blocked thread.
    changes: Semaphore,
    direct_reads: DirectReads,
    /// A buffered write blocks while direct I/O is in flight. Kernels that do this also support [`UNCACHED`] reads.
    short_writes_wait: bool,
    long_reads: Semaphore,
    resident: RefCell<Resident>,
    /// The page cache eviction task is running.
    is_shedding: Cell<bool>,
    behind: RefCell<Behind>,
    /// The write-behind task is running.
    is_writing_behind: Cell<bool>,
    /// The last `fdatasync` took at most [`QUICK_PERSIST_MAX`].
    persists_quickly: Cell<bool>,
    /// Time spent on in-place writes since the last `fdatasync`. It counts towards the next, which has no data left to
    /// write.
    written_in_place: Cell<Duration>,
    /// When the `fdatasync` in progress began.
    persists_since: Cell<Option<Instant>>,
}

/// How to bypass the page cache.
#[derive(Debug)]
enum Device {
    Direct(Rc<OwnedFd>),
    /// The filesystem rejects `O_DIRECT`.
    DropCached,
    /// Never: another shard writes the file, and direct I/O could block it. That shard also tracks the page cache.
    Shared,
}

impl Device {
    fn of(fd: &OwnedFd) -> Self {
        // Reopen by descriptor, because the path may name another file by now.
        let path = format!("/proc/self/fd/{}", fd.as_raw_fd());
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::DIRECT;
        match rustix::fs::open(path, flags, Mode::empty()) {
            Ok(direct) => Self::Direct(Rc::new(direct)),
            Err(_) => Self::DropCached,
        }
    }
}

impl LinuxFile {
    pub(crate) fn open(shard: &Rc<Shard>, path: &Path, mode: OpenMode) -> Result<Self, DiskError> {
        let failed = |operation| move |errno| disk_error(operation, path, errno);
        let fd = match open_at(path, OFlags::empty()) {
            Err(Errno::NOENT) if mode == OpenMode::Create => create(path).map_err(failed("create")),
            // Its creator may have crashed before syncing the directory. Data is only written after that sync, so only
            // an empty file needs it.
            Ok(fd) if mode == OpenMode::Create && is_empty(&fd) => persist_folder(folder_of(path))
                .map(|()| fd)
                .map_err(failed("fsync the directory of")),
            other => other.map_err(failed("open")),
        }?;
        let device = Device::of(&fd);
        let locked = match &device {
            Device::Direct(direct) => direct,
            Device::DropCached | Device::Shared => &fd,
        };
        rustix::fs::flock(locked, FlockOperation::NonBlockingLockExclusive).map_err(|errno| {
            let mut error = disk_error("lock", path, errno);
            if errno == Errno::WOULDBLOCK {
                error.kind = DiskErrorKind::Busy;
            }
            error
        })?;
        Self::of(shard, path, fd, device)
    }

    pub(crate) fn open_to_read(shard: &Rc<Shard>, path: &Path) -> Result<Self, DiskError> {
        let fd = rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
        let fd = fd.map_err(|errno| disk_error("open", path, errno))?;
        Self::of(shard, path, fd, Device::Shared)
    }

    fn of(shard: &Rc<Shard>, path: &Path, fd: OwnedFd, device: Device) -> Result<Self, DiskError> {
        // Disables read-ahead, which direct writes rely on (see the module doc).
        rustix::fs::fadvise(&fd, 0, None, rustix::fs::Advice::Random)
            .map_err(|errno| disk_error("advise on", path, errno))?;
        let open = Open {
            path: path.to_path_buf(),
            short_writes_wait: is_recent_ext4(&fd),
            fd: Rc::new(fd),
            device,
            changes: Semaphore::new(LONG_WRITES_MAX as usize),
            direct_reads: DirectReads::default(),
            long_reads: Semaphore::new(LONG_READS_BESIDE_WRITES_MAX),
            resident: RefCell::new(Resident::new()),
            is_shedding: Cell::new(false),
            behind: RefCell::default(),
            is_writing_behind: Cell::new(false),
            persists_quickly: Cell::new(false),
            written_in_place: Cell::default(),
            persists_since: Cell::new(None),
        };
        Ok(Self {
            shard: Rc::clone(shard),
            open: Rc::new(open),
        })
    }

    fn failed<T>(&self, operation: &'static str) -> impl FnOnce(Errno) -> Result<T, DiskError> {
        move |errno| Err(disk_error(operation, &self.open.path, errno))
    }

    fn short<T>(&self, operation: &'static str) -> Result<T, DiskError> {
        Err(DiskError {
            operation,
            path: self.open.path.clone(),
            kind: DiskErrorKind::Short,
        })
    }

    fn len(&self) -> Result<u64, DiskError> {
        match rustix::fs::fstat(&self.open.fd) {
            Ok(stat) => Ok(u64::try_from(stat.st_size).unwrap_or(0)),
            Err(errno) => self.failed("measure")(errno),
        }
    }

    /// Whether the shard thread may block on the device. A slow or busy device would stall all its exports.
    fn is_quick(&self) -> bool {
        let is_busy = self.shard.ring.is_reading() || self.has_long_writes();
        // A hung `fdatasync` never reports its duration.
        let since = self.open.persists_since.get();
        let is_late = since.is_some_and(|began| shard::now().since(began) > QUICK_PERSIST_MAX);
        self.open.persists_quickly.get() && !is_busy && !is_late
    }

    fn has_long_writes(&self) -> bool {
        self.open.changes.available_permits() < LONG_WRITES_MAX as usize
    }

    /// Runs `call`, an `fdatasync` that has not started yet, and records its effects and duration.
    async fn persist_by(
        &self,
        call: impl Future<Output = Result<(), Errno>>,
    ) -> Result<(), DiskError> {
        self.open.behind.borrow_mut().overtaken();
        let (began, number) = (shard::now(), self.open.resident.borrow_mut().persists());
        self.open.persists_since.set(Some(began));
        let outcome = call.await;
        self.open.resident.borrow_mut().persisted(number);
        // Dirty pages could not be evicted until now.
        if self.open.resident.borrow().is_over() {
            self.see_to(Chore::Shed);
        }
        let took = shard::now().since(began) + self.open.written_in_place.take();
        self.open.persists_quickly.set(took <= QUICK_PERSIST_MAX);
        self.open.persists_since.set(None);
        outcome.or_else(self.failed("persist"))
    }

    /// Records that `bytes` are in the page cache, and starts eviction if needed.
    fn used(&self, bytes: Range<u64>) {
        if let Device::Shared = self.open.device {
            return;
        }
        let mut resident = self.open.resident.borrow_mut();
        resident.used(bytes);
        if resident.is_over() || resident.owes() {
            self.see_to(Chore::Shed);
        }
    }

    fn see_to(&self, chore: Chore) {
        if !chore.is_running(&self.open).replace(true) {
            let task = chore.run(Rc::clone(&self.shard), Rc::downgrade(&self.open));
            self.shard.executor.spawn(task);
        }
    }

    /// The `O_DIRECT` descriptor, if there is one and this transfer is aligned.
    fn direct(&self, at: u64, buf: &Buf) -> Option<&Rc<OwnedFd>> {
        let Device::Direct(fd) = &self.open.device else {
            return None;
        };
        (at.is_multiple_of(DIRECT_ALIGN) && is_aligned(buf)).then_some(fd)
    }

    /// Reads without populating the page cache. Uses `direct`, unless that would delay writes.
    async fn read_past(
        &self,
        direct: &Rc<OwnedFd>,
        at: u64,
        buf: Buf,
    ) -> (Buf, Result<(), DiskError>) {
        let reads = &self.open.direct_reads;
        let _turn = match self.open.short_writes_wait && reads.are_in_the_way(shard::now) {
            true if bytes(buf.len()) < LONG_BYTES_MIN => {
                return self.read_by_ring((&self.open.fd, UNCACHED), at, buf).await;
            }
            // Uncached buffered reads of this size would cost the shard more than the writes gain.
            true => Some(Box::pin(self.open.long_reads.acquire()).await),
            false => None,
        };
        let _in_flight = reads.begin().await;
        self.read_by_ring((direct, PLAIN), at, buf).await
    }

    /// Waits until no direct I/O is in flight, so that the kernel will not block the shard. Holds off new direct I/O
    /// until the guard is dropped.
    async fn alone(&self) -> impl Sized {
        // Reads first, so that direct writes can continue while those finish.
        let reads = self.open.direct_reads.stop().await;
        let writes = self.open.changes.acquire_many(LONG_WRITES_MAX).await;
        (writes, reads)
    }

    /// Fills `buf` through the ring, continuing after short reads.
    async fn read_by_ring(
        &self,
        way: (&Rc<OwnedFd>, ReadWriteFlags),
        at: u64,
        mut buf: Buf,
    ) -> (Buf, Result<(), DiskError>) {
        let mut filled = 0;
        while filled < buf.len() {
            let from = at.saturating_add(bytes(filled));
            let outcome;
            (buf, outcome) = self.shard.ring.read(way, from, buf, filled).await;
            match outcome {
                Ok(0) => return (buf, self.short("read")),
                Ok(count) => filled += count,
                // A direct read reached EOF in the middle of a page.
                Err(Errno::INVAL) if filled > 0 => return (buf, self.short("read")),
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(errno) => return (buf, self.failed("read")(errno)),
            }
        }
        (buf, Ok(()))
    }

    /// Uses direct I/O for a long write, and the page cache otherwise.
    async fn write(&self, at: u64, buf: Buf, loans: &[Loan]) -> (Buf, Result<(), DiskError>) {
        if is_long(at, &buf, loans)
            && let Device::Direct(fd) = &self.open.device
        {
            let _turn = self.open.changes.acquire().await;
            let (buf, outcome) = self.write_lent_by_ring(fd, at, buf, loans).await;
            self.open.resident.borrow_mut().bypassed(span(at, &buf));
            return (buf, outcome.or_else(self.failed("write")));
        }
        let outcome = self.write_at_once(at, &buf, loans).await;
        (buf, outcome)
    }

    /// Writes to the page cache in one call, after waiting for any direct I/O that would block it.
    async fn write_at_once(&self, at: u64, buf: &Buf, loans: &[Loan]) -> Result<(), DiskError> {
        self.shard.take_turns().await;
        let is_behind_direct = self.open.direct_reads.are_in_flight() || self.has_long_writes();
        let _alone = match self.open.short_writes_wait && is_behind_direct {
            true => Some(self.alone().await),
            false => None,
        };
        pwrite_pieces(&self.open.fd, at, buf, loans).or_else(self.failed("write"))?;
        self.dirtied(span(at, buf));
        Ok(())
    }

    fn dirtied(&self, range: Range<u64>) {
        self.open.resident.borrow_mut().dirtied(range.clone());
        self.used(range);
    }

    /// Lets other tasks run at each multiple of [`WRITE_STEP_BYTES`]. Aligned steps get the largest folios.
    async fn write_in_steps(
        &self,
        mut at: u64,
        buf: &Buf,
        loans: &[Loan],
    ) -> Result<(), DiskError> {
        // Held throughout, or every step would wait for a new round of direct I/O.
        let alone = match self.open.short_writes_wait {
            true => Some(self.alone().await),
            false => None,
        };
        for mut rest in buf.pieces(loans) {
            while !rest.is_empty() {
                let room = usize::try_from(WRITE_STEP_BYTES - at % WRITE_STEP_BYTES)
                    .expect("at most one step");
                let step;
                (step, rest) = rest.split_at(rest.len().min(room));
                pwrite_all(&self.open.fd, at, step).or_else(self.failed("write"))?;
                self.dirtied(span(at, step));
                at += bytes(step.len());
                if step.len() == room {
                    yield_now().await;
                }
            }
        }
        // Lets waiting reads start, so that back-to-back writes cannot starve them.
        drop(alone);
        yield_now().await;
        Ok(())
    }

    /// Writes all of `buf` with direct I/O, continuing after short writes.
    async fn write_by_ring(
        &self,
        fd: &Rc<OwnedFd>,
        at: u64,
        mut buf: Buf,
    ) -> (Buf, Result<(), Errno>) {
        let mut done = 0;
        while done < buf.len() {
            let from = at.saturating_add(bytes(done));
            let outcome;
            let rest = done..buf.len();
            (buf, outcome) = self.shard.ring.write(fd, from, buf, rest).await;
            match outcome {
                // A write to a regular file makes progress or fails.
                Ok(0) => return (buf, Err(Errno::IO)),
                Ok(count) => done += count,
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(errno) => return (buf, Err(errno)),
            }
        }
        (buf, Ok(()))
    }

    /// Like `write_by_ring`, with loans. Tries one vectored write if all pieces are aligned, and otherwise copies the
    /// loans.
    async fn write_lent_by_ring(
        &self,
        fd: &Rc<OwnedFd>,
        at: u64,
        mut buf: Buf,
        loans: &[Loan],
    ) -> (Buf, Result<(), Errno>) {
        if (1..=LOANS_MAX).contains(&loans.len()) && buf.pieces(loans).all(is_aligned) {
            let outcome;
            (buf, outcome) = self.shard.ring.write_lent(fd, at, buf, loans).await;
            match outcome {
                Ok(count) if count == buf.len() => return (buf, Ok(())),
                Ok(_) | Err(Errno::INTR | Errno::AGAIN) => {}
                Err(errno) => return (buf, Err(errno)),
            }
        }
        buf.settle(loans);
        self.write_by_ring(fd, at, buf).await
    }

    /// Allocates `from..to`, which then reads as zeros.
    async fn allocate(&self, from: u64, to: u64) -> Result<(), Errno> {
        let fd = &self.open.fd;
        // Extend with `fallocate` first, because a direct write past EOF blocks all other writes until it completes.
        // Without `fallocate`, the file grows as zeros are written, so an interrupted grow leaves no unallocated range.
        let alone = self.alone().await;
        let allocate = || rustix::fs::fallocate(fd, FallocateFlags::empty(), from, to - from);
        let allocated = rustix::io::retry_on_intr(allocate);
        drop(alone);
        match allocated {
            Ok(()) => return Ok(()),
            // The writes below detect a full disk.
            Err(Errno::OPNOTSUPP) => {}
            Err(errno) => return Err(errno),
        }
        let mut zeros = Buf::zeroed(usize::try_from(GROW_PIECE_BYTES.min(to - from)).unwrap_or(0));
        let mut at = from;
        // Use direct I/O. As dirty pages, the zeros would delay the next `fdatasync`, and with it every client's flush.
        if let Device::Direct(fd) = &self.open.device
            && from.is_multiple_of(DIRECT_ALIGN)
            && to.is_multiple_of(DIRECT_ALIGN)
        {
            while at < to {
                let left = usize::try_from(to - at).unwrap_or(usize::MAX);
                zeros.set_len(left.min(zeros.len()));
                let written;
                (zeros, written) = self.write_by_ring(fd, at, zeros).await;
                written?;
                at += bytes(zeros.len());
            }
        }
        while at < to {
            let piece = usize::try_from(to - at).map_or(zeros.len(), |left| left.min(zeros.len()));
            pwrite_all(fd, at, &zeros[..piece])?;
            at += bytes(piece);
            yield_now().await;
        }
        Ok(())
    }
}

impl File for LinuxFile {
    async fn read_at(&self, at: u64, mut buf: Buf) -> (Buf, Result<(), DiskError>) {
        if self.read_now(at, &mut buf) {
            self.shard.take_turns().await;
            return (buf, Ok(()));
        }
        if let Some(fd) = self.direct(at, &buf)
            && !self.open.resident.borrow_mut().admits(span(at, &buf))
        {
            return self.read_past(fd, at, buf).await;
        }
        let (buf, outcome) = self.read_by_ring((&self.open.fd, PLAIN), at, buf).await;
        if outcome.is_ok() {
            self.used(span(at, &buf));
        }
        (buf, outcome)
    }

    async fn read_once_at(&self, at: u64, buf: Buf) -> (Buf, Result<(), DiskError>) {
        let lacks = self.open.resident.borrow().lacks(span(at, &buf));
        match self.direct(at, &buf).filter(|_| lacks) {
            Some(fd) => self.read_past(fd, at, buf).await,
            None => self.read_at(at, buf).await,
        }
    }

    fn read_now(&self, at: u64, into: &mut [u8]) -> bool {
        // A `NOWAIT` miss is not free: the kernel starts the read and submits it to the device unbatched.
        let is_tracked = !matches!(self.open.device, Device::Shared);
        if is_tracked && !self.open.resident.borrow().has(span(at, into)) {
            return false;
        }
        let mut filled = 0;
        while filled < into.len() {
            let from = at.saturating_add(bytes(filled));
            let mut target = [IoSliceMut::new(&mut into[filled..])];
            let flags = ReadWriteFlags::NOWAIT;
            match rustix::io::preadv2(&self.open.fd, &mut target, from, flags) {
                Ok(count @ 1..) => filled += count,
                Err(Errno::INTR) => {}
                Ok(0) | Err(_) => {
                    self.open.resident.borrow_mut().missed(span(at, into));
                    return false;
                }
            }
        }
        self.used(span(at, into));
        true
    }

    async fn write_at(&self, at: u64, buf: Buf) -> (Buf, Result<(), DiskError>) {
        self.write(at, buf, &[]).await
    }

    async fn write_lent_at(
        &self,
        at: u64,
        buf: Buf,
        loans: &[Loan],
    ) -> (Buf, Result<(), DiskError>) {
        if !is_long(at, &buf, loans) {
            self.open.direct_reads.writes(shard::now);
        }
        self.write(at, buf, loans).await
    }

    async fn write_cached_at(
        &self,
        at: u64,
        buf: Buf,
        loans: &[Loan],
    ) -> (Buf, Result<(), DiskError>) {
        // Beside long buffered writes, reads from the device run at half their rate or less.
        if self.shard.ring.is_reading() && is_long(at, &buf, loans) {
            return self.write(at, buf, loans).await;
        }
        self.open.direct_reads.writes(shard::now);
        let outcome = match buf.len() < LONG_WRITE_BYTES_MIN {
            true => self.write_at_once(at, &buf, loans).await,
            false => self.write_in_steps(at, &buf, loans).await,
        };
        (buf, outcome)
    }

    async fn write_in_place_at(&self, at: u64, buf: Buf) -> (Buf, Result<(), DiskError>) {
        let is_short = buf.len() < LONG_WRITE_BYTES_MIN;
        let Some(fd) = self
            .direct(at, &buf)
            .filter(|_| is_short && self.is_quick())
        else {
            return self.write_cached_at(at, buf, &[]).await;
        };
        // No adjacent write can start meanwhile, because only this thread writes to the file.
        let began = shard::now();
        let outcome = pwrite_all(fd, at, &buf).or_else(self.failed("write"));
        let took = shard::now().since(began);
        self.open.written_in_place.update(|it| it + took);
        self.open.resident.borrow_mut().bypassed(span(at, &buf));
        (buf, outcome)
    }

    async fn persist(&self) -> Result<(), DiskError> {
        self.persist_by(self.shard.ring.fdatasync(&self.open.fd))
            .await
    }

    async fn persist_in_place(&self) -> Result<(), DiskError> {
        if !self.is_quick() {
            return self.persist().await;
        }
        self.persist_by(async { rustix::fs::fdatasync(&self.open.fd) })
            .await
    }

    fn expect_persist(&self, bytes: Range<u64>) {
        if self.is_quick() && !self.open.resident.borrow().lacks(bytes.clone()) {
            super::ring::begin_write_back(&self.open.fd, bytes);
        }
    }

    fn write_behind(&self, bytes: Range<u64>) {
        let is_cached = self.open.resident.borrow().has(bytes.clone());
        let is_due = self.open.behind.borrow_mut().appended(bytes, is_cached);
        if is_due {
            self.see_to(Chore::WriteBehind);
        }
    }

    fn expect_read(&self, bytes: Range<u64>) {
        self.open.resident.borrow_mut().wanted(bytes);
    }

    fn was_read_elsewhere(&self, bytes: Range<u64>) {
        self.expect_read(bytes.clone());
        self.used(bytes);
    }

    fn expect_no_read(&self, bytes: Range<u64>) {
        self.open.resident.borrow_mut().spent(bytes);
    }

    fn bound_memory(&self, bytes_max: u64) {
        self.open.resident.borrow_mut().bound(bytes_max);
    }

    async fn size(&self) -> Result<u64, DiskError> {
        self.len()
    }

    async fn grow(&self, to: u64) -> Result<(), DiskError> {
        let from = self.len()?;
        if to <= from {
            return Ok(());
        }
        let Err(errno) = self.allocate(from, to).await else {
            return Ok(());
        };
        // Also frees the blocks allocated past the old end. If this fails too, the wrong length is harmless: the extra
        // bytes are zeros, and the caller gets an error.
        let _alone = self.alone().await;
        if let Err(error) = rustix::fs::ftruncate(&self.open.fd, from) {
            tracing::warn!(path = %self.open.path.display(), %error, "cannot restore file size");
        }
        self.failed("grow")(errno)
    }

    async fn truncate(&self, to: u64) -> Result<(), DiskError> {
        rustix::fs::ftruncate(&self.open.fd, to).or_else(self.failed("truncate"))
    }

    async fn forget_cached(&self) -> Result<(), DiskError> {
        // No length means up to EOF.
        rustix::fs::fadvise(&self.open.fd, 0, None, rustix::fs::Advice::DontNeed)
            .or_else(self.failed("drop the cached pages of"))
    }

    async fn read_device_at(&self, at: u64, buf: Buf) -> (Buf, Result<(), DiskError>) {
        match &self.open.device {
            Device::Direct(fd) => self.read_by_ring((fd, PLAIN), at, buf).await,
            Device::DropCached | Device::Shared => {
                let advice = rustix::fs::Advice::DontNeed;
                let len = std::num::NonZeroU64::new(bytes(buf.len()));
                if let Err(errno) = rustix::fs::fadvise(&self.open.fd, at, len, advice) {
                    return (buf, self.failed("read")(errno));
                }
                self.read_by_ring((&self.open.fd, PLAIN), at, buf).await
            }
        }
    }
}

/// A file's background task. It issues one request at a time through the ring, so a slow device blocks one kernel
/// worker and never the shard.
#[derive(Clone, Copy, Debug)]
enum Chore {
    /// Evicts pages until the file is within its page cache limit.
    Shed,
    /// Starts writeback of the queued ranges.
    WriteBehind,
}

impl Chore {
    fn is_running(self, open: &Open) -> &Cell<bool> {
        match self {
            Self::Shed => &open.is_shedding,
            Self::WriteBehind => &open.is_writing_behind,
        }
    }

    /// Runs until no work is left. The weak reference avoids keeping a closed file open and locked.
    async fn run(self, shard: Rc<Shard>, open: Weak<Open>) {
        let next = || {
            let open = open.upgrade()?;
            let bytes = match self {
                Self::Shed => open.resident.borrow_mut().victim(),
                Self::WriteBehind => open.behind.borrow_mut().next(),
            };
            self.is_running(&open).set(bytes.is_some());
            Some((Rc::clone(&open.fd), bytes?))
        };
        while let Some((fd, bytes)) = next() {
            // Errors are ignored. The kernel reclaims leftover pages itself, and the next `fdatasync` reports a failed
            // writeback.
            let _best_effort = match self {
                Self::Shed => shard.ring.drop_cached(&fd, bytes).await,
                Self::WriteBehind => shard.ring.begin_write_back(&fd, bytes).await,
            };
        }
    }
}

fn span(at: u64, content: &[u8]) -> Range<u64> {
    at..at.saturating_add(bytes(content.len()))
}

/// Whether a write should use direct I/O. That includes the short tail of a long write, which if buffered would cost
/// more than the rest.
fn is_long(at: u64, buf: &Buf, loans: &[Loan]) -> bool {
    let is_whole = at.is_multiple_of(DIRECT_ALIGN) && bytes(buf.len()).is_multiple_of(DIRECT_ALIGN);
    let wholes = loans.iter().map(|loan| loan.whole_bytes);
    is_whole && wholes.fold(buf.len(), usize::max) >= LONG_WRITE_BYTES_MIN
}

/// Whether the slice's address and length are aligned for direct I/O.
fn is_aligned(piece: &[u8]) -> bool {
    bytes(piece.as_ptr().addr() | piece.len()).is_multiple_of(DIRECT_ALIGN)
}

/// Whether the file is on ext4, on Linux 7 or later, with [`UNCACHED`] reads. This is a heuristic: no kernel reports
/// whether buffered writes block on direct I/O.
fn is_recent_ext4(fd: &OwnedFd) -> bool {
    if let [b'5' | b'6', b'.', ..] = rustix::system::uname().release().to_bytes() {
        return false;
    }
    let is_ext4 = rustix::fs::fstatfs(fd).is_ok_and(|it| it.f_type == libc::EXT4_SUPER_MAGIC);
    // Probe far past EOF, so that no I/O reaches the device.
    is_ext4 && rustix::io::preadv2(fd, &mut [IoSliceMut::new(&mut [0])], 1 << 62, UNCACHED).is_ok()
}

fn is_empty(fd: &OwnedFd) -> bool {
    rustix::fs::fstat(fd).is_ok_and(|stat| stat.st_size == 0)
}

pub(super) fn pwrite_all(fd: &OwnedFd, mut at: u64, mut rest: &[u8]) -> Result<(), Errno> {
    while !rest.is_empty() {
        match rustix::io::pwrite(fd, &rest[..rest.len().min(WRITE_BYTES_MAX)], at) {
            // A write to a regular file makes progress or fails.
            Ok(0) => return Err(Errno::IO),
            Ok(count) => {
                at = at.saturating_add(bytes(count));
                rest = &rest[count..];
            }
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno),
        }
    }
    Ok(())
}

/// Buffered write of `buf` with its loans. Uses one `pwritev` unless the kernel writes only part.
fn pwrite_pieces(fd: &OwnedFd, mut at: u64, buf: &Buf, loans: &[Loan]) -> Result<(), Errno> {
    let mut done = 0;
    if (1..=LOANS_MAX).contains(&loans.len()) {
        let pieces: Vec<IoSlice<'_>> = buf.pieces(loans).map(IoSlice::new).collect();
        done = rustix::io::retry_on_intr(|| rustix::io::pwritev(fd, &pieces, at))?;
    }
    for piece in buf.pieces(loans) {
        let skipped = done.min(piece.len());
        pwrite_all(fd, at.saturating_add(bytes(skipped)), &piece[skipped..])?;
        (done, at) = (done - skipped, at.saturating_add(bytes(piece.len())));
    }
    Ok(())
}

fn disk_error(operation: &'static str, path: &Path, errno: Errno) -> DiskError {
    let kind = match errno {
        Errno::NOENT => DiskErrorKind::NotFound,
        Errno::NOSPC | Errno::DQUOT => DiskErrorKind::Full,
        Errno::ACCESS | Errno::PERM | Errno::ROFS => DiskErrorKind::Denied,
        other => DiskErrorKind::Io(other.raw_os_error()),
    };
    DiskError {
        operation,
        path: path.to_path_buf(),
        kind,
    }
}

/// Converts an in-memory length to a file length.
fn bytes(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_pages_of_a_long_write_go_past_the_page_cache_however_few() {
        let (short, long) = (Buf::zeroed(8192), Buf::zeroed(LONG_WRITE_BYTES_MIN));
        let of = |whole_bytes| {
            [Loan {
                at: 4096,
                bytes: vec![0; 4096].into(),
                whole_bytes,
            }]
        };
        assert!(is_long(0, &long, &[]) && !is_long(512, &long, &[]));
        assert!(is_long(0, &short, &of(LONG_WRITE_BYTES_MIN)));
        assert!(!is_long(0, &short, &of(LONG_WRITE_BYTES_MIN - 1)));
    }
}
