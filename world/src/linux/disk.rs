//! Files on Linux.
//!
//! What the page cache is known to hold ([`Resident`]) is read inline; everything else goes through
//! the ring. Buffered writes are plain `pwrite` calls: they only copy into the page cache, and a file system
//! that would make a ring write wait hands it to a kernel worker, which costs more than the copy.
//! The price: when the kernel throttles dirty pages, the whole shard waits with the writer.
//!
//! Long writes use direct I/O, which saves allocating page cache, except as [`File::write_cached_at`] describes
//! (`docs/internals/data-path.md`). Both ways meet in one file, which the kernel allows as long as
//! no cached piece lies across the border of a direct write in flight: if somebody writes to it meanwhile,
//! the next fdatasync fails. So nothing is read ahead: then each piece is of one read or one write.
//! What is read only once goes past the page cache too (`docs/internals/data-path.md`).
//! So does a lone client's commit, for which the shard waits anyway (`docs/internals/data-path.md`).
//! Some kernels have a short write wait for all of that ([`DirectReads`]).
//!
//! The exclusive lock is `flock`: it belongs to an open file, and dies with the process and with what that had
//! in flight. So it is on the descriptor that the ring writes by: a process that was killed may have a
//! write on its way for as long as the device takes, and who comes next must not have the file before that.
//!
//! [`File::read_device_at`] uses a second descriptor with O_DIRECT. Where the file system refuses
//! that, the cached pages are dropped by `posix_fadvise` before a normal read, which is best effort:
//! pages that are dirty or in use stay.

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

/// Bytes of zeros written at once while a file grows where blocks cannot be reserved; other tasks run in between.
const GROW_PIECE_BYTES: u64 = 1 << 20;
/// What offsets and lengths of a direct transfer are multiples of.
const DIRECT_ALIGN: u64 = 4096;
/// A device that takes longer for an fdatasync is busy, or so slow that a head start of microseconds is nothing.
const QUICK_PERSIST_MAX: Duration = Duration::from_millis(1);
/// The most that a long buffered write copies without yielding.
const WRITE_STEP_BYTES: u64 = 256 << 10;
/// Long writes to one file at a time: what a client waits for must not stand behind frames that are kept.
const LONG_WRITES_MAX: u32 = 2;
/// Long direct reads at a time while short writes come that wait for them.
const LONG_READS_BESIDE_WRITES_MAX: usize = 8;
/// Of a read through the page cache that leaves nothing there, and of all others.
const UNCACHED: ReadWriteFlags =
    ReadWriteFlags::from_bits_retain(libc::RWF_DONTCACHE.cast_unsigned());
const PLAIN: ReadWriteFlags = ReadWriteFlags::empty();
/// Bytes of one pwrite: what the kernel moves at most in one call.
const WRITE_BYTES_MAX: usize = 0x7fff_f000;
/// Loans of one call: with what is between them, the kernel's IOV_MAX of 1024 pieces at most.
const LOANS_MAX: usize = 511;

/// An open, locked file. A cheap handle.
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
    /// A long write holds one permit, and who changes the length all: the kernel lets that wait for direct writes in flight, with
    /// this whole thread, and some (6.6) end such a write on the thread that waits.
    changes: Semaphore,
    direct_reads: DirectReads,
    /// A write to the page cache may wait for direct transfers in the same way, and reads can be [`UNCACHED`].
    short_writes_wait: bool,
    long_reads: Semaphore,
    resident: RefCell<Resident>,
    /// A task drops what is beyond the bound of the memory.
    is_shedding: Cell<bool>,
    behind: RefCell<Behind>,
    /// A task sends what that says.
    is_writing_behind: Cell<bool>,
    /// The last fdatasync took [`QUICK_PERSIST_MAX`] at most.
    persists_quickly: Cell<bool>,
    /// What was written in place since then has taken so long, and counts for the next: that finds nothing left to write.
    written_in_place: Cell<Duration>,
    /// When the one began that is under way.
    persists_since: Cell<Option<Instant>>,
}

/// How to read and write past the page cache.
#[derive(Debug)]
enum Device {
    Direct(Rc<OwnedFd>),
    /// The file system refuses O_DIRECT.
    DropCached,
}

