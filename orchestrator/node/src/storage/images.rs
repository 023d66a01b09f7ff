//! Moves image files into volumes and back.
//!
//! An upload is spooled to an unnamed file, inspected, and then converted into a volume by `qemu-img`.

pub(crate) mod qemu_img;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, Digest, SHA256};
use blixard_api::image::{CHUNK_BYTES_MAX, Content, Part};
use blixard_api::model::Name;
use glidefs_doors::image::{self, Format, Location, SECTOR_BYTES};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

use super::{DiskError, Storage};

const DISK_BYTES_MAX: u64 = 2 << 40;
/// A node holds a kernel or initrd in memory while it fetches it.
const BOOT_FILE_BYTES_MAX: u64 = 1 << 30;
/// The Raft log shares the filesystem, so an upload must not fill it.
const FREE_BYTES_MIN: u64 = 512 << 20;
const CHUNK_WAIT_MAX: Duration = Duration::from_secs(120);

/// A received and checked file. It disappears with the last clone.
#[derive(Clone, Debug)]
pub struct Upload {
    pub file: Arc<File>,
    format: Format,
    pub content: Content,
}

impl Upload {
    pub async fn receive(
        from: &mut (impl AsyncRead + Unpin),
        part: Part,
        directory: &Path,
    ) -> io::Result<Self> {
        let bytes_max = if part == Part::Disk {
            DISK_BYTES_MAX
        } else {
            BOOT_FILE_BYTES_MAX
        };
        let file = Arc::new(tempfile::tempfile_in(directory)?);
        let (mut hash, mut size_bytes) = (Context::new(&SHA256), 0);
        loop {
            let chunk = tokio::time::timeout(CHUNK_WAIT_MAX, read_chunk(from)).await??;
            if chunk.is_empty() {
                break;
            }
            let (file, offset) = (Arc::clone(&file), size_bytes);
            size_bytes += chunk.len() as u64;
            if size_bytes > bytes_max {
                return Err(io::Error::other(format!(
                    "the file exceeds the limit of {} GiB",
                    bytes_max >> 30
                )));
            }
            hash.update(&chunk);
            tokio::task::spawn_blocking(move || write_sparse(&file, &chunk, offset)).await??;
        }
        if size_bytes == 0 {
            return Err(io::Error::other("the file is empty"));
        }
        file.set_len(size_bytes)?;
        let content = Content {
            size_bytes,
            sha256: hex(hash.finish()),
        };
        Ok(Self {
            file,
            format: Format::Raw,
            content,
        })
    }

    /// Decompresses a disk file in the directory, determines its format and virtual size, and refuses one that is unsafe or incomplete. Blocks.
    pub fn inspect_disk(mut self, directory: &Path) -> io::Result<Self> {
        let mut head = [0; 8];
        self.file.read_at(&mut head, 0)?;
        if let Some(program) = blixard_api::image::decompressor(&head) {
            self.file = Arc::new(decompress(program, &self.file, directory)?);
        }
        (self.format, self.content.size_bytes) = image::inspect(&self.file, None)?;
        match self.content.size_bytes {
            size if size > DISK_BYTES_MAX => {
                Err(io::Error::other("the virtual size must be at most 2 TiB"))
            }
            size if !size.is_multiple_of(SECTOR_BYTES) && self.format == Format::Raw => {
                Err(io::Error::other(format!(
                    "the file is truncated or not a disk image: its {size} bytes are not whole sectors; download or copy it again"
                )))
            }
            _ => Ok(self),
        }
    }

    /// Whether the file has the bytes of the volume, unlike a qcow2 file.
    pub fn is_raw(&self) -> bool {
        self.format == Format::Raw
    }

    /// See [`image::import`].
    pub fn import(
        &self,
        socket: &Path,
        export: &Name,
        report: impl Fn(u8) -> bool,
    ) -> io::Result<()> {
        image::import(
            &self.file,
            self.format,
            Location::Export(socket, export.as_str()),
            report,
        )
    }
}

fn decompress(program: &str, compressed: &File, directory: &Path) -> io::Result<File> {
    let (file, mut bytes) = (tempfile::tempfile_in(directory)?, 0);
    let mut child = image::confined(program, compressed)
        .and_then(|mut it| it.arg("-dc").stdout(Stdio::piped()).stderr(Stdio::null()).spawn())
        .map_err(|error| io::Error::other(format!("cannot run `{program}`: {error}; install it on this node, or decompress the file first")))?;
    let (mut output, mut chunk) = (child.stdout.take().expect("it is piped"), Vec::new());
    let mut copy = || {
        while io::Read::read_to_end(
            &mut io::Read::take(&mut output, CHUNK_BYTES_MAX as u64),
            &mut chunk,
        )? > 0
        {
            write_sparse(&file, &chunk, bytes)?;
            bytes += std::mem::take(&mut chunk).len() as u64;
            if bytes > DISK_BYTES_MAX {
                return Err(io::Error::other(
                    "the decompressed file exceeds the limit of 2 TiB",
                ));
            }
        }
        file.set_len(bytes)
    };
    let copied = copy();
    // A decompressor that is still writing then exits.
    drop(output);
    match (child.wait()?.success(), copied?) {
        (true, ()) => Ok(file),
        (false, ()) => Err(io::Error::other(format!(
            "the file is truncated or damaged, according to `{program}`; download or copy it again"
        ))),
    }
}

async fn read_chunk(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let len = from.read_u32().await? as usize;
    if len > CHUNK_BYTES_MAX {
        return Err(io::Error::other("a chunk exceeds the limit of 1 MiB"));
    }
    let mut chunk = vec![0; len];
    from.read_exact(&mut chunk).await?;
    Ok(chunk)
}

/// Fails before the filesystem is full.
pub fn write_sparse(file: &File, chunk: &[u8], offset: u64) -> io::Result<()> {
    if *chunk == *vec![0; chunk.len()] {
        return Ok(());
    }
    let space = rustix::fs::fstatvfs(file)?;
    if space.f_bavail.saturating_mul(space.f_frsize) < FREE_BYTES_MIN {
        return Err(io::Error::other(
            "the node's data directory is almost full; free some space or import on another node",
        ));
    }
    file.write_all_at(chunk, offset)
}

/// Streams one part of an image, padded with zeros to a whole sector.
pub async fn read(
    storage: &impl Storage,
    id: &Name,
    part: Part,
    content: &Content,
    into: impl AsyncWrite + Unpin + Send,
) -> Result<(), DiskError> {
    storage
        .read(
            &part.snapshot(id),
            content.size_bytes.next_multiple_of(SECTOR_BYTES),
            into,
        )
        .await
}

pub fn hex(digest: Digest) -> String {
    digest
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
