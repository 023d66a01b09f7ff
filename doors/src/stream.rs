//! Streams bytes, such as a VM's memory, to and from an export, starting at offset 0.

use std::io::{self, BufReader, Read, Write};
use std::os::unix::net::UnixStream;

use crate::wire::{self, Command, Request};
use crate::{ServeError, Source};

/// Bytes per request, enough to amortize the round trip.
const PIECE_BYTES: u32 = 1 << 20;
/// Prefetch requests in flight on one connection.
const PREFETCHES_MAX: usize = 64;
/// A stream fetches this much at once, because the server's read-ahead starts small.
const HEAD_BYTES: u64 = 32 << 20;
/// The last write is padded with zeros to a multiple of this.
const SECTOR_BYTES: usize = 4096;

/// Copies `from` to the export and flushes. Returns the byte count.
pub fn write(to: &Source, mut from: impl Read) -> Result<u64, ServeError> {
    let mut line = Line::open(to)?;
    let mut piece = Vec::new();
    let (mut at, mut total) = (0, 0);
    let written = loop {
        piece.clear();
        let mut more = (&mut from).take(u64::from(PIECE_BYTES));
        match more.read_to_end(&mut piece) {
            Ok(0) => break line.ask(Command::Flush, (0, 0), &[]).map(drop),
            Ok(came) => total += came as u64,
            Err(error) => break Err(error),
        }
        piece.resize(piece.len().next_multiple_of(SECTOR_BYTES), 0);
        let len = u32::try_from(piece.len()).expect("one piece");
        if let Err(error) = line.ask(Command::Write, (at, len), &piece) {
            break Err(error);
        }
        at += u64::from(len);
    };
    written.map(|()| total).map_err(failed(to))
}

/// Copies `bytes` bytes from the export. Returns `Ok` early if `into` stops accepting data.
pub fn read(from: &Source, bytes: u64, mut into: impl Write) -> Result<(), ServeError> {
    let mut line = Line::open(from)?;
    if bytes > u64::from(PIECE_BYTES) {
        let head = (0..bytes.min(HEAD_BYTES)).step_by(PIECE_BYTES as usize);
        let head = head.map(|at| {
            (
                at,
                u32::try_from(bytes - at).map_or(PIECE_BYTES, |left| left.min(PIECE_BYTES)),
            )
        });
        line.prefetch_all(head).map_err(failed(from))?;
    }
    let mut at = 0;
    while at < bytes {
        let len = u32::try_from(bytes - at).map_or(PIECE_BYTES, |left| left.min(PIECE_BYTES));
        let piece = line.ask(Command::Read, (at, len), &[]);
        if into.write_all(piece.map_err(failed(from))?).is_err() {
            return Ok(());
        }
        at += u64::from(len);
    }
    Ok(())
}

/// Writes each `(offset, length, data)` in turn, and flushes. Without data, the range is zeroed.
pub fn patch(
    to: &Source,
    writes: impl IntoIterator<Item = (u64, u32, Option<Vec<u8>>)>,
) -> Result<(), ServeError> {
    let mut line = Line::open(to)?;
    for (at, len, data) in writes {
        let command = data
            .as_ref()
            .map_or(Command::WriteZeroes, |_| Command::Write);
        line.ask(command, (at, len), &data.unwrap_or_default())
            .map_err(failed(to))?;
    }
    line.ask(Command::Flush, (0, 0), &[])
        .map(drop)
        .map_err(failed(to))
}

/// Reads an export at any offset. After an error, open another.
#[derive(Debug)]
pub struct Reader(Line);

impl Reader {
    pub fn open(from: &Source) -> Result<Self, ServeError> {
        Line::open(from).map(Self)
    }

    pub fn size_bytes(&self) -> u64 {
        self.0.size_bytes
    }

    /// `len` is at most 32 MiB.
    pub fn read(&mut self, at: u64, len: u32) -> io::Result<&[u8]> {
        self.0.ask(Command::Read, (at, len), &[])
    }

    /// Fetches a range into the server's cache.
    pub fn prefetch(&mut self, at: u64, len: u32) -> io::Result<()> {
        self.0.ask(Command::Cache, (at, len), &[]).map(drop)
    }

    /// Like [`Self::prefetch`], for many `(offset, length)` ranges at once. One that fails is skipped.
    pub fn prefetch_all(&mut self, ranges: impl IntoIterator<Item = (u64, u32)>) -> io::Result<()> {
        self.0.prefetch_all(ranges)
    }
}

/// An NBD connection whose calls each wait for their responses.
#[derive(Debug)]
struct Line {
    stream: BufReader<UnixStream>,
    answer: Vec<u8>,
    size_bytes: u64,
}

impl Line {
    fn open(to: &Source) -> Result<Self, ServeError> {
        let opened = || {
            let stream = UnixStream::connect(&to.server)?;
            let found = wire::open(&stream, &to.export)?;
            Ok((stream, found.size_bytes))
        };
        let (stream, size_bytes) = opened().map_err(|why| ServeError::Export {
            of: to.clone(),
            why,
        })?;
        Ok(Self {
            stream: BufReader::new(stream),
            answer: Vec::new(),
            size_bytes,
        })
    }

    fn prefetch_all(&mut self, ranges: impl IntoIterator<Item = (u64, u32)>) -> io::Result<()> {
        let mut in_flight = 0;
        for (at, len) in ranges {
            if in_flight == PREFETCHES_MAX {
                wire::reply(&mut self.stream)?;
                in_flight -= 1;
            }
            let request = Request {
                command: Command::Cache,
                at,
                len,
                is_durable: false,
            };
            self.stream
                .get_mut()
                .write_all(&wire::header(request, at))?;
            in_flight += 1;
        }
        (0..in_flight).try_for_each(|_| wire::reply(&mut self.stream).map(drop))
    }

    fn ask(&mut self, command: Command, (at, len): (u64, u32), data: &[u8]) -> io::Result<&[u8]> {
        let header = wire::header(
            Request {
                command,
                at,
                len,
                is_durable: false,
            },
            at,
        );
        let out = self.stream.get_mut();
        out.write_all(&header)?;
        out.write_all(data)?;
        let (_cookie, error) = wire::reply(&mut self.stream)?;
        if error != 0 {
            let why = format!("{command:?} of {len} bytes at {at}: NBD error {error}");
            return Err(io::Error::other(why));
        }
        let answered = match command {
            Command::Read => usize::try_from(len).expect("one piece"),
            _ => 0,
        };
        self.answer.resize(answered, 0);
        self.stream.read_exact(&mut self.answer)?;
        Ok(&self.answer)
    }
}

/// After an unclean disconnect, the server would refuse this process once another has written to the export.
impl Drop for Line {
    fn drop(&mut self) {
        let request = Request {
            command: Command::Disconnect,
            ..wire::NOTHING
        };
        self.stream
            .get_mut()
            .write_all(&wire::header(request, 0))
            .ok();
    }
}

fn failed(of: &Source) -> impl Fn(io::Error) -> ServeError {
    |why| ServeError::Export {
        of: of.clone(),
        why: why.into(),
    }
}
