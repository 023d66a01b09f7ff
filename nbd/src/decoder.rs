//! Splits a connection's byte stream into requests. Pure: the decoder lends the caller a buffer to read into, takes it
//! back, and yields requests while the in-flight limits admit them.
//!
//! Small payloads are copied out, so the buffer can be reused and a stalled 4 KiB write holds only 4 KiB. Large
//! payloads are read directly into their own allocation.
//!
//! An idle connection returns its buffer to the server-wide [`Spares`] pool, so idle connections hold no buffers and no
//! timer has to reclaim them.
//!
//! While requests wait for admission, the decoder reads ahead a little to detect a disconnect and drop the unstarted
//! requests. Otherwise a late write could overwrite data that the client wrote after reconnecting. Requests followed by
//! NBD_CMD_DISC are kept: libnbd half-closes the socket after DISC and still waits for the replies.

use bytes::Bytes;

use super::request::STATUS_BYTES_MAX;
use super::wire::{self, REQUEST_HEADER_BYTES, RequestHeader, Violation};
use crate::buffers::{self, Arrival};
use crate::device::PREFETCH_HELD_BYTES;

/// Default receive buffer size. Small, because any part of a large payload that lands here must be copied.
const SMALL_BUFFER_BYTES: usize = 16 << 10;
/// Receive buffer size when short requests fill the default buffer, or requests wait for admission.
const LARGE_BUFFER_BYTES: usize = 256 << 10;
/// Pooled buffers per size; further buffers are freed.
const SPARES_MAX: usize = 8;
/// Largest incomplete request that an idle connection copies out in order to release its buffer.
const REST_BYTES_MAX: usize = 8 << 10;
/// Largest payload that is copied out of the receive buffer.
const COPIED_PAYLOAD_BYTES_MAX: usize = 64 << 10;
/// Read-ahead limit while a request waits for admission. Covers a socket buffer, so that EOF is reached.
const AHEAD_BYTES_MAX: usize = 1 << 20;
/// Read-ahead limit after a half-close, to find DISC. Exceeds Linux's default socket buffer limits.
const LAST_BYTES_MAX: usize = 16 << 20;
/// Largest oversized write whose payload is read and discarded. A larger write closes the connection.
const SKIPPED_BYTES_MAX: u32 = 256 << 20;

const _: () = assert!(REST_BYTES_MAX < SMALL_BUFFER_BYTES);
const _: () = assert!(REQUEST_HEADER_BYTES + COPIED_PAYLOAD_BYTES_MAX < LARGE_BUFFER_BYTES);

/// A decoded request. The payload of an oversized write is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) header: RequestHeader,
    pub(crate) payload: Bytes,
}

#[derive(Debug, Default)]
pub(crate) struct Decoder {
    buffer: Vec<u8>,
    /// Offset of the first unconsumed byte in `buffer`.
    at: usize,
    /// A write whose payload is being read.
    partial: Option<Partial>,
    lent: Option<Lent>,
    /// The buffer size that suits the client's traffic.
    size: Size,
    /// The last read left no room in the buffer.
    is_filled: bool,
    waits: Waits,
    sender: Sender,
}

/// State of the client's sending half of the socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Sender {
    #[default]
    Open,
    /// Half-closed. No request starts unless the remaining input turns out to contain DISC.
    Closed,
    /// All input was read, and it contains DISC.
    Parted,
}

/// The pool of idle receive buffers.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    small: Vec<Vec<u8>>,
    large: Vec<Vec<u8>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Size {
    #[default]
    Small,
    Large,
}

#[derive(Debug)]
enum Partial {
    Large {
        header: RequestHeader,
        payload: Arrival,
    },
    Skipped {
        header: RequestHeader,
        left: u64,
    },
}

/// Memory to read into.
#[derive(Debug)]
pub(crate) enum Room {
    /// A receive buffer with spare capacity.
    Buffer(Vec<u8>),
    /// An incomplete large payload.
    Payload(Arrival),
}

