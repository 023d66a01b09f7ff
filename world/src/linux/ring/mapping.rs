//! A read-only mapping of a file, as the source of direct writes to another.
//!
//! Only the kernel follows its addresses. A page that cannot be read therefore fails the write, and raises no `SIGBUS`.

use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;

use io_uring::{opcode, types};
use rustix::io::{Errno, ReadWriteFlags};
use rustix::mm::{MapFlags, ProtFlags};

use super::{Held, Ring, TRANSFER_BYTES_MAX, transferred};

#[derive(Debug)]
pub(crate) struct Mapping {
    start: *mut libc::c_void,
    len: usize,
}

impl Mapping {
    /// Maps the first `len` bytes.
    pub(crate) fn of(fd: &OwnedFd, len: u64) -> Result<Self, Errno> {
        let len = usize::try_from(len).map_err(|_too_long| Errno::NOMEM)?;
        let (protection, flags) = (ProtFlags::READ, MapFlags::SHARED);
        // SAFETY: the kernel chooses an unused address, and no reference to the memory is ever created.
        let start =
            unsafe { rustix::mm::mmap(std::ptr::null_mut(), len, protection, flags, fd, 0) }?;
        Ok(Self { start, len })
    }

    pub(crate) fn len(&self) -> u64 {
        self.len as u64
    }

    /// The address of `bytes`, and as much of their length as one call takes.
    fn transfer(&self, bytes: Range<u64>) -> (*const u8, u32) {
        assert!(
            bytes.start <= bytes.end && bytes.end <= self.len(),
            "{bytes:?} are not mapped"
        );
        let offset = usize::try_from(bytes.start).expect("within the mapping");
        let len = u32::try_from((bytes.end - bytes.start).min(TRANSFER_BYTES_MAX as u64));
        let start = self.start.cast::<u8>().wrapping_add(offset);
        (start, len.expect("TRANSFER_BYTES_MAX fits 32 bits"))
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and each operation in flight holds a reference to it.
        let _unmapped = unsafe { rustix::mm::munmap(self.start, self.len) };
    }
}

/// Fails, once for each descriptor, if writeback of the file has failed. The kernel may since have dropped such a page
/// and read its older contents. Does not wait, because the range is beyond the end of the file.
pub(crate) fn check_writeback(fd: &OwnedFd) -> Result<(), Errno> {
    let (at, flags) = (1 << 62, libc::SYNC_FILE_RANGE_WAIT_BEFORE);
    // SAFETY: the descriptor stays open while it is borrowed, and the call takes no pointers.
    match unsafe { libc::sync_file_range(fd.as_raw_fd(), at, 1, flags) } {
        0 => Ok(()),
        _ => Err(last_errno()),
    }
}

fn last_errno() -> Errno {
    Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO)
}

impl Ring {
    /// Writes `bytes` of the mapping, and returns the number of bytes written.
    pub(crate) async fn write_mapped(
        &self,
        fd: &Rc<OwnedFd>,
        at: u64,
        (mapping, bytes): (&Rc<Mapping>, Range<u64>),
        flags: ReadWriteFlags,
    ) -> Result<usize, Errno> {
        let (start, len) = mapping.transfer(bytes);
        let entry = opcode::Write::new(types::Fd(fd.as_raw_fd()), start, len)
            .offset(at)
            .rw_flags(flags.bits().cast_signed());
        let held = Held {
            mapping: Some(Rc::clone(mapping)),
            ..Held::of(fd)
        };
        transferred(self.start(entry.build(), held)).await.1
    }
}
