//! Stores a new version of a disk as a fork of the previous one, with only the differences written.
//!
//! One grown file shifts every later block of a freshly built filesystem. So the blocks of the new version's files move to the
//! addresses at which the previous version has the same bytes. Inodes and directories keep their content, and everything that
//! the new version does not use is zeroed.

mod blocks;
mod erofs;
mod ext4;
mod placement;
mod plan;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use blixard_api::model::{DiskSpec, Generation, Name};
use glidefs_doors::Source;
use glidefs_doors::stream::Reader;

use super::{DiskError, GlideFs, Storage as _, glidefs};
use blocks::{BLOCK_BYTES, Disk};
use plan::Plan;

/// A volume with more than eight ancestors copies data from them. This leaves room for a version's VMs and their forks.
const ANCESTORS_MAX: usize = 4;
const MIB: u64 = 1 << 20;

/// The content of a new version.
#[derive(Debug)]
pub enum NewVersion {
    /// A kernel or an initrd, which must keep its bytes.
    BootFile(Arc<File>),
    /// A raw disk, which must keep its files.
    Disk(Arc<File>),
    /// Like `Disk`, as `EXPORT@SNAPSHOT`.
    Snapshot(String),
}

/// How a new version differs from the previous one.
pub struct Delta {
    previous: String,
    plan: Box<Plan>,
}

impl Delta {
    /// Reads both versions. `previous` is `EXPORT@SNAPSHOT`. Returns `None` if the new version is better stored whole.
    pub async fn between(disks: &GlideFs, previous: String, new: NewVersion) -> Option<Self> {
        let (server, export) = (disks.socket.clone(), previous.clone());
        let compared = tokio::task::spawn_blocking(move || {
            let open = |export| {
                let server = server.clone();
                Reader::open(&Source { export, server }).map_err(io::Error::other)
            };
            let may_move = !matches!(new, NewVersion::BootFile(_));
            let new: Box<dyn Disk + Send> = match new {
                NewVersion::BootFile(file) | NewVersion::Disk(file) => Box::new(file),
                NewVersion::Snapshot(export) => Box::new(open(export)?),
            };
            Plan::new(new, &mut open(export)?, may_move)
        });
        match compared.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(plan) => plan.map(|plan| Self {
                previous,
                plan: Box::new(plan),
            }),
            Err(error) => {
                tracing::warn!(previous, %error, "cannot compare a new version with the previous one; storing all of it");
                None
            }
        }
    }

    /// The size of the new volume, which is at least that of the previous one.
    pub fn size_bytes(&self) -> u64 {
        bytes_of(self.plan.blocks()).next_multiple_of(MIB)
    }

    /// The fork that [`Self::write`] creates.
    pub fn fork(&self, name: &Name) -> DiskSpec {
        DiskSpec {
            name: name.clone(),
            size_gb: (self.size_bytes() / MIB) as f64 / 1024.0,
            from: Some(self.previous.clone()),
            limits: None,
        }
    }

    /// Creates the volume, and leaves it open. Returns false, and creates nothing, if the previous version can no longer be forked.
    pub async fn write(
        self,
        disks: &GlideFs,
        name: &Name,
        request_id: &str,
    ) -> Result<bool, DiskError> {
        let fork = self.fork(name);
        if let Err(error) = disks.fork(&fork, request_id).await {
            return match disks.find(name).await? {
                Some(_) => Err(glidefs::broken(name, &error)),
                None => Ok(false),
            };
        }
        disks.open(name, Generation(1)).await?;
        disks.fit(&fork).await?;
        let writes = self.plan.map(|write| {
            let (first, count, data) = write?;
            let len = u32::try_from(count * BLOCK_BYTES).expect("at most 32 MiB");
            Ok((bytes_of(first), len, data))
        });
        disks.patch(name, Box::new(writes)).await?;
        // Only published writes count as replacing the data of an ancestor.
        disks.drain(name).await?;
        if let Err(error) = disks.call(glidefs::api(name).flatten(ANCESTORS_MAX)).await {
            tracing::warn!(%name, %error, "cannot drop the ancestors of a new version, so its VMs may have to");
        }
        Ok(true)
    }
}

impl std::fmt::Debug for Delta {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Delta({})", self.previous)
    }
}

impl Disk for Reader {
    fn blocks(&self) -> usize {
        blocks_of(self.size_bytes())
    }

    fn read(&mut self, first: usize, count: usize) -> io::Result<Vec<u8>> {
        let len = u32::try_from(count * BLOCK_BYTES).expect("at most 1 MiB");
        Self::read(self, bytes_of(first), len).map(<[u8]>::to_vec)
    }
}

/// Its last block is padded with zeros.
impl Disk for Arc<File> {
    fn blocks(&self) -> usize {
        self.metadata().map_or(0, |it| blocks_of(it.len()))
    }

    fn read(&mut self, first: usize, count: usize) -> io::Result<Vec<u8>> {
        let (mut data, mut filled) = (vec![0; count * BLOCK_BYTES], 0);
        while let len @ 1.. = self.read_at(&mut data[filled..], bytes_of(first) + filled as u64)? {
            filled += len;
        }
        Ok(data)
    }
}

fn bytes_of(blocks: usize) -> u64 {
    (blocks * BLOCK_BYTES) as u64
}

fn blocks_of(bytes: u64) -> usize {
    usize::try_from(bytes.div_ceil(bytes_of(1))).unwrap_or(usize::MAX)
}
