//! The fuzz target for client input.

use crate::decoder::{Decoder, Request, Room, Spares};
use crate::device::Access;
use crate::handshake::{Features, Handshake};
use crate::request::{Operation, judge};

const EXPORT_BYTES: u64 = 1 << 20;

/// Parses `input` as handshake options and as a request stream. Panics on a bug.
pub fn run(input: &[u8]) {
    let Some((&mode, stream)) = input.split_first() else {
        return;
    };
    negotiate(mode, stream);

    let requests = decode(stream, usize::from(mode) + 1);
    assert_eq!(
        requests,
        decode(stream, usize::MAX),
        "read sizes must not matter"
    );
    let features = Features {
        structured: mode & 1 != 0,
        allocation: mode & 2 != 0,
        dirty_bitmap: false,
    };
    let access = if mode & 4 == 0 {
        Access::ReadWrite
    } else {
        Access::ReadOnly
    };
    for request in requests {
        let end = request
            .header
            .offset
            .saturating_add(request.header.length.into());
        match judge(request, features, EXPORT_BYTES, access) {
            Ok(Operation::Write { .. } | Operation::Zero { .. }) => {
                assert!(end <= EXPORT_BYTES && access == Access::ReadWrite);
            }
            Ok(Operation::Read { .. } | Operation::Status { .. }) => assert!(end <= EXPORT_BYTES),
            _ => {}
        }
    }
}

/// Each option has one byte for its kind and one for its length.
fn negotiate(flags: u8, mut options: &[u8]) -> Option<()> {
    let mut handshake = Handshake::begin([0, 0, 0, flags]).ok()?;
    loop {
        let (&[kind, len], rest) = options.split_first_chunk()?;
        let (data, rest) = rest.split_at_checked(len.into())?;
        handshake.option(kind.into(), Some(data)).ok()?;
        options = rest;
    }
}

fn decode(mut stream: &[u8], read_bytes: usize) -> Vec<Request> {
    let (mut decoder, mut spares) = (Decoder::new(Vec::new()), Spares::default());
    let mut requests = Vec::new();
    loop {
        match decoder.next(|_| true) {
            Ok(Some(request)) => requests.push(request),
            Ok(None) if !stream.is_empty() => {
                let mut room = decoder.lend(&mut spares).expect("the decoder needs bytes");
                let piece = &stream[..read_bytes.min(stream.len())];
                let taken = match &mut room {
                    Room::Buffer(buffer) => {
                        let len = piece.len().min(buffer.capacity() - buffer.len());
                        buffer.extend_from_slice(&piece[..len]);
                        len
                    }
                    Room::Payload(payload) => payload.append(piece),
                };
                stream = &stream[taken..];
                decoder.put(room, &mut spares);
            }
            _ => return requests,
        }
    }
}
