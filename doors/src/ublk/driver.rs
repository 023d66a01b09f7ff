//! The kernel's ublk driver: devices that come and go, and the requests of one queue.
//! <https://docs.kernel.org/block/ublk.html>, `include/uapi/linux/ublk_cmd.h`
//!
//! Devices are told over `/dev/ublk-control`, requests come by `/dev/ublkc0`, both as commands of an io_uring. Numbers are in the
//! machine's own order of bytes, which is little-endian wherever this is built.
#![expect(
    unsafe_code,
    reason = "the kernel reads and writes what a command points to"
)]

use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::Arc;

use io_uring::squeue::{Entry128, EntryMarker};
use io_uring::{IoUring, cqueue, opcode, squeue, types};
use vm_memory::mmap::MmapRegion;
use vm_memory::{FileOffset, VolatileMemory as _};

use crate::wire::{Command, Found, Request};

const _: () = assert!(cfg!(target_endian = "little"));

const CONTROL: &str = "/dev/ublk-control";
/// Requests that the kernel has under way in one queue.
pub(super) const DEPTH: u16 = 128;
/// Of one read or write.
const REQUEST_BYTES_MAX: u32 = 1 << 20;
const SECTOR_BYTES: u32 = 512;
const SECTOR_LOG: u8 = 9;
const PAGE_LOG: u8 = 12;
const OPTIMAL_LOG: u8 = 17;
/// Of one discard: what a request to the server can say, with some room.
const DISCARD_SECTORS_MAX: u32 = 1 << 22;

/// Data is copied by reads and writes of the device's file.
const USER_COPY: u64 = 1 << 7;
/// Commands are numbered as those of `ioctl` are.
const NUMBERED_AS_IOCTL: u64 = 1 << 6;
const READ_ONLY: u32 = 1;
const VOLATILE_CACHE: u32 = 1 << 2;
const HAS_BASIC: u32 = 1;
const HAS_DISCARD: u32 = 1 << 1;

/// `_IOWR('u', number, 32 or 16 bytes)`
const ADD: u32 = 0xc020_7504;
const DELETE: u32 = 0xc020_7505;
/// `_IOR`, since Linux 6.9.
const DELETE_SOON: u32 = 0x8020_7514;
const START: u32 = 0xc020_7506;
const STOP: u32 = 0xc020_7507;
const SET_PARAMETERS: u32 = 0xc020_7508;
const FETCH: u32 = 0xc010_7520;
const COMMIT_AND_FETCH: u32 = 0xc010_7521;

/// `struct ublksrv_ctrl_dev_info`
const INFO_BYTES: usize = 64;
/// `struct ublksrv_io_desc`
const DESCRIPTION_BYTES: usize = 24;
/// The kernel spaces the queues' tables by the size of the deepest possible one, rounded up to whole pages.
const TABLE_BYTES_MAX: usize = 4096 * DESCRIPTION_BYTES;
/// Where the data of requests begins in the device's file: then come the queue, the tag, and the byte.
const DATA_AT: u64 = 0x8000_0000;
const TAG_SHIFT: u32 = 25;
const QUEUE_SHIFT: u32 = TAG_SHIFT + 16;

/// At a device that is being deleted: 5 s.
const LOOKS_MAX: u32 = 50;
/// What the completion of a wait for the bell carries, instead of a tag.
const BELL: u64 = u64::MAX;

/// Which device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Number(u32);

impl Number {
    pub(super) fn block_device(self) -> PathBuf {
        format!("/dev/ublkb{}", self.0).into()
    }

    pub(super) fn file(self) -> PathBuf {
        format!("/dev/ublkc{}", self.0).into()
    }
}

