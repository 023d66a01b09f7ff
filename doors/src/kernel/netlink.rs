//! Netlink messages that configure kernel NBD devices (`linux/nbd-netlink.h`). Pure.
//!
//! Integers use host byte order, which is little-endian on x86-64 and aarch64.

use std::io;

use crate::wire::Found;

const HEADER_BYTES: usize = 16;
const GENERIC_HEADER_BYTES: usize = 4;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
const ALIGNMENT: usize = 4;
const FLAG_REQUEST: u16 = 1;
const FLAG_ACKNOWLEDGE: u16 = 4;
/// Fixed message types: `NLMSG_ERROR` and `GENL_ID_CTRL`.
const KIND_ERROR: u16 = 2;
const KIND_CONTROL: u16 = 0x10;
/// Strips the encoding flags from an attribute's type.
const ATTRIBUTE_TYPE_MASK: u16 = 0x3fff;

const CONTROL_GET_FAMILY: u8 = 3;
const CONTROL_VERSION: u8 = 2;
const CONTROL_FAMILY_ID: u16 = 1;
const CONTROL_FAMILY_NAME: u16 = 2;
const CONTROL_GROUPS: u16 = 7;
const GROUP_ID: u16 = 2;

const NBD_FAMILY: &str = "nbd";
const NBD_VERSION: u8 = 1;
const NBD_CONNECT: u8 = 1;
const NBD_DISCONNECT: u8 = 2;
const NBD_RECONFIGURE: u8 = 3;
const NBD_LINK_DEAD: u8 = 4;
const NBD_INDEX: u16 = 1;
const NBD_SIZE: u16 = 2;
const NBD_BLOCK_SIZE: u16 = 3;
const NBD_REQUEST_SECONDS: u16 = 4;
const NBD_SERVER_FLAGS: u16 = 5;
const NBD_SOCKETS: u16 = 7;
const NBD_DEAD_CONNECTION_SECONDS: u16 = 8;
const NBD_BACKEND: u16 = 10;
const SOCKET_ITEM: u16 = 1;
const SOCKET_FD: u16 = 1;
/// Transmission flags: `HAS_FLAGS`, `SEND_FLUSH`, `SEND_FUA` and `SEND_TRIM`.
const SERVER_DOES: u64 = 0b10_1101;
const SERVER_IS_READ_ONLY: u64 = 0b10;
/// Must match the block size that VMs see, because partition tables count in blocks.
const BLOCK_BYTES: u64 = 512;

/// The ids of this kernel's NBD netlink family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Family {
    id: u16,
    /// The multicast group that reports dead connections.
    pub(super) group: u32,
}

/// Names a device to the kernel.
#[derive(Clone, Copy, Debug)]
pub(super) struct Address {
    /// `None` lets the kernel choose a free device, or create one.
    pub(super) index: Option<u32>,
    /// The kernel refuses to reconfigure a device that has another session.
    pub(super) session: Option<u32>,
}

impl Address {
    /// The contents of `/sys/block/nbdN/backend`.
    pub(super) fn backend(self) -> Option<String> {
        self.session.map(|id| format!("glidefs-{id:08x}"))
    }

    fn attributes(self) -> Vec<u8> {
        let index = self.index.map(|it| attribute(NBD_INDEX, &it.to_le_bytes()));
        let backend = self
            .backend()
            .map(|it| attribute(NBD_BACKEND, &[it.as_bytes(), &[0]].concat()));
        index.into_iter().chain(backend).flatten().collect()
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// How long requests wait for a reconnect before they fail.
    pub(super) dead_seconds: u64,
    /// Timeout after which a request is resent on a new connection. 0: only if its connection dies.
    pub(super) request_seconds: u64,
}

impl Timeouts {
    fn attributes(self) -> Vec<u8> {
        [
            (NBD_REQUEST_SECONDS, self.request_seconds),
            (NBD_DEAD_CONNECTION_SECONDS, self.dead_seconds),
        ]
        .map(|(kind, seconds)| attribute(kind, &seconds.to_le_bytes()))
        .concat()
    }
}

/// A device's settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Device {
    pub(super) address: Address,
    pub(super) found: Found,
    pub(super) timeouts: Timeouts,
}

