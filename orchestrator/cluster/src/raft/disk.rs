//! An in-memory disk for simulations. A power cut loses unflushed writes.

#![expect(
    clippy::disallowed_types,
    reason = "a node and what outlives it share it"
)]

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redb::{BackendError, StorageBackend};

use super::journal::{self, Medium};

/// Clones share the same contents.
#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<Files>>);

#[derive(Clone, Debug, Default)]
struct Files {
    /// The database contents, including unflushed writes.
    database: Vec<u8>,
    flushed: Vec<u8>,
    /// Offset and data of each unflushed write.
    fresh: Vec<(usize, Vec<u8>)>,
    journal: Vec<u8>,
    /// Acknowledge journal writes without storing them.
    lies: bool,
}

impl Disk {
    /// A disk that loses acknowledged writes, which the simulation must detect.
    pub fn that_lies() -> Self {
        let files = Files {
            lies: true,
            ..Files::default()
        };
        Self(Arc::new(Mutex::new(files)))
    }

    /// Returns a copy of the durable contents. Later writes to `self` do not affect it.
    pub fn after_a_power_cut(&self) -> Self {
        let files = self.lock().clone();
        let left = Files {
            database: files.flushed.clone(),
            fresh: Vec::new(),
            ..files
        };
        Self(Arc::new(Mutex::new(left)))
    }

    fn lock(&self) -> MutexGuard<'_, Files> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn at(offset: u64) -> usize {
    usize::try_from(offset).expect("it is in memory")
}

fn put(bytes: &mut Vec<u8>, at: usize, new: &[u8]) {
    let end = at + new.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[at..end].copy_from_slice(new);
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.lock().database.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let files = self.lock();
        let found = files.database.get(at(offset)..at(offset) + out.len());
        out.copy_from_slice(found.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.lock().database.resize(at(len), 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let files = &mut *self.lock();
        files.flushed.resize(files.database.len(), 0);
        for (at, bytes) in files.fresh.drain(..) {
            // Skip writes that have since been truncated away.
            if at + bytes.len() <= files.flushed.len() {
                put(&mut files.flushed, at, &bytes);
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut files = self.lock();
        put(&mut files.database, at(offset), data);
        files.fresh.push((at(offset), data.to_vec()));
        Ok(())
    }
}

/// The journal beside the database.
impl Medium for Disk {
    fn read(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = self.lock().journal.clone();
        bytes.resize(journal::BYTES_MAX, 0);
        Ok(bytes)
    }

    fn write(&mut self, at: usize, bytes: &[u8]) -> io::Result<()> {
        let mut files = self.lock();
        if !files.lies {
            put(&mut files.journal, at, bytes);
        }
        Ok(())
    }
}
