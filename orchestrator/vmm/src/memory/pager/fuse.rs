//! A FUSE filesystem that is one file. Writes fail, and reads go to a callback.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    BackgroundSession, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo,
    KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, Request,
};

use crate::memory::PAGE_BYTES;

const ATTRIBUTE_TTL: Duration = Duration::from_secs(1 << 30);

pub(super) struct Read {
    pub(super) at: u64,
    pub(super) len: u32,
    /// The thread that waits for it.
    pub(super) thread: u32,
    pub(super) reply: ReplyData,
}

struct Ram {
    bytes: u64,
    read: Box<dyn Fn(Read) + Send + Sync>,
}

/// Returns the open file. Its mount is detached, so `path` is needed only meanwhile.
#[expect(
    clippy::disallowed_methods,
    reason = "fuser cannot detach a mount that is in use"
)]
pub(super) fn mount(
    path: &Path,
    bytes: u64,
    read: impl Fn(Read) + Send + Sync + 'static,
) -> io::Result<(File, BackgroundSession)> {
    File::create(path)?;
    let mut config = fuser::Config::default();
    // A hypervisor changes its user after it has opened the file.
    config.acl = fuser::SessionACL::All;
    let session = fuser::Session::new(
        Ram {
            bytes,
            read: Box::new(read),
        },
        path,
        &config,
    )?
    .spawn()?;
    // Closing a file waits for a flush until the kernel has learned that there is none. At exit, nobody would respond.
    drop(File::open(path)?);
    let file = File::open(path)?;
    match std::process::Command::new("umount")
        .args(["--lazy", "--no-mtab", "--internal-only"])
        .arg(path)
        .status()?
    {
        status if status.success() => Ok((file, session)),
        status => Err(io::Error::other(format!("umount failed with {status}"))),
    }
}

impl Filesystem for Ram {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // A limit below one page disables the kernel's read-ahead.
        config.set_max_readahead(1).ok();
        Ok(())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(
            &ATTRIBUTE_TTL,
            &FileAttr {
                ino,
                size: self.bytes,
                blocks: 0,
                atime: UNIX_EPOCH,
                mtime: UNIX_EPOCH,
                ctime: UNIX_EPOCH,
                crtime: UNIX_EPOCH,
                kind: FileType::RegularFile,
                perm: 0o600,
                nlink: 1,
                uid: 0,
                gid: 0,
                rdev: 0,
                blksize: PAGE_BYTES,
                flags: 0,
            },
        );
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn read(
        &self,
        request: &Request,
        _: INodeNo,
        _: FileHandle,
        at: u64,
        len: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let len = u32::try_from(self.bytes.saturating_sub(at)).map_or(len, |left| left.min(len));
        (self.read)(Read {
            at,
            len,
            thread: request.pid(),
            reply,
        });
    }

    /// QEMU frees the pages that a guest reports only if it can punch a hole first. The guest does not rely on their content.
    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: u64,
        _: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        match ksm_maps_zero_pages() {
            true => reply.error(fuser::Errno::EOPNOTSUPP),
            false => reply.ok(),
        }
    }
}

/// KSM can replace a page that a guest has zeroed by the kernel's zero page. A hole punch unmaps such pages in every process
/// that maps the file, so another guest would get its old content back. QEMU opts out of KSM, but a service manager can override that.
fn ksm_maps_zero_pages() -> bool {
    ["use_zero_pages", "ksm_zero_pages"].iter().any(|it| {
        std::fs::read_to_string(format!("/sys/kernel/mm/ksm/{it}")).is_ok_and(|it| it.trim() != "0")
    })
}