/// The buffer that is currently lent to the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lent {
    Buffer,
    /// A read-ahead buffer, used while the main buffer holds requests that wait for admission.
    Ahead,
    Payload,
}

/// The reason that the next request is blocked. `Room` means admission.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Waits {
    #[default]
    Bytes,
    Room,
    /// New bytes have not been parsed yet.
    Look,
}

impl Decoder {
    /// `rest` holds the bytes already received after the handshake.
    pub(crate) fn new(rest: Vec<u8>) -> Self {
        Self {
            buffer: rest,
            waits: Waits::Look,
            ..Self::default()
        }
    }

    /// Returns the next complete request, or `None` if bytes are missing or `has_room` rejects it. A request that
    /// `has_room` admits is returned now or once its payload arrives.
    pub(crate) fn next(
        &mut self,
        has_room: impl FnOnce(&RequestHeader) -> bool,
    ) -> Result<Option<Request>, Violation> {
        if matches!(self.lent, Some(Lent::Buffer | Lent::Payload)) {
            return Ok(None);
        }
        if self.sender == Sender::Closed {
            self.waits = Waits::Room;
            return Ok(None);
        }
        if self.partial.is_none() {
            match self.header(has_room)? {
                Some(request) => return Ok(Some(request)),
                None if self.partial.is_none() => return Ok(None),
                None => {}
            }
        }
        let request = self.finish_partial();
        if request.is_none() {
            self.waits = Waits::Bytes;
        }
        Ok(request)
    }

    /// Consumes a header. Returns the request if it is complete; otherwise may start a partial write.
    fn header(
        &mut self,
        has_room: impl FnOnce(&RequestHeader) -> bool,
    ) -> Result<Option<Request>, Violation> {
        let unread = &self.buffer[self.at..];
        let Some((header, rest)) = unread.split_first_chunk::<REQUEST_HEADER_BYTES>() else {
            self.waits = Waits::Bytes;
            return Ok(None);
        };
        let header = RequestHeader::parse(header)?;
        let announced = header.payload_bytes();
        if announced > SKIPPED_BYTES_MAX {
            return Err(Violation::WriteTooLong(announced));
        }
        let length = length_in_memory(announced);
        let is_copied = length <= COPIED_PAYLOAD_BYTES_MAX;
        if is_copied && rest.len() < length {
            self.waits = Waits::Bytes;
            return Ok(None);
        }
        if !has_room(&header) {
            self.waits = Waits::Room;
            return Ok(None);
        }
        if announced > wire::REQUEST_BYTES_MAX {
            let left = u64::from(announced);
            self.partial = Some(Partial::Skipped { header, left });
            self.at += REQUEST_HEADER_BYTES;
            return Ok(None);
        }
        if !is_copied {
            // With a small buffer, most of the next large payload is read directly into its own allocation.
            self.size = Size::Small;
        }
        if let Some(payload) = rest.get(..length) {
            let payload = buffers::copy_of(payload);
            self.at += REQUEST_HEADER_BYTES + length;
            return Ok(Some(Request { header, payload }));
        }
        let payload = Arrival::new(length);
        self.partial = Some(Partial::Large { header, payload });
        self.at += REQUEST_HEADER_BYTES;
        Ok(None)
    }

    /// Whether a buffer is lent out for a read.
    pub(crate) fn is_lent(&self) -> bool {
        self.lent.is_some()
    }

    /// Returns the unconsumed input, starting at a request boundary. `None` if an oversized write is being discarded or
    /// the client has half-closed.
    pub(crate) fn rest(&self) -> Option<Vec<u8>> {
        let mut rest = match &self.partial {
            _ if self.sender != Sender::Open => return None,
            None => Vec::new(),
            Some(Partial::Large { header, payload }) => {
                let mut begun = header.encode().to_vec();
                begun.extend_from_slice(payload.arrived());
                begun
            }
            Some(Partial::Skipped { .. }) => return None,
        };
        rest.extend_from_slice(&self.buffer[self.at..]);
        Some(rest)
    }

