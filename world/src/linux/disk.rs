//! Files on Linux.
//!
//! Data known to be in the page cache ([`Resident`]) is read inline, and other reads go through `io_uring`.
//!
//! Writes of whole pages use direct I/O, which saves allocating page cache. So do one-time reads
//! (`docs/internals/data-path.md`). Read-ahead is disabled, so that the page cache holds only what was asked for.
//!
//! Buffered writes are plain `pwrite` calls, because `io_uring` may hand them to a kernel worker, which costs more than
//! the copy. They must not run beside direct writes to the same file: dirtying a folio that straddles the edge of a
//! direct write fails the next `fdatasync`.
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

use rustix::fs::{AtFlags, FallocateFlags, FlockOperation, Mode, OFlags, StatxFlags};
use rustix::io::{Errno, ReadWriteFlags};

use super::create::{create, folder_of, open_at, persist_folder};
use super::direct::DirectIo;
use super::resident::Resident;
use super::ring::{Mapping, check_writeback};
use super::shard::Shard;
use crate::disk::copy_through_buffer;
use crate::exec::yield_now;
use crate::{Buf, DiskError, DiskErrorKind, File, Loan, OpenMode};

/// Step size for zero-filling on a filesystem without `fallocate`. Other tasks run between steps.
const GROW_PIECE_BYTES: u64 = 1 << 20;
/// Alignment of the offsets and lengths of direct I/O.
const DIRECT_ALIGN: u64 = 4096;
/// The most that a long buffered write copies without yielding.
const WRITE_STEP_BYTES: u64 = 256 << 10;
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
    direct_io: DirectIo,
    /// The whole file, once it has been the source of a copy.
    mapping: RefCell<Option<Rc<Mapping>>>,
    resident: RefCell<Resident>,
    /// The page cache eviction task is running.
    is_shedding: Cell<bool>,
}

/// How to bypass the page cache.
#[derive(Debug)]
enum Device {
    Direct(Rc<OwnedFd>),
    /// The filesystem rejects `O_DIRECT`, or its sectors are larger than a page.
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
            Ok(direct) if reported_alignment(fd).is_none_or(suits_pages) => {
                Self::Direct(Rc::new(direct))
            }
            _ => Self::DropCached,
        }
    }
}

