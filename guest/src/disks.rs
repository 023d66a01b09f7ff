//! Formats, mounts, grows and unmounts the filesystems of the VM's volumes. Every operation can be repeated.

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::Serialize;

use crate::format;
use crate::{about, kernel};

/// The source of the empty, read-only filesystem that stands in for a volume, so that its data cannot go to the root disk.
const PLACEHOLDER: &CStr = c"blixard-unmounted";
/// The volumes that the VM booted with and has not mounted yet.
const PENDING: &str = "/run/blixard/mounts.json";

/// The kernel takes a moment to see a disk that was just attached or grown.
const APPEAR_WAIT_MAX: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Each with its mount options. Zeroing unused inode tables would add 1.6% of the volume's size in writes.
const FILESYSTEMS: [(&CStr, &CStr); 3] =
    [(c"ext4", c"noinit_itable"), (c"xfs", c""), (c"btrfs", c"")];

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Disk {
    /// An older host sends only `name`.
    volume: Option<String>,
    name: String,
    /// `None` if the hypervisor gives its disks no serial number.
    serial: Option<String>,
    index: u8,
    size_bytes: u64,
    path: String,
    /// The host knows that the volume was never written.
    is_new: bool,
}

/// A line of /proc/mounts.
struct Mount {
    source: PathBuf,
    target: String,
    kind: String,
}

pub(crate) fn mount_pending() -> io::Result<()> {
    let _lock = lock();
    let mut errors = Vec::new();
    retain_pending(|disk| {
        let mounted = for_each(std::slice::from_ref(disk), Disk::mount_and_grow);
        mounted
            .map_err(|error| {
                errors.push(error.to_string());
                disk.block_path()
                    .unwrap_or_else(|error| errors.push(format!("{}: {error}", disk.path)));
            })
            .is_err()
    })?;
    match errors.is_empty() {
        true => Ok(()),
        false => Err(io::Error::other(errors.join(". "))),
    }
}

/// The host and the workload's supervisor both retry a failed mount.
fn lock() -> Option<File> {
    File::open("/dev").ok().filter(|it| it.lock().is_ok())
}

fn retain_pending(is_pending: impl FnMut(&Disk) -> bool) -> io::Result<()> {
    let mut disks: Vec<Disk> = match fs::read(PENDING) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        text => serde_json::from_slice(&text?)?,
    };
    disks.retain(is_pending);
    match disks.is_empty() {
        true => fs::remove_file(PENDING),
        false => fs::write(PENDING, serde_json::to_vec(&disks)?),
    }
}

/// `disks` is a JSON list, with parent directories first.
pub(crate) fn mount_all(disks: &str) -> io::Result<()> {
    let _lock = lock();
    for_each(
        &serde_json::from_str::<Vec<Disk>>(disks)?,
        Disk::mount_and_grow,
    )
}

pub(crate) fn grow_all(disks: &str) -> io::Result<()> {
    for_each(&serde_json::from_str::<Vec<Disk>>(disks)?, |_, device| {
        grow(device)
    })
}

/// Fails while anything in the guest uses a disk.
pub(crate) fn unmount_all(disks: &str) -> io::Result<()> {
    let mut disks: Vec<Disk> = serde_json::from_str(disks)?;
    // A disk that failed to grow can still be detached.
    disks.iter_mut().for_each(|it| it.size_bytes = 0);
    let _lock = lock();
    for_each(&disks, |disk, device| {
        disk.unblock_path()?;
        retain_pending(|it| it.path != disk.path)?;
        for mount in mounts_of(device)?.into_iter().rev() {
            match kernel::unmount(&CString::new(&*mount.target)?) {
                // Already unmounted along with another mount.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                unmounted => unmounted.map_err(about(&mount.target))?,
            }
        }
        // Fails if it is swap, part of a RAID or LVM volume, or mounted in a container.
        File::options()
            .read(true)
            .custom_flags(libc::O_EXCL)
            .open(device)?
            .sync_all()
    })
}

/// One failure does not stop the others.
fn for_each(disks: &[Disk], action: impl Fn(&Disk, &Path) -> io::Result<()>) -> io::Result<()> {
    let outcomes = Vec::from_iter(disks.iter().map(|disk| {
        disk.find()
            .and_then(|device| action(disk, &device))
            .map_err(about(&format!("volume `{}`", disk.name())))
    }));
    outcomes.into_iter().collect()
}