    /// Moves buffered bytes into the partial write, and returns the request once it is complete.
    fn finish_partial(&mut self) -> Option<Request> {
        let unread = &self.buffer[self.at..];
        let (taken, is_whole) = match self.partial.as_mut()? {
            Partial::Large { payload, .. } => {
                (payload.append(unread), payload.missing().is_empty())
            }
            Partial::Skipped { left, .. } => {
                let missing = usize::try_from(*left).unwrap_or(usize::MAX);
                let taken = missing.min(unread.len());
                *left -= u64::try_from(taken).expect("a length fits 64 bits");
                (taken, taken == missing)
            }
        };
        self.at += taken;
        if !is_whole {
            return None;
        }
        match self.partial.take()? {
            Partial::Large { header, payload } => Some(Request {
                header,
                payload: payload.share(),
            }),
            Partial::Skipped { header, .. } => Some(Request {
                header,
                payload: Bytes::new(),
            }),
        }
    }

    /// Whether the read-ahead limit is reached, which stops socket reads.
    pub(crate) fn is_full(&self) -> bool {
        let bytes_max = match self.sender {
            Sender::Open => AHEAD_BYTES_MAX,
            Sender::Closed | Sender::Parted => LAST_BYTES_MAX,
        };
        matches!(self.waits, Waits::Room) && self.buffer.len() - self.at >= bytes_max
    }

    /// Records a half-close while the decoder is full. Returns whether that raised the read-ahead limit, which happens
    /// only once.
    pub(crate) fn expect_end(&mut self) -> bool {
        std::mem::replace(&mut self.sender, Sender::Closed) == Sender::Open
    }

    /// Records EOF and returns whether the input contains DISC. If it does not, no further request is yielded.
    pub(crate) fn end(&mut self) -> bool {
        let mut unread = &self.buffer[self.at..];
        let mut headers = std::iter::from_fn(|| {
            let (header, rest) = unread.split_first_chunk::<REQUEST_HEADER_BYTES>()?;
            let header = RequestHeader::parse(header).ok()?;
            unread = rest.get(length_in_memory(header.payload_bytes())..)?;
            Some(header)
        });
        // Payload bytes must not be mistaken for request headers.
        let is_at_header = self.partial.is_none();
        let has_goodbye = is_at_header && headers.any(|it| it.command == wire::command::DISC);
        self.sender = match has_goodbye {
            true => Sender::Parted,
            false => Sender::Closed,
        };
        has_goodbye
    }

    /// Lends a buffer for the next socket read. `None` if reading would not help.
    pub(crate) fn lend(&mut self, spares: &mut Spares) -> Option<Room> {
        assert!(self.lent.is_none(), "one read at a time");
        match self.waits {
            Waits::Look => None,
            Waits::Room if self.is_full() => None,
            Waits::Room => {
                self.lent = Some(Lent::Ahead);
                Some(Room::Buffer(spares.take(Size::Large)))
            }
            Waits::Bytes => Some(self.lend_for_bytes(spares)),
        }
    }

    fn lend_for_bytes(&mut self, spares: &mut Spares) -> Room {
        self.drop_taken();
        let is_filled = std::mem::take(&mut self.is_filled);
        if let Some(Partial::Large { payload, .. }) = &mut self.partial {
            self.lent = Some(Lent::Payload);
            return Room::Payload(std::mem::take(payload));
        }
        self.lent = Some(Lent::Buffer);
        let mut rest = std::mem::take(&mut self.buffer);
        if is_filled || rest.len() > REST_BYTES_MAX {
            self.size = Size::Large;
        }
        let fits = match self.size {
            Size::Small => rest.capacity() == SMALL_BUFFER_BYTES,
            // Keep a buffer that grew during read-ahead: requests may have to wait again.
            Size::Large => rest.capacity() >= LARGE_BUFFER_BYTES,
        };
        if fits {
            return Room::Buffer(rest);
        }
        // What is left is less than one short request, so this always leaves spare capacity.
        let mut buffer = spares.take(self.size);
        buffer.append(&mut rest);
        spares.give(rest);
        Room::Buffer(buffer)
    }

