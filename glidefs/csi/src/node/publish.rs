//! Binds a staged volume to a workload's path.

use std::fs::File;
use std::path::Path;

use glidefs_doors::kernel::Monitor;
use tonic::Status;

use super::{mounts, stage};
use crate::Result;
use crate::proto::Empty;
use crate::request::{Access, Form, Use};

/// The options that belong to one mount instead of its filesystem. A read-only bind does not inherit them.
const MOUNT_OPTIONS: [&str; 12] = [
    "nosuid",
    "suid",
    "nodev",
    "dev",
    "noexec",
    "exec",
    "noatime",
    "nodiratime",
    "relatime",
    "strictatime",
    "atime",
    "nosymfollow",
];

fn flags(form: &Form) -> impl Iterator<Item = &str> {
    let flags = match form {
        Form::Mount { flags, .. } => flags.as_slice(),
        Form::Block => &[],
    };
    flags.iter().flat_map(|it| it.split(','))
}

fn bind_options(form: &Form, is_read_only: bool) -> String {
    let mut options = vec!["bind"];
    options.extend(flags(form).filter(|it| MOUNT_OPTIONS.contains(it)));
    options.extend(is_read_only.then_some("ro"));
    options.join(",")
}

pub(super) fn publish(
    device: Option<Monitor>,
    staging: &Path,
    target: &Path,
    wanted: &Use,
    is_read_only: bool,
) -> Result<Empty> {
    // Without this check, a workload would get the empty directory that remains after a reboot.
    let source = mounts::at(&stage::mount_point(staging, &wanted.form))?;
    let Some((_, source)) = device
        .zip(source)
        .filter(|(device, source)| device.path() == source.device)
    else {
        return Err(Status::failed_precondition(format!(
            "the volume is not staged at {}; call NodeStageVolume first",
            staging.display()
        )));
    };

    // A read-only bind mount does not stop writes through a device node.
    if is_read_only && wanted.form == Form::Block && wanted.access != Access::Read {
        return Err(Status::invalid_argument(
            "a writable block volume cannot be published read-only; use the access mode ReadOnlyMany (in Nomad, multi-node-reader-only)",
        ));
    }
    let is_read_only =
        is_read_only || source.is_read_only || flags(&wanted.form).any(|it| it == "ro");
    let options = bind_options(&wanted.form, is_read_only);
    match mounts::at(target)? {
        Some(mount) if mount.device == source.device && mount.is_read_only == is_read_only => {}
        // Older versions of `mount` need two steps for a read-only bind, and the first call was interrupted between them.
        Some(mount) if mount.device == source.device && is_read_only => {
            mounts::mount(
                &source.target,
                target,
                &["-o", &format!("remount,{options}")],
            )?;
        }
        Some(_) => {
            return Err(Status::already_exists(format!(
                "{} has another mount; unpublish it first",
                target.display()
            )));
        }
        None if wanted.access == Access::WriteAlone && mounts::of(&source.device)?.len() > 1 => {
            return Err(Status::failed_precondition(
                "another workload on this node uses the volume, which has the access mode ReadWriteOncePod",
            ));
        }
        None => {
            match wanted.form {
                Form::Block => drop(File::options().create(true).append(true).open(target)?),
                Form::Mount { .. } => std::fs::create_dir_all(target)?,
            }
            mounts::mount(&source.target, target, &["-o", &options])?;
        }
    }
    Ok(Empty {})
}