impl Device {
    fn of(fd: &OwnedFd) -> Self {
        // By descriptor, not by path: the path may name another file by now.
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
            // Whoever created it may have died before its name was durable; but nobody puts anything into it before that.
            Ok(fd) if mode == OpenMode::Create && is_empty(&fd) => persist_folder(folder_of(path))
                .map(|()| fd)
                .map_err(failed("fsync the directory of")),
            other => other.map_err(failed("open")),
        }?;
        let device = Device::of(&fd);
        let locked = match &device {
            Device::Direct(direct) => direct,
            Device::DropCached => &fd,
        };
        rustix::fs::flock(locked, FlockOperation::NonBlockingLockExclusive).map_err(|errno| {
            let mut error = disk_error("lock", path, errno);
            if errno == Errno::WOULDBLOCK {
                error.kind = DiskErrorKind::Busy;
            }
            error
        })?;
        // Also a promise to `write_at`: see above.
        rustix::fs::fadvise(&fd, 0, None, rustix::fs::Advice::Random)
            .map_err(failed("advise on"))?;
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

    /// Whether the shard's own thread may go to the device: all its exports would wait for one that is slow or busy.
    fn is_quick(&self) -> bool {
        let is_busy = self.shard.ring.is_reading() || self.has_long_writes();
        // One that hangs never says how long it took.
        let since = self.open.persists_since.get();
        let is_late = since.is_some_and(|began| shard::now().since(began) > QUICK_PERSIST_MAX);
        self.open.persists_quickly.get() && !is_busy && !is_late
    }

    fn has_long_writes(&self) -> bool {
        self.open.changes.available_permits() < LONG_WRITES_MAX as usize
    }

    /// Makes all durable by this fdatasync, which has not begun.
    async fn persist_by(
        &self,
        call: impl Future<Output = Result<(), Errno>>,
    ) -> Result<(), DiskError> {
        self.open.behind.borrow_mut().overtaken();
        let (began, number) = (shard::now(), self.open.resident.borrow_mut().persists());
        self.open.persists_since.set(Some(began));
        let outcome = call.await;
        self.open.resident.borrow_mut().persisted(number);
        // Dirty pages could not be dropped until now.
        if self.open.resident.borrow().is_over() {
            self.see_to(Chore::Shed);
        }
        let took = shard::now().since(began) + self.open.written_in_place.take();
        self.open.persists_quickly.set(took <= QUICK_PERSIST_MAX);
        self.open.persists_since.set(None);
        outcome.or_else(self.failed("persist"))
    }

