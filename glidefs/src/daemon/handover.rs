//! Passes the listening sockets and the client connections, with their state, to the next process in a live upgrade.
//!
//! ```text
//! old: stop reading, finish requests ─► write state and descriptors to a socket ─► exec
//! new: receive descriptors on standard input ─► open the cache, as after a crash ─► resume the clients
//! ```
//!
//! The socket becomes the new process's standard input, so that its descriptor number need not be passed.
//! `docs/format/handover.md` specifies the serialized state (the "note").

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use glidefs_nbd::{Handed, Visitor};
use rustix::cmsg_space;
use rustix::fs::MemfdFlags;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};
use serde::{Deserialize, Serialize};
use world::linux::{LinuxWorld, LooseStream};

use crate::export::clients::departed::Departed;

const FORMAT: u16 = 1;
/// Descriptors per message. The kernel's limit is 253.
const DESCRIPTORS_MAX: usize = 200;

/// The state that one process hands to the next.
#[derive(Debug, Default)]
pub(super) struct Baton {
    /// Listening sockets.
    pub(super) doors: Vec<OwnedFd>,
    pub(super) clients: Vec<Visitor<LinuxWorld>>,
    /// Keyed by shard number.
    pub(super) departed: BTreeMap<usize, Vec<Departed>>,
}

/// The serialized state. Field order is part of the format.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    doors: u32,
    clients: Vec<Handed>,
    departed: BTreeMap<usize, Vec<Departed>>,
}

impl Baton {
    /// Writes the state and descriptors to a socket pair, and returns the receiving end.
    pub(super) fn send(self) -> io::Result<OwnedFd> {
        let (streams, clients): (Vec<LooseStream>, _) = {
            let clients = self.clients.into_iter().filter_map(Visitor::into_parts);
            clients.unzip()
        };
        let note = Note {
            doors: u32::try_from(self.doors.len()).expect("a few"),
            clients,
            departed: self.departed,
        };
        let mut descriptors = vec![written(&note.encode())?];
        descriptors.extend(self.doors);
        descriptors.extend(streams.into_iter().map(LooseStream::into_fd));
        let (there, here) = rustix::net::socketpair(
            AddressFamily::UNIX,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        for some in descriptors.chunks(DESCRIPTORS_MAX) {
            let some: Vec<BorrowedFd<'_>> = some.iter().map(AsFd::as_fd).collect();
            let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            let fits = control.push(SendAncillaryMessage::ScmRights(&some));
            assert!(fits, "there is room for so many");
            rustix::net::sendmsg(
                &here,
                &[IoSlice::new(b"+")],
                &mut control,
                SendFlags::NOSIGNAL,
            )?;
        }
        Ok(there)
    }

    /// Receives what [`Baton::send`] put there.
    pub(super) fn receive(from: impl AsFd) -> io::Result<Self> {
        let mut descriptors = Vec::new();
        loop {
            let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let mut byte = [0];
            let mut parts = [IoSliceMut::new(&mut byte)];
            let flags = RecvFlags::CMSG_CLOEXEC;
            let received = rustix::net::recvmsg(&from, &mut parts, &mut control, flags)?;
            if received.bytes == 0 {
                break;
            }
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(some) = message {
                    descriptors.extend(some);
                }
            }
        }
        let mut descriptors = descriptors.into_iter();
        let note = descriptors.next().ok_or(io::ErrorKind::UnexpectedEof)?;
        let note = Note::decode(&read(note)?).ok_or(io::ErrorKind::InvalidData)?;
        let doors = usize::try_from(note.doors).unwrap_or(0);
        // The kernel drops descriptors beyond the open file limit. Clients would then be matched with the wrong
        // exports.
        if descriptors.len() != doors + note.clients.len() {
            return Err(io::Error::other("some sockets are missing"));
        }
        let doors = descriptors.by_ref().take(doors).collect();
        // Skip clients that have disconnected meanwhile.
        let clients = descriptors.zip(note.clients).filter_map(|(fd, handed)| {
            let stream = LooseStream::new(fd).ok()?;
            Some(Visitor::new(stream, handed))
        });
        Ok(Self {
            clients: clients.collect(),
            doors,
            departed: note.departed,
        })
    }
}