/// Makes a device that nobody can use yet.
pub(super) fn add(queues: u16) -> io::Result<Number> {
    let mut info = [0; INFO_BYTES];
    let mut put = |at: usize, bytes: &[u8]| info[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &queues.to_le_bytes());
    put(2, &DEPTH.to_le_bytes());
    put(8, &REQUEST_BYTES_MAX.to_le_bytes());
    // The driver chooses a number.
    put(12, &u32::MAX.to_le_bytes());
    put(16, &std::process::id().to_le_bytes());
    put(24, &(USER_COPY | NUMBERED_AS_IOCTL).to_le_bytes());
    tell(ADD, u32::MAX, &mut info, 0)?;
    let number = u32::from_le_bytes(*info[12..].first_chunk().expect("within it"));
    let flags = u64::from_le_bytes(*info[24..].first_chunk().expect("within it"));
    // An older driver strikes out what it does not know.
    if flags & USER_COPY == 0 {
        delete(Number(number))?;
        return Err(io::Error::other("Linux 6.5 or newer is needed"));
    }
    Ok(Number(number))
}

/// `struct ublk_params`, as far as it is needed.
pub(super) fn describe(device: Number, found: Found) -> io::Result<()> {
    let mut parameters = Vec::with_capacity(60);
    let mut put = |bytes: &[u8]| parameters.extend_from_slice(bytes);
    put(&60_u32.to_le_bytes());
    put(&(HAS_BASIC | HAS_DISCARD).to_le_bytes());
    // Without FUA of its own, the kernel flushes behind a write that asks for it.
    let read_only = if found.is_read_only { READ_ONLY } else { 0 };
    put(&(VOLATILE_CACHE | read_only).to_le_bytes());
    put(&[SECTOR_LOG, PAGE_LOG, OPTIMAL_LOG, PAGE_LOG]);
    put(&(REQUEST_BYTES_MAX / SECTOR_BYTES).to_le_bytes());
    put(&0_u32.to_le_bytes());
    put(&(found.size_bytes / u64::from(SECTOR_BYTES)).to_le_bytes());
    put(&0_u64.to_le_bytes());
    // Discards: alignment, granularity, bounds of them and of zeroes, ranges in one.
    put(&0_u32.to_le_bytes());
    put(&(1_u32 << PAGE_LOG).to_le_bytes());
    put(&DISCARD_SECTORS_MAX.to_le_bytes());
    put(&DISCARD_SECTORS_MAX.to_le_bytes());
    put(&[1, 0, 0, 0]);
    tell(SET_PARAMETERS, device.0, &mut parameters, 0)
}

/// Shows the device to everybody, once all its queues fetch requests.
pub(super) fn start(device: Number) -> io::Result<()> {
    tell(START, device.0, &mut [], u64::from(std::process::id()))
}

/// Takes it from everybody, once nothing is under way; its queues end.
pub(super) fn stop(device: Number) -> io::Result<()> {
    tell(STOP, device.0, &mut [], 0)
}

/// Whoever has it open keeps what is left of it, and the driver its number, until that is closed: this does not wait for it.
pub(super) fn delete(device: Number) -> io::Result<()> {
    let soon = tell(DELETE_SOON, device.0, &mut [], 0);
    if soon.is_ok() {
        return soon;
    }
    // An older driver waits. It goes on when this process has ended.
    let deleting = crate::link::start("ublk-delete", move || tell(DELETE, device.0, &mut [], 0));
    for _ in 0..LOOKS_MAX {
        if deleting.is_finished() {
            return deleting.join().unwrap_or(Ok(()));
        }
        crate::link::pause();
    }
    Ok(())
}

/// One command, to its end. The kernel may write into the buffer.
fn tell(command: u32, device: u32, buffer: &mut [u8], number: u64) -> io::Result<()> {
    let opened = File::options().read(true).write(true).open(CONTROL);
    let control = opened.map_err(no_driver)?;
    let len = u16::try_from(buffer.len()).expect("a few fields");
    let address = buffer.as_mut_ptr().expose_provenance();
    // `struct ublksrv_ctrl_cmd`
    let mut cmd = [0; 80];
    let mut put = |at: usize, bytes: &[u8]| cmd[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &device.to_le_bytes());
    // Of no queue.
    put(4, &u16::MAX.to_le_bytes());
    put(6, &len.to_le_bytes());
    put(8, &address.to_le_bytes());
    put(16, &number.to_le_bytes());
    let mut uring: IoUring<Entry128, cqueue::Entry> = IoUring::builder().build(1)?;
    let file = types::Fd(control.as_raw_fd());
    let entry = opcode::UringCmd80::new(file, command).cmd(cmd).build();
    // SAFETY: the buffer is borrowed until this function returns, and it does not before the command has ended.
    unsafe { push(&mut uring, &entry) };
    loop {
        wait(&uring)?;
        if let Some(done) = uring.completion().next() {
            return match done.result() {
                0.. => Ok(()),
                error => Err(io::Error::from_raw_os_error(-error)),
            };
        }
    }
}