/// The alignment that direct I/O needs, if the kernel reports it. Zero means that the file has no direct I/O.
fn reported_alignment(fd: &OwnedFd) -> Option<u32> {
    let stat = rustix::fs::statx(fd, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    let is_reported = StatxFlags::from_bits_retain(stat.stx_mask).contains(StatxFlags::DIOALIGN);
    is_reported.then_some(stat.stx_dio_offset_align.max(stat.stx_dio_mem_align))
}

fn suits_pages(alignment: u32) -> bool {
    DIRECT_ALIGN.is_multiple_of(alignment.into())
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
        // Disables read-ahead.
        rustix::fs::fadvise(&fd, 0, None, rustix::fs::Advice::Random)
            .map_err(|errno| disk_error("advise on", path, errno))?;
        let open = Open {
            path: path.to_path_buf(),
            fd: Rc::new(fd),
            device,
            direct_io: DirectIo::default(),
            mapping: RefCell::default(),
            resident: RefCell::new(Resident::new()),
            is_shedding: Cell::new(false),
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

    /// Records that `bytes` are in the page cache, and starts eviction if needed.
    fn used(&self, bytes: Range<u64>) {
        if let Device::Shared = self.open.device {
            return;
        }
        self.open.resident.borrow_mut().used(bytes);
        self.shed_if_over();
    }

    fn shed_if_over(&self) {
        if self.open.resident.borrow().is_over() && !self.open.is_shedding.replace(true) {
            let task = shed(Rc::clone(&self.shard), Rc::downgrade(&self.open));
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

    /// Reads without populating the page cache.
    async fn read_past(
        &self,
        direct: &Rc<OwnedFd>,
        at: u64,
        buf: Buf,
    ) -> (Buf, Result<(), DiskError>) {
        let _in_flight = self.open.direct_io.begin().await;
        self.read_by_ring(direct, at, buf).await
    }

    /// Fills `buf` through the ring, continuing after short reads.
    async fn read_by_ring(
        &self,
        fd: &Rc<OwnedFd>,
        at: u64,
        mut buf: Buf,
    ) -> (Buf, Result<(), DiskError>) {
        let mut filled = 0;
        while filled < buf.len() {
            let from = at.saturating_add(bytes(filled));
            let outcome;
            (buf, outcome) = self.shard.ring.read(fd, from, buf, filled).await;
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

    /// Writes to the page cache.
    async fn write_buffered(&self, at: u64, buf: &Buf, loans: &[Loan]) -> Result<(), DiskError> {
        self.shard.take_turns().await;
        if bytes(buf.len()) > WRITE_STEP_BYTES {
            return self.write_in_steps(at, buf, loans).await;
        }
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

    /// A mapping that includes the bytes before `end`, unless the file is shorter or cannot be mapped.
    fn mapping_to(&self, end: u64) -> Option<Rc<Mapping>> {
        let mut mapping = self.open.mapping.borrow_mut();
        let reaches = |it: &Rc<Mapping>| it.len() >= end;
        if !mapping.as_ref().is_some_and(reaches) {
            let mapped = Mapping::of(&self.open.fd, self.len().ok()?);
            *mapping = mapped.ok().map(Rc::new);
        }
        mapping.clone().filter(reaches)
    }

    /// Writes with direct I/O from the source's page cache, which saves a copy.
    async fn copy(
        &self,
        mut at: u64,
        source: &Self,
        mut rest: Range<u64>,
        flags: ReadWriteFlags,
    ) -> Result<(), DiskError> {
        let is_aligned = (at | rest.start | rest.end).is_multiple_of(DIRECT_ALIGN);
        let direct = match &self.open.device {
            Device::Direct(fd) if is_aligned => source.mapping_to(rest.end).map(|it| (fd, it)),
            _ => None,
        };
        let Some((fd, mapping)) = direct else {
            copy_through_buffer(self, at, source, rest).await?;
            if flags.contains(ReadWriteFlags::DSYNC) {
                self.persist().await?;
            }
            return Ok(());
        };
        let _in_flight = self.open.direct_io.begin().await;
        let target = at..at + (rest.end - rest.start);
        while !rest.is_empty() {
            let (ring, piece) = (&self.shard.ring, rest.clone());
            match ring.write_mapped(fd, at, (&mapping, piece), flags).await {
                // A write to a regular file makes progress or fails.
                Ok(0) => return self.failed("write")(Errno::IO),
                Ok(count) => (at, rest.start) = (at + bytes(count), rest.start + bytes(count)),
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(errno) => return self.failed("write")(errno),
            }
        }
        self.open.resident.borrow_mut().bypassed(target);
        Ok(())
    }

    /// Allocates `from..to`, which then reads as zeros.
    async fn allocate(&self, from: u64, to: u64) -> Result<(), Errno> {
        let fd = &self.open.fd;
        // Extend with `fallocate` first, because a direct write past EOF blocks all other writes until it completes.
        // Without `fallocate`, the file grows as zeros are written, so an interrupted grow leaves no unallocated range.
        let alone = self.open.direct_io.stop().await;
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
        let (buf, outcome) = self.read_by_ring(&self.open.fd, at, buf).await;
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
        self.write_lent_at(at, buf, &[]).await
    }

    async fn write_lent_at(
        &self,
        at: u64,
        buf: Buf,
        loans: &[Loan],
    ) -> (Buf, Result<(), DiskError>) {
        let Some(fd) = self.direct(at, &buf) else {
            return self.write_cached_at(at, buf, loans).await;
        };
        let _in_flight = self.open.direct_io.begin().await;
        let (buf, outcome) = self.write_lent_by_ring(fd, at, buf, loans).await;
        self.open.resident.borrow_mut().bypassed(span(at, &buf));
        (buf, outcome.or_else(self.failed("write")))
    }

    async fn write_cached_at(
        &self,
        at: u64,
        buf: Buf,
        loans: &[Loan],
    ) -> (Buf, Result<(), DiskError>) {
        let outcome = self.write_buffered(at, &buf, loans).await;
        (buf, outcome)
    }

    async fn copy_from(&self, at: u64, source: &Self, bytes: Range<u64>) -> Result<(), DiskError> {
        self.copy(at, source, bytes, ReadWriteFlags::empty())
            .await?;
        check_writeback(&source.open.fd).or_else(source.failed("write back"))
    }

    async fn copy_durably_from(
        &self,
        at: u64,
        source: &Self,
        bytes: Range<u64>,
    ) -> Result<(), DiskError> {
        self.shard.flush_begins();
        self.copy(at, source, bytes, ReadWriteFlags::DSYNC).await?;
        check_writeback(&source.open.fd).or_else(source.failed("write back"))
    }

    async fn persist(&self) -> Result<(), DiskError> {
        let number = self.open.resident.borrow_mut().persists();
        let outcome = self.shard.ring.fdatasync(&self.open.fd).await;
        self.open.resident.borrow_mut().persisted(number);
        // Dirty pages could not be evicted until now.
        self.shed_if_over();
        outcome.or_else(self.failed("persist"))
    }

    fn expect_read(&self, bytes: Range<u64>) {
        self.open.resident.borrow_mut().wanted(bytes);
    }

    fn was_read_elsewhere(&self, bytes: Range<u64>) {
        self.expect_read(bytes.clone());
        self.used(bytes);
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
        let _alone = self.open.direct_io.stop().await;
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
            Device::Direct(fd) => self.read_past(fd, at, buf).await,
            Device::DropCached | Device::Shared => {
                let advice = rustix::fs::Advice::DontNeed;
                let len = std::num::NonZeroU64::new(bytes(buf.len()));
                if let Err(errno) = rustix::fs::fadvise(&self.open.fd, at, len, advice) {
                    return (buf, self.failed("read")(errno));
                }
                self.read_by_ring(&self.open.fd, at, buf).await
            }
        }
    }
}

/// Evicts pages until the file is within its page cache limit. It issues one request at a time, so a slow device blocks
/// one kernel worker and never the shard. The weak reference avoids keeping a closed file open and locked.
async fn shed(shard: Rc<Shard>, open: Weak<Open>) {
    let next = || {
        let open = open.upgrade()?;
        let bytes = open.resident.borrow_mut().victim();
        open.is_shedding.set(bytes.is_some());
        Some((Rc::clone(&open.fd), bytes?))
    };
    while let Some((fd, bytes)) = next() {
        // The kernel reclaims leftover pages itself.
        let _best_effort = shard.ring.drop_cached(&fd, bytes).await;
    }
}

fn span(at: u64, content: &[u8]) -> Range<u64> {
    at..at.saturating_add(bytes(content.len()))
}

/// Whether the slice's address and length are aligned for direct I/O.
fn is_aligned(piece: &[u8]) -> bool {
    bytes(piece.as_ptr().addr() | piece.len()).is_multiple_of(DIRECT_ALIGN)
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
    fn direct_io_needs_sectors_of_at_most_a_page() {
        let suits = [0, 512, 4096, 8192].map(suits_pages);
        assert_eq!(suits, [false, true, true, false]);
    }
}
