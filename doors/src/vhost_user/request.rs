//! Parses virtio-blk requests from descriptor chains, and writes the responses.
//! <https://docs.oasis-open.org/virtio/virtio/v1.2/virtio-v1.2.html>, 5.2
//!
//! The guest can change its memory at any time, so each request is parsed once. Resending a write rereads only its
//! data.

use std::io::{self, Read as _, Write as _};
use std::sync::Arc;

use virtio_queue::DescriptorChain;
use vm_memory::GuestMemoryMmap;

use crate::wire::{self, Command, Request};

pub(super) const SECTOR_BYTES: u64 = 512;
/// The server's largest read or write.
const REQUEST_BYTES_MAX: u64 = 32 << 20;
const HEADER_BYTES: usize = 16;
/// Size of a discard or write-zeroes segment.
const SEGMENT_BYTES: usize = 16;
/// Length of the device id string.
const ID_BYTES: usize = 20;

const IN: u32 = 0;
const OUT: u32 = 1;
const FLUSH: u32 = 4;
const GET_ID: u32 = 8;
const DISCARD: u32 = 11;
const WRITE_ZEROES: u32 = 13;

pub(super) type Chain = DescriptorChain<Arc<GuestMemoryMmap>>;

/// The virtio-blk status byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Status {
    Done = 0,
    Failed = 1,
    Unsupported = 2,
}

/// How to handle a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    Server(Request),
    /// Return the device id.
    Id,
    /// Complete immediately with this status.
    Answer(Status),
}

/// Parses a request. Fails if the chain has no room for the status byte.
pub(super) fn read(chain: &Chain, memory: &Arc<GuestMemoryMmap>) -> io::Result<Wanted> {
    let mut reader = chain.clone().reader(memory).map_err(io::Error::other)?;
    let writer = chain.clone().writer(memory).map_err(io::Error::other)?;
    let room = writer.available_bytes().checked_sub(1);
    let room = room.ok_or(io::ErrorKind::InvalidInput)?;
    let mut header = [0; HEADER_BYTES];
    reader.read_exact(&mut header)?;
    let (kind, sector) = (u32_at(&header, 0), u64_at(&header, 8));
    let more = reader.available_bytes();
    Ok(match kind {
        IN => on_server(Command::Read, sector, room as u64),
        OUT => on_server(Command::Write, sector, more as u64),
        FLUSH => Wanted::Server(wire::NOTHING),
        GET_ID if room >= ID_BYTES => Wanted::Id,
        DISCARD | WRITE_ZEROES if more == SEGMENT_BYTES => {
            let mut segment = [0; SEGMENT_BYTES];
            reader.read_exact(&mut segment)?;
            let bytes = u64::from(u32_at(&segment, 8)) * SECTOR_BYTES;
            let command = match kind {
                DISCARD => Command::Trim,
                _ => Command::WriteZeroes,
            };
            ranged(command, u64_at(&segment, 0), bytes)
        }
        _ => Wanted::Answer(Status::Unsupported),
    })
}

fn on_server(command: Command, sector: u64, bytes: u64) -> Wanted {
    match bytes {
        1..=REQUEST_BYTES_MAX => ranged(command, sector, bytes),
        _ => Wanted::Answer(Status::Failed),
    }
}

/// The server checks that the range is within the disk.
fn ranged(command: Command, sector: u64, bytes: u64) -> Wanted {
    match (sector.checked_mul(SECTOR_BYTES), u32::try_from(bytes)) {
        (_, Ok(0)) => Wanted::Answer(Status::Done),
        (Some(at), Ok(len)) => Wanted::Server(Request {
            command,
            at,
            len,
            is_durable: false,
        }),
        _ => Wanted::Answer(Status::Failed),
    }
}

/// Appends a write's data.
pub(super) fn payload(
    chain: &Chain,
    memory: &Arc<GuestMemoryMmap>,
    len: u32,
    into: &mut Vec<u8>,
) -> io::Result<()> {
    let mut reader = chain.clone().reader(memory).map_err(io::Error::other)?;
    let mut header = [0; HEADER_BYTES];
    reader.read_exact(&mut header)?;
    let from = into.len();
    into.resize(from + len as usize, 0);
    reader.read_exact(&mut into[from..])
}

/// Writes a response to guest memory and returns its length.
pub(super) fn answer(
    chain: &Chain,
    memory: &Arc<GuestMemoryMmap>,
    (status, data): (Status, &[u8]),
) -> io::Result<u32> {
    let mut writer = chain.clone().writer(memory).map_err(io::Error::other)?;
    let last = writer.available_bytes().checked_sub(1);
    let last = last.ok_or(io::ErrorKind::InvalidInput)?;
    // The last byte is for the status, wherever the data ends.
    let mut end = writer.split_at(last).map_err(io::Error::other)?;
    writer.write_all(data)?;
    end.write_all(&[status as u8])?;
    u32::try_from(data.len() + 1).map_err(io::Error::other)
}

/// The device id, which guests show as the serial number.
pub(super) fn id(export: &str) -> [u8; ID_BYTES] {
    let mut id = [0; ID_BYTES];
    let len = export.len().min(ID_BYTES);
    id[..len].copy_from_slice(&export.as_bytes()[..len]);
    id
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let field = bytes[at..].first_chunk().expect("within a header");
    u32::from_le_bytes(*field)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let field = bytes[at..].first_chunk().expect("within a header");
    u64::from_le_bytes(*field)
}

#[cfg(test)]
mod tests;