    /// These bytes are in the page cache now; others go for them if it holds too many.
    fn used(&self, bytes: Range<u64>) {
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

    /// By what these bytes can be read past the page cache.
    fn direct(&self, at: u64, buf: &Buf) -> Option<&Rc<OwnedFd>> {
        let Device::Direct(fd) = &self.open.device else {
            return None;
        };
        (at.is_multiple_of(DIRECT_ALIGN) && is_aligned(buf)).then_some(fd)
    }

    /// Reads what is not to stay in memory: by `direct`, unless that would hold up writes.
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
            // That way these would cost the shard more than they spare the writes.
            true => Some(Box::pin(self.open.long_reads.acquire()).await),
            false => None,
        };
        let _in_flight = reads.begin().await;
        self.read_by_ring((direct, PLAIN), at, buf).await
    }

    /// Waits until no direct transfer is in flight, for which the kernel would have the shard wait. That holds while the result is kept.
    async fn alone(&self) -> impl Sized {
        // Reads first, so that direct writes can continue while those finish.
        let reads = self.open.direct_reads.stop().await;
        let writes = self.open.changes.acquire_many(LONG_WRITES_MAX).await;
        (writes, reads)
    }

    /// Fills `buf` through the ring, however many reads that takes.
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
                // A direct read has ended with the file, inside a page.
                Err(Errno::INVAL) if filled > 0 => return (buf, self.short("read")),
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(errno) => return (buf, self.failed("read")(errno)),
            }
        }
        (buf, Ok(()))
    }

    /// Past the page cache if it is long, else into it.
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

    /// Writes to the page cache in one call, once the kernel would not block that behind direct I/O.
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

    /// Writes all of `buf` past the page cache, however many writes that takes.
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
                // A regular file takes something or says why not.
                Ok(0) => return (buf, Err(Errno::IO)),
                Ok(count) => done += count,
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(errno) => return (buf, Err(errno)),
            }
        }
        (buf, Ok(()))
    }

    /// The same with loans: from where they are if the device takes them so, and all in one write; else by a copy.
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

    /// Allocates `from..to`, which holds zeros then.
    async fn allocate(&self, from: u64, to: u64) -> Result<(), Errno> {
        let fd = &self.open.fd;
        // The new length first, where the file system can promise the space: a direct write beyond the
        // end of a file holds off every other write until it is done. Where it cannot, the length grows
        // with the zeros, so that a growth that is given up half-way leaves no range without space.
        let alone = self.alone().await;
        let allocate = || rustix::fs::fallocate(fd, FallocateFlags::empty(), from, to - from);
        let allocated = rustix::io::retry_on_intr(allocate);
        drop(alone);
        match allocated {
            Ok(()) => return Ok(()),
            // The writes below find out whether there is space.
            Err(Errno::OPNOTSUPP) => {}
            Err(errno) => return Err(errno),
        }
        let mut zeros = Buf::zeroed(usize::try_from(GROW_PIECE_BYTES.min(to - from)).unwrap_or(0));
        let mut at = from;
        // Past the page cache: as dirty pages the zeros would have to be written by the next
        // fdatasync, and every flush of a client would wait for them.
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
        // To ask is not free: the kernel begins to read what it lacks, and tells the device of each read by itself.
        if !self.open.resident.borrow().has(span(at, into)) {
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
        // Nothing is written beside it while it is in flight: this thread is the only one that could.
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
        // Also frees what was allocated behind the end. If even this fails, the length is wrong
        // but harmless: the bytes behind the old end are zeros, and the caller hears of the failure.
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
        // Without a length: to the end of the file.
        rustix::fs::fadvise(&self.open.fd, 0, None, rustix::fs::Advice::DontNeed)
            .or_else(self.failed("drop the cached pages of"))
    }

    async fn read_device_at(&self, at: u64, buf: Buf) -> (Buf, Result<(), DiskError>) {
        match &self.open.device {
            Device::Direct(fd) => self.read_by_ring((fd, PLAIN), at, buf).await,
            Device::DropCached => {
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

/// What a task does for a file in the background, one request at a time: however slow the device is, one thread of the kernel
/// waits for it, and not the shard.
#[derive(Clone, Copy, Debug)]
enum Chore {
    /// Drops pages until the file is within its bound.
    Shed,
    /// Sends to the device what is due.
    WriteBehind,
}

impl Chore {
    fn is_running(self, open: &Open) -> &Cell<bool> {
        match self {
            Self::Shed => &open.is_shedding,
            Self::WriteBehind => &open.is_writing_behind,
        }
    }

    /// Until nothing is left. It does not keep a file open, and locked, that all others have closed.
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
            // Pages that stay the kernel takes when it needs the memory; of a write that goes wrong the next fdatasync tells.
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

/// Whether a write is one that goes past the page cache. The short end of a long one does too: it would cost more than the rest.
fn is_long(at: u64, buf: &Buf, loans: &[Loan]) -> bool {
    let is_whole = at.is_multiple_of(DIRECT_ALIGN) && bytes(buf.len()).is_multiple_of(DIRECT_ALIGN);
    let wholes = loans.iter().map(|loan| loan.whole_bytes);
    is_whole && wholes.fold(buf.len(), usize::max) >= LONG_WRITE_BYTES_MIN
}

/// Whether a device takes these bytes from where they are.
fn is_aligned(piece: &[u8]) -> bool {
    bytes(piece.as_ptr().addr() | piece.len()).is_multiple_of(DIRECT_ALIGN)
}

/// Whether it is on an ext4 of Linux 7 or later that has [`UNCACHED`] reads. No kernel tells whether its short writes wait.
fn is_recent_ext4(fd: &OwnedFd) -> bool {
    if let [b'5' | b'6', b'.', ..] = rustix::system::uname().release().to_bytes() {
        return false;
    }
    let is_ext4 = rustix::fs::fstatfs(fd).is_ok_and(|it| it.f_type == libc::EXT4_SUPER_MAGIC);
    // Beyond the end of any file, so that the device is not asked.
    is_ext4 && rustix::io::preadv2(fd, &mut [IoSliceMut::new(&mut [0])], 1 << 62, UNCACHED).is_ok()
}

fn is_empty(fd: &OwnedFd) -> bool {
    rustix::fs::fstat(fd).is_ok_and(|stat| stat.st_size == 0)
}

pub(super) fn pwrite_all(fd: &OwnedFd, mut at: u64, mut rest: &[u8]) -> Result<(), Errno> {
    while !rest.is_empty() {
        match rustix::io::pwrite(fd, &rest[..rest.len().min(WRITE_BYTES_MAX)], at) {
            // A regular file takes at least a byte or says why not.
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

/// Writes a buffer with its loans through the page cache, by one call where the kernel takes it all.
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

/// Lengths in memory are lengths on disk.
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