/// Builds the family lookup request. [`family`] parses the reply.
pub(super) fn ask_family() -> Vec<u8> {
    let name = [NBD_FAMILY.as_bytes(), &[0]].concat();
    let body = attribute(CONTROL_FAMILY_NAME, &name);
    message(KIND_CONTROL, CONTROL_GET_FAMILY, CONTROL_VERSION, &body)
}

pub(super) fn family(answer: &[u8]) -> io::Result<Family> {
    let (kind, body) = open(answer)?;
    if kind == KIND_ERROR {
        let why = "the NBD kernel module is not loaded: run `modprobe nbd`";
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }
    let attributes = attributes_in(body.get(GENERIC_HEADER_BYTES..).unwrap_or_default())?;
    let id = find(&attributes, CONTROL_FAMILY_ID)?;
    let id = id.first_chunk();
    let groups = attributes_in(find(&attributes, CONTROL_GROUPS)?)?;
    let (_, group) = groups
        .first()
        .ok_or_else(|| senseless(format_args!("no group")))?;
    Ok(Family {
        id: u16::from_le_bytes(*id.ok_or_else(|| senseless(format_args!("a short integer")))?),
        group: number(find(&attributes_in(group)?, GROUP_ID)?)?,
    })
}

/// Creates a device from `socket`, a descriptor of the sending process that has completed the handshake.
pub(super) fn connect(family: Family, device: Device, socket: u32) -> Vec<u8> {
    let read_only = match device.found.is_read_only {
        true => SERVER_IS_READ_ONLY,
        false => 0,
    };
    let numbers = [
        (NBD_SIZE, device.found.size_bytes),
        (NBD_BLOCK_SIZE, BLOCK_BYTES),
        (NBD_SERVER_FLAGS, SERVER_DOES | read_only),
    ];
    let mut body = [device.address.attributes(), device.timeouts.attributes()].concat();
    for (kind, number) in numbers {
        body.extend_from_slice(&attribute(kind, &number.to_le_bytes()));
    }
    body.extend_from_slice(&socket_list(socket));
    message(family.id, NBD_CONNECT, NBD_VERSION, &body)
}

/// Sets a device's timeouts, and replaces its connection if that is dead.
pub(super) fn reconnect(
    family: Family,
    address: Address,
    timeouts: Timeouts,
    socket: u32,
) -> Vec<u8> {
    let body = [
        address.attributes(),
        timeouts.attributes(),
        socket_list(socket),
    ];
    message(family.id, NBD_RECONFIGURE, NBD_VERSION, &body.concat())
}

/// The kernel applies the timeouts after the size.
pub(super) fn reconfigure(
    family: Family,
    address: Address,
    size_bytes: Option<u64>,
    timeouts: Timeouts,
) -> Vec<u8> {
    let size = size_bytes
        .map(|it| attribute(NBD_SIZE, &it.to_le_bytes()))
        .unwrap_or_default();
    message(
        family.id,
        NBD_RECONFIGURE,
        NBD_VERSION,
        &[address.attributes(), size, timeouts.attributes()].concat(),
    )
}

pub(super) fn disconnect(family: Family, index: u32) -> Vec<u8> {
    let body = attribute(NBD_INDEX, &index.to_le_bytes());
    message(family.id, NBD_DISCONNECT, NBD_VERSION, &body)
}

fn socket_list(socket: u32) -> Vec<u8> {
    let item = attribute(SOCKET_ITEM, &attribute(SOCKET_FD, &socket.to_le_bytes()));
    attribute(NBD_SOCKETS, &item)
}

/// Checks the reply to a command. Success is an ACK, or a message that names a new device.
pub(super) fn acknowledged(family: Family, answer: &[u8]) -> io::Result<()> {
    let (kind, body) = open(answer)?;
    match kind {
        KIND_ERROR => match number(body)?.cast_signed() {
            0 => Ok(()),
            error => Err(io::Error::from_raw_os_error(-error)),
        },
        _ if kind == family.id => Ok(()),
        _ => Err(senseless(format_args!("a message of type {kind}"))),
    }
}

