//! Bindings to the ublk driver: device control, and the requests of one queue.
//! <https://docs.kernel.org/block/ublk.html>, `include/uapi/linux/ublk_cmd.h`
//!
//! Control goes through `/dev/ublk-control` and I/O through `/dev/ublkc0`, both as `io_uring` commands. Integers use
//! host byte order, which is little-endian on all supported targets.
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
/// Requests in flight per queue.
pub(super) const DEPTH: u16 = 128;
/// Largest read or write.
const REQUEST_BYTES_MAX: u32 = 1 << 20;
const SECTOR_BYTES: u32 = 512;
const SECTOR_LOG: u8 = 9;
const PAGE_LOG: u8 = 12;
const OPTIMAL_LOG: u8 = 17;
/// Largest discard. Fits NBD's 32-bit length with a margin.
const DISCARD_SECTORS_MAX: u32 = 1 << 22;

/// `UBLK_F_USER_COPY`: data is copied through the character device.
const USER_COPY: u64 = 1 << 7;
/// `UBLK_F_CMD_IOCTL_ENCODE`
const NUMBERED_AS_IOCTL: u64 = 1 << 6;
/// `UBLK_F_UPDATE_SIZE`. Needs Linux 6.16.
const RESIZABLE: u64 = 1 << 10;
/// `UBLK_F_USER_RECOVERY` and `UBLK_F_USER_RECOVERY_REISSUE`: requests wait for a new process, which gets those in flight again.
const RECOVERABLE: u64 = 1 << 3 | 1 << 4;
/// `UBLK_S_DEV_DEAD`: the device was never started, or has stopped.
const DEAD: u16 = 0;
const READ_ONLY: u32 = 1;
const VOLATILE_CACHE: u32 = 1 << 2;
const HAS_BASIC: u32 = 1;
const HAS_DISCARD: u32 = 1 << 1;

/// `_IOWR('u', number, 32 or 16 bytes)`
const ADD: u32 = 0xc020_7504;
const DELETE: u32 = 0xc020_7505;
/// `UBLK_U_CMD_DEL_DEV_ASYNC`, an `_IOR`. Needs Linux 6.9.
const DELETE_SOON: u32 = 0x8020_7514;
const START: u32 = 0xc020_7506;
const STOP: u32 = 0xc020_7507;
const SET_PARAMETERS: u32 = 0xc020_7508;
const START_RECOVERY: u32 = 0xc020_7510;
const END_RECOVERY: u32 = 0xc020_7511;
/// An `_IOR`.
const GET_INFO: u32 = 0x8020_7502;
const UPDATE_SIZE: u32 = 0xc020_7515;
const FETCH: u32 = 0xc010_7520;
const COMMIT_AND_FETCH: u32 = 0xc010_7521;

/// `struct ublksrv_ctrl_dev_info`
const INFO_BYTES: usize = 64;
/// `struct ublksrv_io_desc`
const DESCRIPTION_BYTES: usize = 24;
/// The kernel spaces the queues' tables by the size of the deepest possible one, rounded up to whole pages.
const TABLE_BYTES_MAX: usize = 4096 * DESCRIPTION_BYTES;
/// Base offset of request data in the character device. Queue, tag and byte offset are added.
const DATA_AT: u64 = 0x8000_0000;
const TAG_SHIFT: u32 = 25;
const QUEUE_SHIFT: u32 = TAG_SHIFT + 16;

/// Polls while waiting for a deletion: 5 s in total.
const LOOKS_MAX: u32 = 50;
/// The kernel can take one request timeout, 30 s, to notice that a process has died. This waits for 90 s.
const RECOVERY_ATTEMPTS_MAX: u32 = 900;
/// The `user_data` of the eventfd poll, in place of a tag.
const BELL: u64 = u64::MAX;

/// A ublk device id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Number(pub(super) u32);

impl Number {
    pub(super) fn block_device(self) -> PathBuf {
        format!("/dev/ublkb{}", self.0).into()
    }

    pub(super) fn file(self) -> PathBuf {
        format!("/dev/ublkc{}", self.0).into()
    }
}

/// An existing device.
#[derive(Clone, Copy, Debug)]
pub(super) struct Info {
    pub(super) number: Number,
    pub(super) queues: u16,
    pub(super) is_started: bool,
    pub(super) session: u64,
}

