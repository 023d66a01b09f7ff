//! A minimal NBD client: fixed newstyle, GO and simple replies.
//! <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>

use std::io::{self, Read, Write};

use glidefs_nbd::device::Session;
use glidefs_nbd::wire::option::{self, ABORT, GO};
use glidefs_nbd::wire::reply::{ACK, ERR_STALE, INFO};
use glidefs_nbd::wire::{
    Errno, GREETING_MAGIC, OPTION_MAGIC, OPTION_REPLY_MAGIC, REQUEST_HEADER_BYTES, RequestHeader,
    SIMPLE_REPLY_MAGIC, command, export, flag, hello, info,
};

const CLIENT_FLAGS: u32 = (hello::FIXED_NEWSTYLE | hello::NO_ZEROES) as u32;
const IS_ERROR: u32 = 1 << 31;
/// Largest option reply: a name or an error message.
const OPTION_BYTES_MAX: u32 = 64 << 10;
/// The server is stopping, or the export has another owner.
pub(crate) const SHUTDOWN: u32 = Errno::Shutdown.number();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub(crate) enum Command {
    Read = command::READ,
    Write = command::WRITE,
    Flush = command::FLUSH,
    Trim = command::TRIM,
    Cache = command::CACHE,
    Disconnect = command::DISC,
    WriteZeroes = command::WRITE_ZEROES,
}

impl Command {
    /// Whether the command modifies the disk.
    pub(crate) fn changes(self) -> bool {
        matches!(self, Self::Write | Self::Trim | Self::WriteZeroes)
    }
}

/// A request without its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) command: Command,
    pub(crate) at: u64,
    pub(crate) len: u32,
    /// Force unit access (FUA).
    pub(crate) is_durable: bool,
}

/// A flush request. It changes no data, so it also serves as a no-op.
pub(crate) const NOTHING: Request = Request {
    command: Command::Flush,
    at: 0,
    len: 0,
    is_durable: false,
};

/// An export's properties from the handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Found {
    pub(crate) size_bytes: u64,
    pub(crate) is_read_only: bool,
}

/// Why an export cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{0}; is the server running, and is this its `servers.nbd.unix_socket`?")]
    Unreachable(#[from] io::Error),
    #[error("not an NBD server")]
    Foreign,
    /// Holds the reason, usually the server's message.
    #[error("{0}")]
    Refused(String),
}

/// Runs the handshake and opens the export.
pub(crate) fn open(stream: impl Read + Write, export: &str) -> Result<Found, OpenError> {
    negotiate(stream, GO, export, None)?.ok_or(OpenError::Foreign)
}

/// Like [`open`], and replaces the session's token. Returns `None` if the session is stale. An older server ignores the session.
pub(crate) fn resume(
    stream: impl Read + Write,
    export: &str,
    session: &mut Session,
) -> Result<Option<Found>, OpenError> {
    negotiate(stream, GO, export, Some(session))
}

/// Looks the export up without becoming its client, and ends the handshake.
pub(crate) fn describe(mut stream: impl Read + Write, export: &str) -> Result<Found, OpenError> {
    let found = negotiate(&mut stream, option::INFO, export, None)?.ok_or(OpenError::Foreign)?;
    stream.write_all(
        &[
            &OPTION_MAGIC.to_be_bytes()[..],
            &ABORT.to_be_bytes(),
            &[0; 4],
        ]
        .concat(),
    )?;
    option_reply(&mut stream).map(|_| found)
}

fn negotiate(
    mut stream: impl Read + Write,
    option: u32,
    export: &str,
    mut session: Option<&mut Session>,
) -> Result<Option<Found>, OpenError> {
    let greeting = (take_u64(&mut stream)?, take_u64(&mut stream)?);
    if greeting != (GREETING_MAGIC, OPTION_MAGIC) {
        return Err(OpenError::Foreign);
    }
    let _server_flags = take::<2>(&mut stream)?;
    let mut ask = CLIENT_FLAGS.to_be_bytes().to_vec();
    if let Some(session) = &session {
        let len = u32::try_from(4 + session.token.len()).map_err(io::Error::other)?;
        ask.extend_from_slice(&OPTION_MAGIC.to_be_bytes());
        ask.extend(
            [option::SESSION, len, session.id]
                .map(u32::to_be_bytes)
                .concat(),
        );
        ask.extend_from_slice(&session.token);
    }
    let name = export.as_bytes();
    let name_len = u32::try_from(name.len()).map_err(|_long| OpenError::Refused(too_long()))?;
    ask.extend_from_slice(&OPTION_MAGIC.to_be_bytes());
    ask.extend_from_slice(&option.to_be_bytes());
    ask.extend_from_slice(&(name_len + 6).to_be_bytes());
    ask.extend_from_slice(&name_len.to_be_bytes());
    ask.extend_from_slice(name);
    // No information requests.
    ask.extend_from_slice(&0_u16.to_be_bytes());
    stream.write_all(&ask)?;
    if session.is_some() {
        option_reply(&mut stream)?;
    }
    let mut found = None;
    loop {
        let (kind, data) = option_reply(&mut stream)?;
        match kind {
            ACK => return found.ok_or(OpenError::Foreign).map(Some),
            ERR_STALE => return Ok(None),
            INFO => match (
                data.strip_prefix(&info::RESUME_TOKEN.to_be_bytes()),
                &mut session,
            ) {
                (Some(token), Some(session)) => session.token = token.to_vec(),
                _ => found = found.or(export_info(&data)),
            },
            _ if kind & IS_ERROR != 0 => {
                return Err(OpenError::Refused(match data.is_empty() {
                    true => format!("refused by the server (NBD error {:#x})", kind ^ IS_ERROR),
                    false => String::from_utf8_lossy(&data).into_owned(),
                }));
            }
            _ => {}
        }
    }
}

