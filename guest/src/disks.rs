//! Formats, mounts, grows and unmounts the filesystems of the VM's volumes. Every operation can be repeated.

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::{about, kernel};

/// The volumes that the VM booted with. It is deleted once they are mounted.
const PENDING: &str = "/run/blixard/mounts.json";
/// Holds `mkfs.ext4` in the `base` image and in OCI images.
const TOOLS: &str = "/.blixard/tools";
/// The kernel takes a moment to see a disk that was just attached or grown.
const APPEAR_WAIT_MAX: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SCAN_BYTES: u64 = 1 << 20;
/// Each with its mount options. Zeroing unused inode tables would add 1.6% of the volume's size in writes.
const FILESYSTEMS: [(&CStr, &CStr); 3] =
    [(c"ext4", c"noinit_itable"), (c"xfs", c""), (c"btrfs", c"")];

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Disk {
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
    match fs::read_to_string(PENDING) {
        Ok(disks) => mount_all(&disks).and_then(|()| fs::remove_file(PENDING)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// `disks` is a JSON list, with parent directories first.
pub(crate) fn mount_all(disks: &str) -> io::Result<()> {
    for_each(
        &serde_json::from_str::<Vec<Disk>>(disks)?,
        |disk, device| {
            if mounts_of(device)?
                .iter()
                .all(|it| fs::canonicalize(&disk.path).ok().as_deref() != Some(it.target.as_ref()))
            {
                disk.mount(device)?;
            }
            // A filesystem that cannot grow is still usable.
            grow(device).unwrap_or_else(|error| {
                eprintln!("blixard-guest: cannot grow {}: {error}", disk.path);
            });
            Ok(())
        },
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
    for_each(&disks, |_, device| {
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

fn for_each(disks: &[Disk], action: impl Fn(&Disk, &Path) -> io::Result<()>) -> io::Result<()> {
    disks.iter().try_for_each(|disk| {
        disk.find()
            .and_then(|device| action(disk, &device))
            .map_err(about(&format!("volume `{}`", disk.name)))
    })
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

    /// Mounts the disk, formatting it if blank. A marker file on the root disk distinguishes an interrupted format from
    /// user data.
    fn mount(&self, device: &Path) -> io::Result<()> {
        fs::create_dir_all(&self.path).map_err(about(&self.path))?;
        let (seed, marker) = (
            fs::metadata(&self.path)?,
            PathBuf::from(format!("/.blixard-formatting-{}", self.name)),
        );
        let is_blank = is_blank(&File::open(device)?, self.is_new)?;
        if is_blank || marker.exists() && !has_ext4_signature(device) {
            File::create(&marker)?.sync_all()?;
            File::open("/")?.sync_all()?;
            eprintln!(
                "blixard: formatting volume `{}` for {}",
                self.name, self.path
            );
            let mkfs = Some(Path::new(TOOLS).join("mkfs.ext4")).filter(|it| it.exists());
            let options =
                "-q -F -b 4096 -I 256 -i 16384 -m 0 -E lazy_itable_init=1,lazy_journal_init=1 -d"
                    .split(' ');
            run(Command::new(mkfs.unwrap_or("mkfs.ext4".into()))
                .args(options)
                .arg(&self.path)
                .arg(device))?;
        }
        let (source, target) = (
            CString::new(device.as_os_str().as_encoded_bytes())?,
            CString::new(&*self.path)?,
        );
        let mut attempts = FILESYSTEMS
            .iter()
            .map(|(kind, options)| kernel::mount(&source, &target, kind, libc::MS_SILENT, options));
        let is_other_kind =
            |error: &io::Error| matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENODEV));
        attempts.find(|it| !it.as_ref().is_err_and(is_other_kind)).unwrap_or_else(|| {
            Err(io::Error::other("it has data, but no filesystem that this guest can mount, so it is left unchanged; attach it without a path"))
        })?;
        if marker.exists() {
            // PostgreSQL and MySQL refuse to initialize a directory that is not empty.
            fs::remove_dir(Path::new(&self.path).join("lost+found")).ok();
            std::os::unix::fs::chown(&self.path, Some(seed.uid()), Some(seed.gid()))?;
            fs::set_permissions(&self.path, seed.permissions())?;
            File::open(&self.path)?.sync_all()?;
            fs::remove_file(marker)?;
            File::open("/")?.sync_all()?;
        }
        Ok(())
    }
}

/// Whether the disk has only zeros. For a new volume, both ends are enough.
fn is_blank(mut disk: &File, is_new: bool) -> io::Result<bool> {
    let (bytes, zeros) = (disk.seek(SeekFrom::End(0))?, vec![0; 1 << 20]);
    let mut buffer = zeros.clone();
    for at in (0..bytes)
        .step_by(zeros.len())
        .filter(|at| !is_new || *at == 0 || at + 2 * SCAN_BYTES > bytes)
    {
        let len = usize::try_from((bytes - at).min(SCAN_BYTES)).map_err(io::Error::other)?;
        disk.read_exact_at(&mut buffer[..len], at)?;
        if buffer != zeros {
            return Ok(false);
        }
    }
    Ok(true)
}

/// `mkfs.ext4` writes the superblock last.
fn has_ext4_signature(device: &Path) -> bool {
    let mut magic = [0; 2];
    File::open(device)
        .and_then(|it| it.read_exact_at(&mut magic, 1080))
        .is_err()
        || magic == [0x53, 0xef]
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

fn run(command: &mut Command) -> io::Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_byte_anywhere_keeps_a_disk_from_being_formatted() {
        let bytes = 5 * SCAN_BYTES + 512;
        for (at, is_new) in [(0, true), (bytes - 1, true), (2 * SCAN_BYTES, false)] {
            let disk = tempfile::tempfile().unwrap();
            disk.set_len(bytes).unwrap();
            assert!(is_blank(&disk, is_new).unwrap());
            disk.write_all_at(&[1], at).unwrap();
            assert!(!is_blank(&disk, is_new).unwrap(), "{at}");
        }
    }
}
