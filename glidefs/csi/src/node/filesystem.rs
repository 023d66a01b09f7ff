//! Recognizes, checks, mounts and grows ext4 and XFS.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use glidefs_doors::kernel::Monitor;
use tonic::Status;

use super::mounts;
use crate::Result;
use crate::request::Filesystem;

const GROW_WAIT_MAX: Duration = Duration::from_secs(20);

/// The type of the device's contents, or `None` if `blkid` finds no signature. That does not prove that the device is
/// empty, because `blkid` gives the same result after a read error.
pub(super) fn probe(device: &Path) -> Result<Option<String>> {
    let output = mounts::output(
        Command::new("blkid")
            .args(["--probe", "--output", "export"])
            .arg(device),
    )?;
    let text = String::from_utf8_lossy(&output.stdout);
    let value = |key| text.lines().find_map(|it| it.strip_prefix(key));
    match output.status.code() {
        Some(0) => Ok(Some(
            value("TYPE=")
                .or(value("PTTYPE="))
                .unwrap_or("unknown")
                .to_owned(),
        )),
        Some(2) => Ok(None),
        _ => Err(mounts::failure("blkid".as_ref(), &output)),
    }
}

pub(super) fn mount(
    device: &Path,
    filesystem: Filesystem,
    target: &Path,
    flags: &[String],
) -> Result<()> {
    // XFS replays its log when it is mounted, and `xfs_repair` must not run before that.
    if filesystem == Filesystem::Ext4 && mounts::of(device)?.is_empty() {
        check_ext4(device)?;
    }
    // A clone has the UUID of its source.
    let own = if filesystem == Filesystem::Xfs {
        "nouuid"
    } else {
        "defaults"
    };
    std::fs::create_dir_all(target)?;
    mounts::mount(
        device,
        target,
        &[
            "-t",
            filesystem.name(),
            "-o",
            &[&[own.to_owned()], flags].concat().join(","),
        ],
    )
}

/// Replays the journal. It scans the filesystem only if that has recorded errors, and makes only safe repairs.
fn check_ext4(device: &Path) -> Result<()> {
    let output = mounts::output(Command::new("e2fsck").arg("-p").arg(device))?;
    match output.status.code() {
        Some(0..=3) => Ok(()),
        _ => Err(Status::failed_precondition(format!(
            "{}; take a snapshot, then use the volume as a block device and repair it with `e2fsck -f`",
            mounts::failure("e2fsck".as_ref(), &output).message()
        ))),
    }
}

/// Grows the device to the size of its export, and its filesystem if that is mounted for writing.
pub(super) fn grow(device: &Monitor) -> Result<()> {
    device.grow().map_err(|error| {
        Status::unavailable(format!("cannot grow {}: {error}", device.path().display()))
    })?;
    let Some(mount) = mounts::of(&device.path())?
        .into_iter()
        .find(|it| !it.is_read_only)
    else {
        return Ok(());
    };
    let (program, arguments) = match mount.filesystem.as_deref().and_then(Filesystem::named) {
        Some(Filesystem::Ext4) => ("resize2fs", vec![mount.device]),
        Some(Filesystem::Xfs) => ("xfs_growfs", vec!["-d".into(), mount.target]),
        None => return Ok(()),
    };
    let (device, (sender, outcome)) = (device.path(), mpsc::channel());
    // The program waits for as long as the filesystem is frozen, and must not keep the calls out that thaw it.
    if growing().insert(device.clone()) {
        std::thread::Builder::new().spawn(move || {
            let outcome = mounts::run(Command::new(program).args(arguments));
            growing().remove(&device);
            sender.send(outcome).ok();
        })?;
    } else {
        drop(sender);
    }
    outcome.recv_timeout(GROW_WAIT_MAX).unwrap_or_else(|_| {
        Err(Status::unavailable(
            "the filesystem is still growing; if it is frozen, thaw it with `fsfreeze --unfreeze`",
        ))
    })
}

/// The devices whose filesystem a program is growing.
fn growing() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    static GROWING: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    GROWING.lock().unwrap_or_else(PoisonError::into_inner)
}