fn too_long() -> String {
    "the export name is too long".to_owned()
}

fn option_reply(stream: &mut impl Read) -> Result<(u32, Vec<u8>), OpenError> {
    let is_reply = take_u64(stream)? == OPTION_REPLY_MAGIC;
    let (_option, kind, len) = (take_u32(stream)?, take_u32(stream)?, take_u32(stream)?);
    if !is_reply || len > OPTION_BYTES_MAX {
        return Err(OpenError::Foreign);
    }
    let mut data = Vec::new();
    stream.take(u64::from(len)).read_to_end(&mut data)?;
    Ok((kind, data))
}

fn export_info(data: &[u8]) -> Option<Found> {
    let (kind, rest) = data.split_first_chunk()?;
    let (size, rest) = rest.split_first_chunk()?;
    let flags = u16::from_be_bytes(*rest.first_chunk()?);
    (u16::from_be_bytes(*kind) == info::EXPORT).then_some(Found {
        size_bytes: u64::from_be_bytes(*size),
        is_read_only: flags & export::READ_ONLY != 0,
    })
}

/// Encodes a request header. A write's payload follows it.
pub(crate) fn header(request: Request, cookie: u64) -> [u8; REQUEST_HEADER_BYTES] {
    RequestHeader {
        flags: u16::from(request.is_durable) * flag::FUA,
        command: request.command as u16,
        cookie,
        offset: request.at,
        length: request.len,
    }
    .encode()
}

/// Reads a reply header and returns its cookie and errno, or 0. A read's data follows it.
pub(crate) fn reply(stream: &mut impl Read) -> io::Result<(u64, u32)> {
    if take_u32(stream)? != SIMPLE_REPLY_MAGIC {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let error = take_u32(stream)?;
    Ok((take_u64(stream)?, error))
}

fn take<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn take_u32(stream: &mut impl Read) -> io::Result<u32> {
    Ok(u32::from_be_bytes(take(stream)?))
}

fn take_u64(stream: &mut impl Read) -> io::Result<u64> {
    Ok(u64::from_be_bytes(take(stream)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mock server that replays `says` and records its input.
    struct Server {
        says: io::Cursor<Vec<u8>>,
        hears: Vec<u8>,
    }

    impl Read for Server {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            self.says.read(into)
        }
    }

    impl Write for Server {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.hears.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn server(replies: &[(u32, &[u8])]) -> Server {
        let mut says = [GREETING_MAGIC.to_be_bytes(), OPTION_MAGIC.to_be_bytes()].concat();
        says.extend_from_slice(&3_u16.to_be_bytes());
        for (kind, data) in replies {
            says.extend_from_slice(&OPTION_REPLY_MAGIC.to_be_bytes());
            says.extend_from_slice(&GO.to_be_bytes());
            says.extend_from_slice(&kind.to_be_bytes());
            says.extend_from_slice(&u32::try_from(data.len()).expect("small").to_be_bytes());
            says.extend_from_slice(data);
        }
        Server {
            says: io::Cursor::new(says),
            hears: Vec::new(),
        }
    }

    #[test]
    fn an_export_is_opened_by_its_name() {
        let mut info = info::EXPORT.to_be_bytes().to_vec();
        info.extend_from_slice(&(1_u64 << 30).to_be_bytes());
        info.extend_from_slice(&(1 | export::READ_ONLY).to_be_bytes());
        let mut server = server(&[(INFO, &info), (ACK, &[])]);
        let found = open(&mut server, "vm").expect("it is there");
        assert_eq!((found.size_bytes, found.is_read_only), (1 << 30, true));
        let go = [&[0, 0, 0, 7, 0, 0, 0, 8, 0, 0, 0, 2][..], b"vm\0\0"].concat();
        assert!(server.hears.ends_with(&go), "{:?}", server.hears);
    }

    #[test]
    fn who_refuses_is_quoted_and_who_is_no_server_is_told_from_that() {
        let refused = open(server(&[(IS_ERROR | 6, b"no such export")]), "vm");
        assert_eq!(refused.expect_err("refused").to_string(), "no such export");
        let foreign = open(server(&[(ACK, &[])]), "vm");
        assert!(matches!(foreign, Err(OpenError::Foreign)));
        let silent = Server {
            says: io::Cursor::default(),
            hears: Vec::new(),
        };
        assert!(matches!(open(silent, "vm"), Err(OpenError::Unreachable(_))));
    }

    #[test]
    fn a_request_asks_for_durability_by_its_first_flag() {
        let write = |is_durable| Request {
            command: Command::Write,
            at: 4096,
            len: 512,
            is_durable,
        };
        let (plain, durable) = (header(write(false), 7), header(write(true), 7));
        assert_eq!(
            (&plain[4..8], &durable[4..8]),
            (&[0, 0, 0, 1][..], &[0, 1, 0, 1][..])
        );
        assert_eq!(plain[8..], durable[8..]);
    }
}