fn no_driver(error: io::Error) -> io::Error {
    let text = match error.kind() {
        io::ErrorKind::NotFound => format!(
            "{CONTROL} does not exist: load the ublk driver (`modprobe ublk_drv`, Linux 6.5 or newer)"
        ),
        _ => format!("{CONTROL}: {error}"),
    };
    io::Error::new(error.kind(), text)
}

/// # Safety
/// What the entry points to must stay valid until its completion was seen.
unsafe fn push<E: EntryMarker>(uring: &mut IoUring<E, cqueue::Entry>, entry: &E) {
    loop {
        // SAFETY: as the caller promises.
        if unsafe { uring.submission().push(entry) }.is_ok() {
            return;
        }
        // Full: make room. An error leaves it full, and it is tried again.
        uring.submit().ok();
    }
}

fn wait<E: EntryMarker>(uring: &IoUring<E, cqueue::Entry>) -> io::Result<()> {
    match uring.submit_and_wait(1).map_err(|error| error.kind()) {
        // Memory is short. An error would end the device, and this passes.
        Err(io::ErrorKind::WouldBlock | io::ErrorKind::ResourceBusy) => crate::link::pause(),
        Err(io::ErrorKind::Interrupted) | Ok(_) => {}
        Err(kind) => return Err(kind.into()),
    }
    Ok(())
}

/// What came of waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// A request waits in the table.
    Request(u16),
    /// There will be none of this tag any more.
    Gone(u16),
    Bell,
}

/// The requests of one queue. To be used by one thread from the first fetch on.
pub(super) struct Requests {
    uring: IoUring,
    queue: u16,
    file: Arc<File>,
    table: MmapRegion,
}

impl fmt::Debug for Requests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Requests(queue {})", self.queue)
    }
}