pub(super) fn info(number: Number) -> io::Result<Info> {
    let mut info = [0; INFO_BYTES];
    tell(GET_INFO, number.0, &mut info, 0)?;
    Ok(Info {
        number,
        queues: u16::from_le_bytes([info[0], info[1]]),
        is_started: u16::from_le_bytes([info[4], info[5]]) != DEAD,
        session: u64::from_le_bytes(*info[32..].first_chunk().expect("within it")),
    })
}

/// Prepares a device whose process has died for new queues.
pub(super) fn start_recovery(device: Number) -> io::Result<()> {
    for _ in 0..RECOVERY_ATTEMPTS_MAX {
        match tell(START_RECOVERY, device.0, &mut [], 0) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => crate::link::pause(),
            // The driver has reset the queues already, for a process that died during its recovery.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(()),
            outcome => return outcome,
        }
    }
    Err(io::Error::other(
        "its previous process has not exited; try again",
    ))
}

/// Resumes I/O, once all queues fetch requests.
pub(super) fn end_recovery(device: Number) -> io::Result<()> {
    tell(
        END_RECOVERY,
        device.0,
        &mut [],
        u64::from(std::process::id()),
    )
}

/// Creates a device without starting it. With a session, it outlives this process.
pub(super) fn add(queues: u16, session: Option<u32>) -> io::Result<Number> {
    let mut info = [0; INFO_BYTES];
    let mut put = |at: usize, bytes: &[u8]| info[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &queues.to_le_bytes());
    put(2, &DEPTH.to_le_bytes());
    put(8, &REQUEST_BYTES_MAX.to_le_bytes());
    // The driver chooses a number.
    put(12, &u32::MAX.to_le_bytes());
    put(16, &std::process::id().to_le_bytes());
    let recovery = session.map_or(0, |_| RECOVERABLE);
    put(
        24,
        &(USER_COPY | NUMBERED_AS_IOCTL | RESIZABLE | recovery).to_le_bytes(),
    );
    // `ublksrv_flags`, which the driver only stores.
    put(32, &session.unwrap_or(0).to_le_bytes());
    tell(ADD, u32::MAX, &mut info, 0)?;
    let number = u32::from_le_bytes(*info[12..].first_chunk().expect("within it"));
    let flags = u64::from_le_bytes(*info[24..].first_chunk().expect("within it"));
    // An older driver clears unknown flags.
    if flags & USER_COPY == 0 {
        delete(Number(number))?;
        return Err(io::Error::other("Linux 6.5 or newer is needed"));
    }
    Ok(Number(number))
}

/// Sets the needed part of `struct ublk_params`.
pub(super) fn describe(device: Number, found: Found) -> io::Result<()> {
    let mut parameters = Vec::with_capacity(60);
    let mut put = |bytes: &[u8]| parameters.extend_from_slice(bytes);
    put(&60_u32.to_le_bytes());
    put(&(HAS_BASIC | HAS_DISCARD).to_le_bytes());
    // FUA is not advertised, so the kernel emulates it with a flush after the write.
    let read_only = if found.is_read_only { READ_ONLY } else { 0 };
    put(&(VOLATILE_CACHE | read_only).to_le_bytes());
    put(&[SECTOR_LOG, PAGE_LOG, OPTIMAL_LOG, PAGE_LOG]);
    put(&(REQUEST_BYTES_MAX / SECTOR_BYTES).to_le_bytes());
    put(&0_u32.to_le_bytes());
    put(&(found.size_bytes / u64::from(SECTOR_BYTES)).to_le_bytes());
    put(&0_u64.to_le_bytes());
    // Discard: alignment, granularity, discard and write-zeroes limits, segments per request.
    put(&0_u32.to_le_bytes());
    put(&(1_u32 << PAGE_LOG).to_le_bytes());
    put(&DISCARD_SECTORS_MAX.to_le_bytes());
    put(&DISCARD_SECTORS_MAX.to_le_bytes());
    put(&[1, 0, 0, 0]);
    tell(SET_PARAMETERS, device.0, &mut parameters, 0)
}

/// Exposes the block device, once all its queues fetch requests.
pub(super) fn start(device: Number) -> io::Result<()> {
    tell(START, device.0, &mut [], u64::from(std::process::id()))
}

pub(super) fn resize(device: Number, size_bytes: u64) -> io::Result<()> {
    tell(
        UPDATE_SIZE,
        device.0,
        &mut [],
        size_bytes / u64::from(SECTOR_BYTES),
    )
}

/// Removes the block device once no request is in flight, which ends its queues.
pub(super) fn stop(device: Number) -> io::Result<()> {
    tell(STOP, device.0, &mut [], 0)
}