    /// Takes back the buffer from [`Decoder::lend`], with the received bytes appended.
    pub(crate) fn put(&mut self, room: Room, spares: &mut Spares) {
        let lent = self.lent.take().expect("only what was lent comes back");
        match room {
            Room::Buffer(mut read) if lent == Lent::Ahead => {
                self.drop_taken();
                self.buffer.append(&mut read);
                spares.give(read);
            }
            Room::Buffer(read) => {
                self.is_filled = read.len() == read.capacity();
                self.buffer = read;
            }
            Room::Payload(read) => self.put_payload(read),
        }
        self.waits = Waits::Look;
    }

    /// Takes back the buffer from [`Decoder::lend`] when no data was available. The connection may stay idle for days,
    /// so it keeps a buffer only if much unconsumed input remains.
    pub(crate) fn put_unread(&mut self, room: Room, spares: &mut Spares) {
        let lent = self.lent.take().expect("only what was lent comes back");
        match room {
            Room::Buffer(buffer) if lent == Lent::Ahead => spares.give(buffer),
            Room::Buffer(buffer) => self.buffer = buffer,
            Room::Payload(payload) => self.put_payload(payload),
        }
        let rest = &self.buffer[self.at..];
        if rest.len() <= REST_BYTES_MAX && self.buffer.capacity() > REST_BYTES_MAX {
            let rest = rest.to_vec();
            spares.give(std::mem::replace(&mut self.buffer, rest));
            self.at = 0;
        }
    }

    /// Removes consumed bytes from the buffer.
    fn drop_taken(&mut self) {
        self.buffer.drain(..self.at);
        self.at = 0;
    }

    fn put_payload(&mut self, read: Arrival) {
        let Some(Partial::Large { payload, .. }) = &mut self.partial else {
            unreachable!("a payload is lent only while one is partial");
        };
        *payload = read;
    }
}

impl Spares {
    fn take(&mut self, size: Size) -> Vec<u8> {
        let kept = match size {
            Size::Small => &mut self.small,
            Size::Large => &mut self.large,
        };
        kept.pop()
            .unwrap_or_else(|| Vec::with_capacity(size.bytes()))
    }

    fn give(&mut self, mut buffer: Vec<u8>) {
        let kept = match buffer.capacity() {
            SMALL_BUFFER_BYTES => &mut self.small,
            LARGE_BUFFER_BYTES => &mut self.large,
            // A nonstandard size, left from the handshake or grown during read-ahead.
            _ => return,
        };
        if kept.len() < SPARES_MAX {
            buffer.clear();
            kept.push(buffer);
        }
    }

    #[cfg(test)]
    pub(crate) fn count(&self) -> usize {
        self.small.len() + self.large.len()
    }
}

impl Size {
    fn bytes(self) -> usize {
        match self {
            Self::Small => SMALL_BUFFER_BYTES,
            Self::Large => LARGE_BUFFER_BYTES,
        }
    }
}

/// The payload bytes that a request holds in either direction until it completes. An oversized read or write is
/// rejected and holds none.
pub(crate) fn occupied_bytes(header: &RequestHeader) -> u64 {
    let length = u64::from(header.length);
    match header.command {
        wire::command::READ | wire::command::WRITE if header.length <= wire::REQUEST_BYTES_MAX => {
            length
        }
        wire::command::CACHE => length.min(PREFETCH_HELD_BYTES),
        wire::command::BLOCK_STATUS => STATUS_BYTES_MAX,
        _ => 0,
    }
}

fn length_in_memory(length: u32) -> usize {
    usize::try_from(length).expect("this runs on 64-bit machines")
}

#[cfg(test)]
mod tests;