impl Requests {
    pub(super) fn new(queue: u16, file: Arc<File>) -> io::Result<Self> {
        let bytes = usize::from(DEPTH) * DESCRIPTION_BYTES;
        // SAFETY: `sysconf` takes no pointer.
        let page_bytes = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) })
            .map_err(io::Error::other)?;
        let stride = TABLE_BYTES_MAX.next_multiple_of(page_bytes) as u64;
        let at = FileOffset::from_arc(Arc::clone(&file), u64::from(queue) * stride);
        let table = MmapRegion::build(
            Some(at),
            bytes.next_multiple_of(page_bytes),
            libc::PROT_READ,
            libc::MAP_SHARED | libc::MAP_POPULATE,
        );
        Ok(Self {
            uring: IoUring::new(u32::from(DEPTH))?,
            queue,
            file,
            table: table.map_err(io::Error::other)?,
        })
    }

    /// Asks for the first request of a tag.
    pub(super) fn fetch(&mut self, tag: u16) {
        self.command(FETCH, tag, 0);
    }

    /// Ends the request of a tag, with so many bytes or the negative of an error, and asks for the next one.
    pub(super) fn commit(&mut self, tag: u16, result: i32) {
        self.command(COMMIT_AND_FETCH, tag, result);
    }

    /// `struct ublksrv_io_cmd`
    fn command(&mut self, command: u32, tag: u16, result: i32) {
        let mut cmd = [0; 16];
        cmd[..2].copy_from_slice(&self.queue.to_le_bytes());
        cmd[2..4].copy_from_slice(&tag.to_le_bytes());
        cmd[4..8].copy_from_slice(&result.to_le_bytes());
        let file = types::Fd(self.file.as_raw_fd());
        let entry = opcode::UringCmd16::new(file, command).cmd(cmd).build();
        self.push(&entry.user_data(u64::from(tag)));
    }

    /// From the next [`Self::wait`] on, until it rang once.
    pub(super) fn listen(&mut self, bell: BorrowedFd<'_>) {
        let bell = types::Fd(bell.as_raw_fd());
        let flags = u32::try_from(libc::POLLIN).expect("a bit");
        self.push(&opcode::PollAdd::new(bell, flags).build().user_data(BELL));
    }

    fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: neither of the two that come here points to any memory.
        unsafe { push(&mut self.uring, entry) };
    }

    /// Waits until something has happened, and adds all that has.
    pub(super) fn wait(&mut self, events: &mut Vec<Event>) -> io::Result<()> {
        wait(&self.uring)?;
        events.extend(self.uring.completion().map(|done| match done.user_data() {
            BELL => Event::Bell,
            tag => {
                let tag = u16::try_from(tag).expect("as it was asked for");
                match done.result() {
                    0 => Event::Request(tag),
                    _ => Event::Gone(tag),
                }
            }
        }));
        Ok(())
    }

    /// The request that waits in the table. None: what no disk can do.
    pub(super) fn request(&self, tag: u16) -> Option<Request> {
        let mut description = [0_u8; DESCRIPTION_BYTES];
        let at = usize::from(tag) * DESCRIPTION_BYTES;
        let slice = self.table.get_slice(at, DESCRIPTION_BYTES);
        slice.expect("within the table").copy_to(&mut description);
        request(&description)
    }
}

fn request(description: &[u8; DESCRIPTION_BYTES]) -> Option<Request> {
    let u32_at = |at: usize| u32::from_le_bytes(*description[at..].first_chunk().expect("inside"));
    let command = match u32_at(0) & 0xff {
        0 => Command::Read,
        1 => Command::Write,
        2 => return Some(crate::wire::NOTHING),
        3 => Command::Trim,
        5 => Command::WriteZeroes,
        _ => return None,
    };
    let sector = u64::from_le_bytes(*description[8..].first_chunk().expect("inside"));
    Some(Request {
        command,
        at: sector.checked_mul(u64::from(SECTOR_BYTES))?,
        len: u32_at(4).checked_mul(SECTOR_BYTES)?,
        // The kernel flushes for it.
        is_durable: false,
    })
}

/// Where the data of a request is in the device's file.
pub(super) fn data_at(queue: u16, tag: u16) -> u64 {
    DATA_AT + ((u64::from(queue) << QUEUE_SHIFT) | (u64::from(tag) << TAG_SHIFT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_read_as_the_driver_describes_it() {
        let mut description = [0; DESCRIPTION_BYTES];
        description[0] = 1;
        // FUA and other hints are above the operation.
        description[1] = 0x20;
        description[4] = 8;
        description[8] = 16;
        let write = Request {
            command: Command::Write,
            at: 8192,
            len: 4096,
            is_durable: false,
        };
        assert_eq!(request(&description), Some(write));
        description[0] = 2;
        assert_eq!(request(&description), Some(crate::wire::NOTHING));
        description[0] = 13;
        assert_eq!(request(&description), None);
        description[0] = 0;
        description[8..16].fill(0xff);
        assert_eq!(request(&description), None, "beyond all disks");
    }

    #[test]
    fn data_has_a_place_of_its_own_for_each_request() {
        assert_eq!(data_at(0, 0), 0x8000_0000);
        assert_eq!(data_at(0, 1), 0x8200_0000);
        assert_eq!(data_at(1, 0), 0x200_8000_0000);
    }

    #[test_requires::requires(no_ublk)]
    #[test]
    fn without_the_driver_it_says_what_to_load() {
        let error = add(1).expect_err("there is no driver");
        assert!(error.to_string().contains("modprobe ublk_drv"), "{error}");
    }
}