impl Disk {
    fn find(&self) -> io::Result<PathBuf> {
        let (deadline, mut has_rescanned) = (Instant::now() + APPEAR_WAIT_MAX, false);
        let is_wanted = |name: &String| match &self.serial {
            Some(serial) => fs::read_to_string(format!("/sys/block/{name}/serial"))
                .is_ok_and(|it| it.trim() == serial),
            None => name.as_bytes() == [b'v', b'd', b'a'.saturating_add(self.index)],
        };
        while Instant::now() < deadline {
            let name = fs::read_dir("/sys/block")?
                .flatten()
                .flat_map(|it| it.file_name().into_string())
                .find(is_wanted);
            let device = name.map(|it| Path::new("/dev").join(it));
            if let Some(device) = device.filter(|it| size(it).is_ok_and(|it| it >= self.size_bytes))
            {
                return Ok(device);
            }
            // The guest may have missed the hot-plug event.
            if Instant::now() + APPEAR_WAIT_MAX / 2 > deadline
                && !std::mem::replace(&mut has_rescanned, true)
            {
                fs::write("/sys/bus/pci/rescan", "1").ok();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Err(io::Error::other(
            "the guest does not see the disk at its full size",
        ))
    }

    fn name(&self) -> &str {
        self.volume.as_ref().unwrap_or(&self.name)
    }

    fn is_mounted_from(&self, source: &Path) -> io::Result<bool> {
        let path = fs::canonicalize(&self.path).ok();
        Ok(mounts_of(source)?
            .iter()
            .any(|it| path.as_deref() == Some(it.target.as_ref())))
    }

    fn is_blocked(&self) -> io::Result<bool> {
        self.is_mounted_from(Path::new(&*PLACEHOLDER.to_string_lossy()))
    }

    fn block_path(&self) -> io::Result<()> {
        if self.is_blocked()? {
            return Ok(());
        }
        fs::create_dir_all(&self.path)?;
        kernel::mount(
            PLACEHOLDER,
            &CString::new(&*self.path)?,
            c"tmpfs",
            libc::MS_RDONLY,
            c"",
        )
    }

    fn unblock_path(&self) -> io::Result<()> {
        match self.is_blocked()? {
            true => kernel::unmount(&CString::new(&*self.path)?),
            false => Ok(()),
        }
    }

    fn mount_and_grow(&self, device: &Path) -> io::Result<()> {
        if !self.is_mounted_from(device)? {
            self.mount(device)?;
        }
        // A filesystem that cannot grow is still usable.
        grow(device)
            .unwrap_or_else(|error| eprintln!("blixard-guest: cannot grow {}: {error}", self.path));
        Ok(())
    }

    /// Mounts the disk, formatting it if blank. A placeholder stays until the disk is known to work.
    fn mount(&self, device: &Path) -> io::Result<()> {
        fs::create_dir_all(&self.path).map_err(about(&self.path))?;
        let (path, is_blocked) = (Path::new(&self.path), self.is_blocked()?);
        let content = format::inspect(&File::open(device)?, self.is_new)?;
        if content != format::Content::Data {
            if is_blocked {
                return Err(io::Error::other(
                    "it could not be formatted; see the console log, then restart the VM",
                ));
            }
            let seed = fs::metadata(path)?;
            if content == format::Content::Blank {
                eprintln!(
                    "blixard: formatting volume `{}` for {}",
                    self.name(),
                    self.path
                );
                format::begin(device, path)?;
            }
            let target = mount_at(device, path)?;
            // PostgreSQL and MySQL refuse to initialize a directory that is not empty.
            fs::remove_dir(path.join("lost+found")).ok();
            std::os::unix::fs::chown(path, Some(seed.uid()), Some(seed.gid()))?;
            fs::set_permissions(path, seed.permissions())?;
            kernel::unmount(&target)?;
            format::finish(device)?;
        } else if is_blocked {
            kernel::unmount(&mount_at(device, path)?)?;
            self.unblock_path()?;
        }
        mount_at(device, path).map(drop)
    }
}

fn mount_at(device: &Path, path: &Path) -> io::Result<CString> {
    let (source, target) = (
        CString::new(device.as_os_str().as_encoded_bytes())?,
        CString::new(path.as_os_str().as_encoded_bytes())?,
    );
    let mut attempts = FILESYSTEMS
        .iter()
        .map(|(kind, options)| kernel::mount(&source, &target, kind, libc::MS_SILENT, options));
    let is_other_kind =
        |error: &io::Error| matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENODEV));
    let unknown = "it has data, but no filesystem that this guest can mount, so it is left unchanged; attach it without a path";
    attempts
        .find(|it| !it.as_ref().is_err_and(is_other_kind))
        .unwrap_or_else(|| Err(io::Error::other(unknown)))?;
    Ok(target)
}

/// Grows the filesystems that are mounted from the disk. Partitions need `growpart`, which cloud images have.
fn grow(device: &Path) -> io::Result<()> {
    for mount in mounts_of(device)?
        .into_iter()
        .filter(|it| ["ext4", "xfs", "btrfs"].contains(&&*it.kind))
    {
        if let Some(number) = partition_number(&mount.source, device).filter(|it| !it.is_empty()) {
            // It also fails if there is nothing to do.
            run(Command::new("growpart").arg(device).arg(number)).ok();
        }
        let directory = File::open(&mount.target)?;
        match &*mount.kind {
            "xfs" => run(Command::new("xfs_growfs").arg(&mount.target))?,
            "btrfs" => {
                run(Command::new("btrfs").args(["filesystem", "resize", "max", &mount.target]))?;
            }
            _ => kernel::grow_ext4(
                &directory,
                size(&mount.source)? / rustix::fs::fstatvfs(&directory)?.f_bsize,
            )?,
        }
    }
    Ok(())
}

/// Empty for the disk itself.
fn partition_number<'a>(source: &'a Path, disk: &Path) -> Option<&'a str> {
    source
        .to_str()?
        .strip_prefix(disk.to_str()?)
        .filter(|it| it.bytes().all(|it| it.is_ascii_digit()))
}

/// The mounts of a disk and its partitions, oldest first.
fn mounts_of(disk: &Path) -> io::Result<Vec<Mount>> {
    let parse = |line: &str| {
        let mut fields = line
            .split(' ')
            .map(|it| it.replace("\\040", " ").replace("\\134", "\\"));
        Some(Mount {
            source: fields.next()?.into(),
            target: fields.next()?,
            kind: fields.next()?,
        })
    };
    let table = String::from_utf8_lossy(&fs::read("/proc/mounts")?).into_owned();
    Ok(table
        .lines()
        .filter_map(parse)
        .filter(|it| partition_number(&it.source, disk).is_some())
        .collect())
}

fn size(device: &Path) -> io::Result<u64> {
    File::open(device)?.seek(SeekFrom::End(0))
}

pub(crate) fn run(command: &mut Command) -> io::Result<()> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(about(&command.get_program().to_string_lossy()))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
    }
}
