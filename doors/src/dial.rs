//! Opens a disk's connections to the server, and decides whether the disk may continue on a new one.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use rustix::event::{PollFd, PollFlags, Timespec};

use crate::link::{lock, pause};
use crate::record::Record;
use crate::wire::{self, Found, OpenError};
use crate::{ServeError, Source};

/// Timeout for the server's greeting.
const GREETING_WAIT_MAX: Timespec = Timespec {
    tv_sec: 5,
    tv_nsec: 0,
};
/// After this many failed attempts, the interval grows from 100 ms to 1 s, because a node may have a thousand disks.
const QUICK_ATTEMPTS: u32 = 30;
/// Failed connection attempts per log message.
const TOLD_EVERY: u32 = 30;
const STALE: &str = "the volume was changed, fenced or deleted while the device was disconnected";

pub(crate) type SharedRecord = Arc<Mutex<Record>>;

#[derive(Debug)]
pub(crate) struct Dialer {
    pub(crate) source: Source,
    /// The export at the disk's first connection.
    pub(crate) found: Found,
    /// Another node's ownership does not end the disk, unless the server reports that the session is stale.
    pub(crate) waits_for_owner: bool,
    record: Option<SharedRecord>,
}

impl Dialer {
    /// With a record, the connections belong to its session.
    pub(crate) fn new(source: Source, record: Option<SharedRecord>) -> Self {
        let found = record
            .as_ref()
            .map(|it| lock(it).contents.found)
            .unwrap_or_default();
        Self {
            source,
            found,
            waits_for_owner: false,
            record,
        }
    }

    /// The first connection of a new disk.
    pub(crate) fn connect(&mut self) -> Result<UnixStream, ServeError> {
        let connected = self.attempt().and_then(|it| it.ok_or(OpenError::Foreign));
        let (stream, found) = connected.map_err(|why| ServeError::Export {
            of: self.source.clone(),
            why,
        })?;
        self.found = found;
        Ok(stream)
    }

    /// Retries until connected, or returns `None` once `is_over`. Fails if the disk cannot safely resume.
    pub(crate) fn reconnect(
        &mut self,
        is_over: impl Fn() -> bool,
    ) -> Result<Option<UnixStream>, &'static str> {
        let (export, server) = (&self.source.export, self.source.server.display());
        for attempt in 0_u32.. {
            if is_over() {
                break;
            }
            let why = match self.attempt() {
                Ok(None) => return Err(STALE),
                // A snapshot never changes, but each connection to another node's volume may see a different cut.
                Ok(Some(_)) if self.found.is_read_only && !export.contains('@') => {
                    return Err(
                        "the server no longer has this read-only view of another node's volume; open EXPORT@SNAPSHOT for a long-lived view",
                    );
                }
                Ok(Some((_, found))) if found.is_read_only && !self.found.is_read_only => {
                    match self.waits_for_owner {
                        true => "another node has the volume open".to_owned(),
                        false => return Err("another node now owns the volume"),
                    }
                }
                Ok(Some((_, found))) if found.size_bytes < self.found.size_bytes => {
                    "the export has shrunk".to_owned()
                }
                Ok(Some((stream, _))) => return Ok(Some(stream)),
                Err(why) => why.to_string(),
            };
            if attempt % TOLD_EVERY == TOLD_EVERY - 1 {
                tracing::warn!(export, %server, %why, "server still unavailable");
            }
            (0..if attempt < QUICK_ATTEMPTS { 1 } else { 10 }).for_each(|_| pause());
        }
        Ok(None)
    }

    /// Returns `None` if the session is stale.
    fn attempt(&self) -> Result<Option<(UnixStream, Found)>, OpenError> {
        if self
            .record
            .as_ref()
            .is_some_and(|it| lock(it).contents.is_stale)
        {
            return Ok(None);
        }
        let stream = UnixStream::connect(&self.source.server)?;
        // A starting server accepts connections before it serves them, which must not block a shutdown.
        let mut greeting = [PollFd::new(&stream, PollFlags::IN)];
        if rustix::event::poll(&mut greeting, Some(&GREETING_WAIT_MAX)).map_err(io::Error::from)?
            == 0
        {
            let text = "the server is not responding yet (after a crash it scans its cache first); try again";
            return Err(OpenError::Refused(text.to_owned()));
        }
        let Some(record) = &self.record else {
            let found = wire::open(&stream, &self.source.export)?;
            return Ok(Some((stream, found)));
        };
        let mut session = lock(record).session();
        let found = wire::resume(&stream, &self.source.export, &mut session)?;
        let saved = match found {
            Some(found) => lock(record).connected(session, found),
            None => lock(record).refused(),
        };
        saved.map_err(|error| {
            OpenError::Refused(format!("cannot write the device record: {error}"))
        })?;
        Ok(found.map(|found| (stream, found)))
    }
}