/// The device index in the reply to [`connect`].
pub(super) fn created(family: Family, answer: &[u8]) -> io::Result<u32> {
    acknowledged(family, answer)?;
    let attributes = attributes_in(
        open(answer)?
            .1
            .get(GENERIC_HEADER_BYTES..)
            .unwrap_or_default(),
    )?;
    number(find(&attributes, NBD_INDEX)?)
}

/// The device index, if the message is `NBD_CMD_LINK_DEAD`.
pub(super) fn dead_link(family: Family, heard: &[u8]) -> io::Result<Option<u32>> {
    let (kind, body) = open(heard)?;
    if kind != family.id || body.first() != Some(&NBD_LINK_DEAD) {
        return Ok(None);
    }
    let attributes = attributes_in(body.get(GENERIC_HEADER_BYTES..).unwrap_or_default())?;
    number(find(&attributes, NBD_INDEX)?).map(Some)
}

fn message(kind: u16, command: u8, version: u8, body: &[u8]) -> Vec<u8> {
    let length = HEADER_BYTES + GENERIC_HEADER_BYTES + body.len();
    let length = u32::try_from(length).expect("messages are short");
    let mut message = length.to_le_bytes().to_vec();
    message.extend_from_slice(&kind.to_le_bytes());
    message.extend_from_slice(&(FLAG_REQUEST | FLAG_ACKNOWLEDGE).to_le_bytes());
    // Sequence number and port id: unused, because a socket has one request at a time.
    message.extend_from_slice(&[0; 8]);
    message.extend_from_slice(&[command, version, 0, 0]);
    message.extend_from_slice(body);
    message
}

fn attribute(kind: u16, content: &[u8]) -> Vec<u8> {
    let length = ATTRIBUTE_HEADER_BYTES + content.len();
    let mut attribute = u16::try_from(length)
        .expect("attributes are short")
        .to_le_bytes()
        .to_vec();
    attribute.extend_from_slice(&kind.to_le_bytes());
    attribute.extend_from_slice(content);
    attribute.resize(length.next_multiple_of(ALIGNMENT), 0);
    attribute
}

/// Type and body of the first message.
fn open(bytes: &[u8]) -> io::Result<(u16, &[u8])> {
    let length = usize::try_from(number(bytes)?).unwrap_or(usize::MAX);
    let message = bytes.get(HEADER_BYTES..length);
    let message = message.ok_or_else(|| senseless(format_args!("a message of {length} bytes")))?;
    let kind = u16::from_le_bytes([bytes[4], bytes[5]]);
    Ok((kind, message))
}

fn attributes_in(mut bytes: &[u8]) -> io::Result<Vec<(u16, &[u8])>> {
    let mut attributes = Vec::new();
    while bytes.len() >= ATTRIBUTE_HEADER_BYTES {
        let length = usize::from(u16::from_le_bytes([bytes[0], bytes[1]]));
        let kind = u16::from_le_bytes([bytes[2], bytes[3]]);
        let content = bytes.get(ATTRIBUTE_HEADER_BYTES..length);
        let content =
            content.ok_or_else(|| senseless(format_args!("an attribute of {length} bytes")))?;
        attributes.push((kind & ATTRIBUTE_TYPE_MASK, content));
        bytes = bytes
            .get(length.next_multiple_of(ALIGNMENT)..)
            .unwrap_or_default();
    }
    Ok(attributes)
}

fn find<'a>(attributes: &[(u16, &'a [u8])], wanted: u16) -> io::Result<&'a [u8]> {
    let found = attributes.iter().find(|(kind, _)| *kind == wanted);
    let found = found.map(|(_, content)| *content);
    found.ok_or_else(|| senseless(format_args!("no attribute {wanted}")))
}

fn number(bytes: &[u8]) -> io::Result<u32> {
    let number = bytes.first_chunk();
    let number = number.ok_or_else(|| senseless(format_args!("a short integer")))?;
    Ok(u32::from_le_bytes(*number))
}

