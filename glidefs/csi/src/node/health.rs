//! Reports a volume's usage and condition.

use std::path::Path;

use glidefs_client::Export;
use glidefs_client::types::ExportDocument;
use glidefs_doors::kernel::{self, Monitor};

use super::{Node, mounts, not_staged};
use crate::Result;
use crate::calls::blocking;
use crate::proto::{Condition, Unit, Usage, VolumeStats};
use crate::request::signed;

/// Writes that have waited this long for the store count as a problem.
const DIRTY_AGE_MS_MAX: u64 = 5 * 60 * 1000;

const REMEDY: &str = "stop the workloads that use it here, so that it is staged again";

/// The error describes the volume's problem.
pub(crate) type Health = std::result::Result<(), String>;

impl From<Health> for Condition {
    fn from(health: Health) -> Self {
        Self {
            abnormal: health.is_err(),
            message: health.err().unwrap_or_else(|| "healthy".to_owned()),
        }
    }
}

pub(crate) fn condition_of(export: &ExportDocument) -> Health {
    let name = &export.name;
    match export.role.as_str() {
        role @ ("fenced" | "damaged" | "vanished" | "deleted" | "unreadable") => Err(format!(
            "the volume is {role}; see `glidefs export get {name}` on its node"
        )),
        _ if export.dirty_age_ms > DIRTY_AGE_MS_MAX => Err(format!(
            "{} bytes have waited {} s for the object store",
            export.dirty_bytes,
            export.dirty_age_ms / 1000
        )),
        _ => Ok(()),
    }
}

pub(super) async fn stats(node: &Node, volume: &str, path: &Path) -> Result<VolumeStats> {
    let mount = mounts::at(path)?.ok_or_else(|| not_staged(volume))?;
    let Some((export, device)) = node
        .attached(volume)
        .find(|(_, it)| it.path() == mount.device)
    else {
        return Err(not_staged(volume));
    };
    let served = served(node, &export, &device)
        .await
        .and_then(|it| condition_of(&it));
    let (usage, mounted) = match mount.filesystem {
        None => (
            vec![Usage {
                total: signed(device.size_bytes()),
                unit: Unit::Bytes.into(),
                ..Usage::default()
            }],
            Ok(()),
        ),
        Some(_) => blocking(move || Ok((usage(&mount.target)?, check_filesystem(&mount)))).await?,
    };
    Ok(VolumeStats {
        usage,
        condition: Some(served.and(mounted).into()),
    })
}

/// The export's device, if it has one. Fails if that cannot serve a new workload.
pub(super) async fn usable(node: &Node, export: &str) -> Result<Option<Monitor>> {
    let Some(device) = node.devices.get(export) else {
        return Ok(None);
    };
    served(node, export, &device)
        .await
        .map(|_| Some(device))
        .map_err(tonic::Status::failed_precondition)
}

async fn served(
    node: &Node,
    name: &str,
    device: &Monitor,
) -> std::result::Result<ExportDocument, String> {
    match device.condition() {
        kernel::Condition::Lost(why) => {
            return Err(format!("I/O fails, because {why}; {REMEDY}"));
        }
        kernel::Condition::Reconnecting => {
            return Err("I/O is waiting for this node's GlideFS server".to_owned());
        }
        _ => {}
    }
    let export = node
        .api
        .send(Export::named(name).get())
        .await
        .map_err(|error| error.message().to_owned())?;
    match export.role.as_str() {
        "read-write" => Ok(export),
        role => Err(format!(
            "I/O fails, because the volume is {role} on this node; {REMEDY}"
        )),
    }
}

fn usage(path: &Path) -> Result<Vec<Usage>> {
    let it = rustix::fs::statvfs(path).map_err(std::io::Error::from)?;
    let usage = |unit: Unit, scale: u64, [total, free, available]: [u64; 3]| Usage {
        available: signed(available.saturating_mul(scale)),
        total: signed(total.saturating_mul(scale)),
        used: signed(total.saturating_sub(free).saturating_mul(scale)),
        unit: unit.into(),
    };
    Ok(vec![
        usage(
            Unit::Bytes,
            it.f_frsize,
            [it.f_blocks, it.f_bfree, it.f_bavail],
        ),
        usage(Unit::Inodes, 1, [it.f_files, it.f_ffree, it.f_ffree]),
    ])
}

/// XFS fails `stat` after it has shut down, and ext4 counts its errors.
fn check_filesystem(mount: &mounts::Mount) -> Health {
    let errors = Path::new("/sys/fs/ext4")
        .join(mount.device.file_name().unwrap_or_default())
        .join("errors_count");
    match mount.target.metadata().is_err() || std::fs::read_to_string(errors).is_ok_and(|it| it.trim() != "0") {
        true => Err("the filesystem has errors; see the node's kernel log, and restart the workload to check it".to_owned()),
        false => Ok(()),
    }
}