impl Note {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = FORMAT.to_le_bytes().to_vec();
        bytes.extend(postcard::to_vec(self).expect("plain data always encodes"));
        bytes
    }

    /// Returns `None` for a malformed note or an unknown format version.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (format, body) = bytes.split_first_chunk::<2>()?;
        let is_known = u16::from_le_bytes(*format) == FORMAT;
        // Older versions do not write `departed`. The extra zero byte then decodes as an empty map, and is otherwise
        // ignored.
        is_known.then(|| postcard::from_bytes(&[body, &[0]].concat()).ok())?
    }
}

/// Copies `bytes` to a memfd, because a note may exceed the socket's buffer.
#[expect(clippy::disallowed_types, reason = "no file of a disk")]
fn written(bytes: &[u8]) -> io::Result<OwnedFd> {
    let fd = rustix::fs::memfd_create("glidefs-handover", MemfdFlags::CLOEXEC)?;
    let mut memory = std::fs::File::from(fd);
    memory.write_all(bytes)?;
    memory.rewind()?;
    Ok(memory.into())
}

#[expect(clippy::disallowed_types, reason = "no file of a disk")]
fn read(fd: OwnedFd) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::from(fd).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    fn handed(number: u8) -> Handed {
        // Fields in format order: name, volume, epoch, structured replies, block status, buffered input.
        let name = [2, b'v', b'0' + number];
        let bytes = [&name[..], &[5; 16], &[9], &[1, 0], &[3, 7, 8, number]].concat();
        postcard::from_bytes(&bytes).expect("a client")
    }

    /// Fields in format order: pid, uid, volume, epoch, last write, whether that write is published.
    const DEPARTED: [u8; 21] = [
        7, 3, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 5, 9, 4, 1,
    ];

    fn departed() -> BTreeMap<usize, Vec<Departed>> {
        BTreeMap::from([(2, vec![postcard::from_bytes(&DEPARTED).expect("one")])])
    }

    #[test]
    fn the_next_process_gets_every_door_and_every_client_with_what_is_its_own() {
        let count = 2 * DESCRIPTORS_MAX + 5;
        let mut others = Vec::new();
        let mut clients = Vec::new();
        for number in 0..count {
            let (here, there) = UnixStream::pair().expect("a pair");
            others.push(here);
            let stream = LooseStream::new(there.into()).expect("a socket");
            let number = u8::try_from(number % 10).expect("a digit");
            clients.push(Visitor::new(stream, handed(number)));
        }
        let (door, _other) = UnixStream::pair().expect("a pair");
        let baton = Baton {
            doors: vec![door.into()],
            clients,
            departed: departed(),
        };
        let socket = baton.send().expect("sent");
        let received = Baton::receive(&socket).expect("received");
        assert_eq!((received.doors.len(), received.clients.len()), (1, count));
        assert_eq!(received.departed, departed());
        for (number, (client, mut other)) in received.clients.into_iter().zip(others).enumerate() {
            let (stream, what) = client.into_parts().expect("at work");
            assert_eq!(what, handed(u8::try_from(number % 10).expect("a digit")));
            let mut here = UnixStream::from(stream.into_fd());
            here.write_all(&[9]).expect("written");
            let mut byte = [0];
            other.read_exact(&mut byte).expect("read");
            assert_eq!(byte, [9]);
        }
    }

    #[test]
    fn the_note_is_as_its_format_says() {
        let note = Note {
            doors: 2,
            clients: vec![handed(1)],
            departed: departed(),
        };
        let client = [&[2, b'v', b'1'][..], &[5; 16], &[9, 1, 0, 3, 7, 8, 1]].concat();
        let earlier = [vec![1, 0, 2, 1], client].concat();
        let bytes = [&earlier[..], &[1, 2, 1], &DEPARTED].concat();
        assert_eq!(note.encode(), bytes);
        let found = Note::decode(&earlier).expect("of an earlier program");
        assert!(found.clients == note.clients && found.departed.is_empty());
        assert_eq!(Note::decode(&bytes), Some(note));
        let newer = [2, 0, 2, 1];
        assert_eq!(Note::decode(&newer), None);
        assert_eq!(Note::decode(&bytes[..8]), None);
    }
}