fn senseless(what: std::fmt::Arguments<'_>) -> io::Error {
    let why = format!("unexpected netlink reply: {what}");
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAMILY: Family = Family { id: 31, group: 9 };
    const TIMEOUTS: Timeouts = Timeouts {
        dead_seconds: 60,
        request_seconds: 0,
    };

    #[test]
    fn the_family_is_read_from_the_kernels_answer() {
        let group = [
            attribute(1, b"nbd_mc_group\0"),
            attribute(GROUP_ID, &9_u32.to_le_bytes()),
        ];
        let body = [
            attribute(CONTROL_FAMILY_NAME, b"nbd\0"),
            attribute(CONTROL_FAMILY_ID, &31_u16.to_le_bytes()),
            attribute(CONTROL_GROUPS, &attribute(1, &group.concat())),
        ];
        let answer = message(KIND_CONTROL, 1, 2, &body.concat());
        let read = family(&answer).expect("a family");
        assert_eq!(read, FAMILY);
        for length in 0..answer.len() {
            assert!(family(&answer[..length]).is_err());
        }
    }

    #[test]
    fn a_refusal_carries_its_error_and_silence_none() {
        let refusal = |error: i32| {
            let mut bytes = 36_u32.to_le_bytes().to_vec();
            bytes.extend_from_slice(&KIND_ERROR.to_le_bytes());
            bytes.extend_from_slice(&[0; 10]);
            bytes.extend_from_slice(&error.to_le_bytes());
            bytes.extend_from_slice(&[0; 16]);
            bytes
        };
        acknowledged(FAMILY, &refusal(0)).expect("no error");
        let refused = acknowledged(FAMILY, &refusal(-22)).expect_err("an error");
        assert_eq!(refused.raw_os_error(), Some(22));
        let unknown = family(&refusal(-2)).expect_err("it is not there");
        assert!(unknown.to_string().contains("modprobe nbd"));
    }

    #[test]
    fn a_socket_is_an_item_in_a_list() {
        let message = reconnect(
            FAMILY,
            Address {
                index: Some(0),
                session: None,
            },
            TIMEOUTS,
            5,
        );
        let (kind, body) = open(&message).expect("a message");
        assert_eq!((kind, body[0]), (31, NBD_RECONFIGURE));
        let attributes = attributes_in(&body[4..]).expect("attributes");
        let sockets = attributes_in(find(&attributes, NBD_SOCKETS).expect("sockets"));
        let item = sockets.expect("a list")[0].1;
        assert_eq!(item, attribute(SOCKET_FD, &5_u32.to_le_bytes()));
    }

    #[test]
    fn a_device_is_told_its_size_and_that_it_is_only_read() {
        let device = Device {
            address: Address {
                index: Some(3),
                session: None,
            },
            found: Found {
                size_bytes: 1 << 40,
                is_read_only: true,
            },
            timeouts: TIMEOUTS,
        };
        let message = connect(FAMILY, device, 5);
        let (_, body) = open(&message).expect("a message");
        let attributes = attributes_in(&body[4..]).expect("attributes");
        let told = |kind| {
            let number = find(&attributes, kind).expect("told").first_chunk();
            u64::from_le_bytes(*number.expect("a long number"))
        };
        assert_eq!(
            (told(NBD_SIZE), told(NBD_SERVER_FLAGS)),
            (1 << 40, 0b10_1111)
        );
        assert_eq!(told(NBD_DEAD_CONNECTION_SECONDS), 60);
    }

    #[test]
    fn a_dead_link_names_its_device() {
        let body = attribute(NBD_INDEX, &3_u32.to_le_bytes());
        let heard = message(FAMILY.id, NBD_LINK_DEAD, NBD_VERSION, &body);
        assert_eq!(dead_link(FAMILY, &heard).expect("a message"), Some(3));
        let other = message(FAMILY.id, NBD_RECONFIGURE, NBD_VERSION, &body);
        assert_eq!(dead_link(FAMILY, &other).expect("a message"), None);
    }
}
