//! Writes, zeroes and flushes of an export. `BlockDevice` defines what each guarantees.

use bytes::Bytes;
use futures_util::future::join;
use glidefs_nbd::device::{Fua, IoError};
use glidefs_volume::journal::Content;
use world::World;

use super::{Export, Role};

impl<W: World> Export<W> {
    pub(crate) async fn write(&self, at: u64, data: Bytes, fua: Fua) -> Result<(), IoError> {
        let len = u64::try_from(data.len()).expect("usize fits u64");
        self.check_range(at, len);
        let local = self.may_write()?;
        if len == 0 {
            return Ok(());
        }
        let written = local.write_observed(at, data, |seq, data| {
            if let Some((journal, member)) = self.journal.get() {
                // A reference would pin the connection's receive buffer.
                journal.record(*member, seq, at, || {
                    Content::Data(Bytes::copy_from_slice(data))
                });
            }
        });
        written.await.map_err(|error| self.cache_failed(&error))?;
        self.finish_write(fua).await?;
        self.count(|io| {
            io.writes += 1;
            io.written_bytes += len;
        });
        Ok(())
    }

    pub(crate) async fn zero(&self, at: u64, len: u64, fua: Fua) -> Result<(), IoError> {
        self.check_range(at, len);
        let local = self.may_write()?;
        if len == 0 {
            return Ok(());
        }
        let zeroed = local.zero_observed(at, len, |seq| {
            if let Some((journal, member)) = self.journal.get() {
                journal.record(*member, seq, at, || Content::Zeros(len));
            }
        });
        zeroed.await.map_err(|error| self.cache_failed(&error))?;
        self.finish_write(fua).await?;
        self.count(|io| io.zeroes += 1);
        Ok(())
    }

    pub(crate) async fn flush(&self) -> Result<(), IoError> {
        match self.role.get() {
            Role::ReadWrite => self.make_durable().await?,
            Role::ReadOnly | Role::Prepared => {}
            // Rule 15: a flush succeeds after a completed handover, and fails if writes were lost with the epoch.
            Role::Damaged | Role::Leaving | Role::Fenced | Role::Vanished | Role::Closed => {
                if !self.ended_clean.get() {
                    self.count(|io| io.errors += 1);
                    return Err(self.ended());
                }
            }
        }
        self.count(|io| io.flushes += 1);
        Ok(())
    }

    async fn finish_write(&self, fua: Fua) -> Result<(), IoError> {
        if fua == Fua::Yes {
            self.make_durable().await?;
        } else if let Some((journal, _)) = self.journal.get()
            && journal.is_backlogged()
        {
            Box::pin(journal.throttle(self)).await;
        }
        // If the export was fenced meanwhile, the record will never be published and must not be acknowledged.
        self.may_write().map(|_local| ())
    }

    /// Flushes the log and the journal in parallel.
    async fn make_durable(&self) -> Result<(), IoError> {
        let local = self.may_write()?;
        let (flushed, is_replicated) = match self.journal.get() {
            None => (local.flush().await, true),
            Some((journal, member)) => {
                let (is_replicated, flushed) =
                    Box::pin(join(journal.flush(self, *member), local.flush())).await;
                (flushed, is_replicated)
            }
        };
        flushed.map_err(|error| self.cache_failed(&error))?;
        if is_replicated {
            return Ok(());
        }
        self.may_write()?;
        Err(if self.stops() {
            IoError::Stopped
        } else {
            IoError::Io
        })
    }
}
