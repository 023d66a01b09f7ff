//! Removes the device-mapper devices that the host's LVM or multipathd has stacked on a volume. They would keep it busy for ever.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::mounts;
use crate::Result;

/// Fails if one of them is in use.
pub(super) fn remove(device: &Path) -> Result<()> {
    let name = device.file_name().unwrap_or_default();
    let disk = Path::new("/sys/block").join(name);
    let partitions = entries(&disk).filter(|it| it.join("partition").exists());
    partitions
        .chain([disk.clone()])
        .try_for_each(|it| remove_above(&it))
}

fn remove_above(device: &Path) -> Result<()> {
    for holder in entries(&device.join("holders")) {
        remove_above(&holder)?;
        // Another kind of holder, such as a RAID array, has no such file.
        if let Ok(name) = std::fs::read_to_string(holder.join("dm/name")) {
            let name = name.trim_end_matches('\n');
            tracing::warn!(name, "removing a device-mapper device of the volume");
            mounts::run(Command::new("dmsetup").args([
                "remove",
                "--retry",
                "--noudevsync",
                "--",
                name,
            ]))?;
        }
    }
    Ok(())
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    directory
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path())
}
