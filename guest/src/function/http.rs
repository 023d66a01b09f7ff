//! The server side of one blocking HTTP/1.1 connection, with no more than Lambda runtimes use.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write};
use std::net::TcpStream;

/// Runtimes put whole stack traces into headers.
const HEAD_BYTES_MAX: u64 = 2 << 20;

pub(super) type Headers = BTreeMap<String, String>;

pub(super) struct Connection(pub(super) BufReader<TcpStream>);

impl Connection {
    /// Returns the path, and the headers with lowercase names.
    pub(super) fn read_head(&mut self) -> io::Result<(String, Headers)> {
        let line = self.read_through(|it| it.ends_with(b"\n"))?;
        let path = String::from_utf8_lossy(&line)
            .split(' ')
            .nth(1)
            .unwrap_or_default()
            .to_owned();
        let headers = self.read_headers()?;
        if headers.contains_key("expect") {
            self.0
                .get_ref()
                .write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }
        Ok((path, headers))
    }

    /// Copies the body and returns its trailers. Calls `wait` with the socket before it blocks for a chunk.
    pub(super) fn copy_body(
        &mut self,
        headers: &Headers,
        into: &mut impl Write,
        mut wait: impl FnMut(&TcpStream) -> io::Result<()>,
    ) -> io::Result<Headers> {
        if !headers.contains_key("transfer-encoding") {
            self.copy(
                headers
                    .get("content-length")
                    .and_then(|it| it.parse().ok())
                    .unwrap_or(0),
                into,
            )?;
            return Ok(Headers::new());
        }
        loop {
            if self.0.buffer().trim_ascii().is_empty() {
                wait(self.0.get_ref())?;
            }
            // The line break that ends the previous chunk comes first.
            match httparse::parse_chunk_size(
                self.read_through(|it| !it.trim_ascii().is_empty())?
                    .trim_ascii_start(),
            ) {
                Ok(httparse::Status::Complete((_, 0))) => return self.read_headers(),
                Ok(httparse::Status::Complete((_, len))) => self.copy(len, into)?,
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    /// Each of `headers` ends with a line break.
    pub(super) fn respond(&self, status: &str, headers: &str, body: &[u8]) -> io::Result<()> {
        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n{headers}\r\n",
            body.len()
        );
        self.0
            .get_ref()
            .write_all(&[head.as_bytes(), body].concat())
    }

    fn copy(&mut self, len: u64, into: &mut impl Write) -> io::Result<()> {
        match io::copy(&mut (&mut self.0).take(len), into)? == len {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    fn read_headers(&mut self) -> io::Result<Headers> {
        let (bytes, mut headers) = (
            self.read_through(|it| it == b"\r\n" || it.ends_with(b"\r\n\r\n"))?,
            [httparse::EMPTY_HEADER; 64],
        );
        let Ok(httparse::Status::Complete((_, headers))) =
            httparse::parse_headers(&bytes, &mut headers)
        else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        Ok(headers
            .iter()
            .map(|it| {
                (
                    it.name.to_ascii_lowercase(),
                    String::from_utf8_lossy(it.value).into_owned(),
                )
            })
            .collect())
    }

    /// Reads whole lines until they are complete.
    fn read_through(&mut self, is_complete: impl Fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
        let (mut reader, mut bytes) = ((&mut self.0).take(HEAD_BYTES_MAX), Vec::new());
        while !is_complete(&bytes) {
            if reader.read_until(b'\n', &mut bytes)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(bytes)
    }
}