/// Deletes the device without waiting for processes that have it open. Its id stays in use until they close it.
pub(super) fn delete(device: Number) -> io::Result<()> {
    let soon = tell(DELETE_SOON, device.0, &mut [], 0);
    if soon.is_ok() {
        return soon;
    }
    // An older driver blocks until then. The deletion continues after this process exits.
    let deleting = crate::link::start("ublk-delete", move || tell(DELETE, device.0, &mut [], 0));
    for _ in 0..LOOKS_MAX {
        if deleting.is_finished() {
            return deleting.join().unwrap_or(Ok(()));
        }
        crate::link::pause();
    }
    Ok(())
}

/// Runs one control command to completion. The kernel may write to `buffer`.
fn tell(command: u32, device: u32, buffer: &mut [u8], number: u64) -> io::Result<()> {
    let opened = File::options().read(true).write(true).open(CONTROL);
    let control = opened.map_err(no_driver)?;
    let len = u16::try_from(buffer.len()).expect("a few fields");
    let address = buffer.as_mut_ptr().expose_provenance();
    // `struct ublksrv_ctrl_cmd`
    let mut cmd = [0; 80];
    let mut put = |at: usize, bytes: &[u8]| cmd[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &device.to_le_bytes());
    // No queue id.
    put(4, &u16::MAX.to_le_bytes());
    put(6, &len.to_le_bytes());
    put(8, &address.to_le_bytes());
    put(16, &number.to_le_bytes());
    let mut uring: IoUring<Entry128, cqueue::Entry> = IoUring::builder().build(1)?;
    let file = types::Fd(control.as_raw_fd());
    let entry = opcode::UringCmd80::new(file, command).cmd(cmd).build();
    // SAFETY: the buffer is borrowed until this function returns, which is after the command completes.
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
/// The memory that `entry` points to must stay valid until its completion is reaped.
unsafe fn push<E: EntryMarker>(uring: &mut IoUring<E, cqueue::Entry>, entry: &E) {
    loop {
        // SAFETY: the caller upholds this function's contract.
        if unsafe { uring.submission().push(entry) }.is_ok() {
            return;
        }
        // The submission queue is full. If submitting fails, the loop retries.
        uring.submit().ok();
    }
}

fn wait<E: EntryMarker>(uring: &IoUring<E, cqueue::Entry>) -> io::Result<()> {
    match uring.submit_and_wait(1).map_err(|error| error.kind()) {
        // A temporary memory shortage must not shut down the device.
        Err(io::ErrorKind::WouldBlock | io::ErrorKind::ResourceBusy) => crate::link::pause(),
        Err(io::ErrorKind::Interrupted) | Ok(_) => {}
        Err(kind) => return Err(kind.into()),
    }
    Ok(())
}

/// An `io_uring` completion. `Bell` is the eventfd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// This tag has a request in the table.
    Request(u16),
    /// This tag gets no more requests.
    Gone(u16),
    Bell,
}

/// The requests of one queue. After the first fetch, only that thread may use it.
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

    /// Fetches the first request of a tag.
    pub(super) fn fetch(&mut self, tag: u16) {
        self.command(FETCH, tag, 0);
    }

    /// Completes a tag's request with a byte count or negative errno, and fetches the next.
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

    /// Arms a one-shot poll of the eventfd, which the next [`Self::wait`] submits.
    pub(super) fn listen(&mut self, bell: BorrowedFd<'_>) {
        let bell = types::Fd(bell.as_raw_fd());
        let flags = u32::try_from(libc::POLLIN).expect("a bit");
        self.push(&opcode::PollAdd::new(bell, flags).build().user_data(BELL));
    }

    fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: neither I/O commands nor the eventfd poll point to memory.
        unsafe { push(&mut self.uring, entry) };
    }

    /// Waits for a completion, and appends all that are ready.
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

    /// Reads a tag's request from the table. `None` if it is unsupported or invalid.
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
        // The kernel emulates FUA with a flush.
        is_durable: false,
    })
}

/// The offset of a request's data in the character device.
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
        // Flags such as FUA are in the bits above the opcode.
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

    #[test_attributes::requires(no_ublk)]
    #[test]
    fn without_the_driver_it_says_what_to_load() {
        let error = add(1, None).expect_err("there is no driver");
        assert!(error.to_string().contains("modprobe ublk_drv"), "{error}");
    }
}
