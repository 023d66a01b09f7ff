//! Reads and changes the mount table. Nothing here calls `stat` on a mount point, which fails if its filesystem is dead.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use tonic::Status;

use crate::Result;

/// Mounts on top of each other that [`unmount`] removes.
const STACKED_MAX: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Mount {
    pub(super) target: PathBuf,
    /// The device that has the filesystem, or whose node is bound.
    pub(super) device: PathBuf,
    /// `None` for a bound device node.
    pub(super) filesystem: Option<String>,
    pub(super) is_read_only: bool,
}

/// The topmost mount at a path.
pub(super) fn at(path: &Path) -> Result<Option<Mount>> {
    let resolved = path
        .parent()
        .and_then(|it| it.canonicalize().ok())
        .zip(path.file_name())
        .map(|(parent, name)| parent.join(name));
    Ok(all()?
        .into_iter()
        .rfind(|it| it.target == resolved.as_deref().unwrap_or(path)))
}

/// The mounts of a device, each path once. Propagation can list a path twice.
pub(super) fn of(device: &Path) -> Result<Vec<Mount>> {
    let mut mounts = all()?;
    mounts.retain(|it| it.device == device);
    mounts.sort_by(|a, b| a.target.cmp(&b.target));
    mounts.dedup_by(|a, b| a.target == b.target);
    Ok(mounts)
}

pub(super) fn mount(source: &Path, target: &Path, options: &[&str]) -> Result<()> {
    run(Command::new("mount").args(options).arg(source).arg(target))
}

pub(super) fn unmount(path: &Path) -> Result<()> {
    for _ in 0..STACKED_MAX {
        let Some(mount) = at(path)? else {
            return Ok(());
        };
        run(Command::new("umount")
            .arg("--no-canonicalize")
            .arg(mount.target))?;
    }
    Err(Status::internal(format!(
        "{} has more than {STACKED_MAX} mounts; unmount them by hand",
        path.display()
    )))
}

/// Also thaws the filesystem and removes the mount's copies in other namespaces, either of which would keep its device busy.
pub(super) fn unmount_everywhere(directory: &Path) -> Result<()> {
    // It fails if the filesystem is not frozen.
    run(Command::new("fsfreeze").arg("--unfreeze").arg(directory)).ok();
    unmount(directory)?;
    // Deleting a mount point detaches its mounts in every namespace. The directory is the caller's, so it is created again.
    let permissions = directory.metadata()?.permissions();
    if std::fs::remove_dir(directory).is_ok() {
        std::fs::create_dir(directory)?;
        std::fs::set_permissions(directory, permissions)?;
    }
    Ok(())
}

/// Unmounts a path and deletes the empty file or directory beneath.
pub(super) fn remove(path: &Path) -> Result<()> {
    unmount(path)?;
    let removed = match path.symlink_metadata() {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(())
        }
        Ok(it) if it.is_file() && it.len() == 0 => std::fs::remove_file(path),
        _ => std::fs::remove_dir(path),
    };
    removed.map_err(|error| Status::internal(format!("cannot remove {}: {error}", path.display())))
}

pub(super) fn run(command: &mut Command) -> Result<()> {
    let output = output(command)?;
    output
        .status
        .success()
        .then_some(())
        .ok_or_else(|| failure(command.get_program(), &output))
}

pub(super) fn output(command: &mut Command) -> Result<Output> {
    let output = command.stdin(Stdio::null()).output();
    output.map_err(|error| {
        Status::internal(format!(
            "cannot run {}: {error}; install util-linux, e2fsprogs, xfsprogs and dmsetup",
            command.get_program().display()
        ))
    })
}

/// Leaves out the arguments, because mount options may be secret.
pub(super) fn failure(program: &OsStr, output: &Output) -> Status {
    let text = [&output.stdout, &output.stderr].map(|it| {
        String::from_utf8_lossy(it)
            .trim()
            .chars()
            .take(1000)
            .collect::<String>()
    });
    Status::internal(format!(
        "{} failed ({}): {}",
        program.display(),
        output.status,
        text.join(" ").trim()
    ))
}

fn all() -> Result<Vec<Mount>> {
    Ok(std::fs::read("/proc/self/mountinfo")?
        .split(|it| *it == b'\n')
        .filter_map(parse)
        .collect())
}

/// See `proc_pid_mountinfo(5)`.
fn parse(line: &[u8]) -> Option<Mount> {
    let fields: Vec<&[u8]> = line.split(|it| *it == b' ').collect();
    let rest = fields.get(6..)?.splitn(2, |it| *it == b"-").nth(1)?;
    let (root, kind, source) = (
        unescape(fields[3]),
        String::from_utf8_lossy(rest.first()?),
        unescape(rest.get(1)?),
    );
    let is_node = kind == "devtmpfs";
    Some(Mount {
        target: unescape(fields[4]),
        device: if is_node {
            Path::new("/dev").join(root.strip_prefix("/").ok()?)
        } else {
            source
        },
        filesystem: (!is_node).then(|| kind.into_owned()),
        is_read_only: fields[5].starts_with(b"ro"),
    })
}

/// Decodes octal escapes such as `\040`.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|it| *it == b'\\');
    let mut bytes = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at(part.len().min(3));
        bytes.extend(u8::from_str_radix(&String::from_utf8_lossy(digits), 8).ok());
        bytes.extend(rest);
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filesystems_and_device_nodes_are_traced_to_their_device() {
        let filesystem = parse(
            br"90 25 43:32 / /pods/a\040b ro,relatime shared:7 master:1 - xfs /dev/nbd1 rw,nouuid",
        )
        .unwrap();
        assert_eq!(
            filesystem,
            Mount {
                target: "/pods/a b".into(),
                device: "/dev/nbd1".into(),
                filesystem: Some("xfs".to_owned()),
                is_read_only: true
            }
        );
        let node = parse(b"91 25 0:5 /nbd12 /pods/raw rw,nosuid - devtmpfs udev rw").unwrap();
        assert_eq!(
            node,
            Mount {
                target: "/pods/raw".into(),
                device: "/dev/nbd12".into(),
                filesystem: None,
                is_read_only: false
            }
        );
        assert_eq!(parse(b""), None);
        assert_eq!(parse(b"1 2 3 4 5 6 -"), None);
    }
}
