//! Builds the `base` image from a kernel, BusyBox and the guest agent on this host. OCI images use its kernel and initrd.

#![expect(clippy::disallowed_methods, reason = "other programs do the work")]

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use blixard_api::image::BUILT_IN;
use blixard_api::image::{Image, ImageRef};
use hyper::Method;

use super::import;
use crate::{Cluster, ManifestError};

pub(crate) const PREFIX: &str = "builtin:";

const SCRIPTS: [(&str, &str); 7] = [
    ("sandbox.sh", include_str!("base/sandbox.sh")),
    ("bootstrap.cjs", include_str!("base/bootstrap.cjs")),
    ("runtime.sh", include_str!("base/runtime.sh")),
    ("bootstrap.py", include_str!("base/bootstrap.py")),
    ("build.sh", include_str!("base/build.sh")),
    ("init.sh", include_str!("base/init.sh")),
    ("initrd-init.sh", include_str!("base/initrd-init.sh")),
];

/// Whether `image` is built in, and the cluster does not have it yet.
pub async fn is_needed(cluster: &impl Cluster, image: &ImageRef) -> Result<bool, ManifestError> {
    if !BUILT_IN.contains(&&*image.to_string()) {
        return Ok(false);
    }
    match cluster
        .call::<Image>(Method::GET, &format!("/v1/images/{image}"), None)
        .await
    {
        Err(error) if error.is_absent() => Ok(true),
        found => Ok(found.map(|_| false)?),
    }
}

pub async fn import_if_needed(
    cluster: &impl Cluster,
    image: &ImageRef,
) -> Result<(), ManifestError> {
    if is_needed(cluster, image).await? {
        Box::pin(import::run(cluster, arguments(image), None)).await?;
    }
    Ok(())
}

pub(crate) fn arguments(image: &ImageRef) -> import::Arguments {
    import::Arguments::new(
        image.name.clone(),
        format!(
            "{PREFIX}{}",
            image.name.as_str().trim_start_matches("runtime-")
        ),
    )
}

const WORK_PREFIX: &str = "blixard-unpacked.";

/// Removes the work directories that this user's killed or timed-out commands left over a day ago.
fn remove_abandoned(parent: &Path) {
    use std::os::unix::fs::MetadataExt as _;
    let is_abandoned = |it: std::fs::Metadata| {
        let age = it.modified().ok().and_then(|at| at.elapsed().ok());
        it.is_dir()
            && it.uid() == rustix::process::geteuid().as_raw()
            && age.is_some_and(|it| it.as_secs() > 24 * 3600)
    };
    for entry in parent.read_dir().into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(WORK_PREFIX)
            && entry.metadata().is_ok_and(is_abandoned)
        {
            std::fs::remove_dir_all(entry.path()).ok();
        }
    }
}

/// Private, because an unpacked image has setuid files. Not in /tmp by default, which is often in memory.
pub fn work_directory() -> io::Result<tempfile::TempDir> {
    let parent = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
    remove_abandoned(Path::new(&parent));
    tempfile::Builder::new()
        .prefix(WORK_PREFIX)
        .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
        .tempdir_in(parent)
}

/// Writes `kernel`, `initrd` and `disk` into the directory.
pub(crate) fn build(directory: &Path, flavor: &str) -> io::Result<()> {
    let agent = blixard_api::guest::executable().ok_or_else(|| {
        io::Error::other("`blixard-guest` is missing; install it beside `blixard`")
    })?;
    let (kernel, modules) = find_kernel().ok_or_else(|| io::Error::other("found no readable kernel with modules; install one (Debian: linux-image-cloud-amd64), or set BLIXARD_GUEST_KERNEL to a directory with `vmlinuz` and `modules/`"))?;
    for (name, text) in SCRIPTS {
        std::fs::write(directory.join(name), text)?;
    }
    run(Command::new("bash")
        .args([
            &directory.join("build.sh"),
            &kernel,
            &modules,
            &agent,
            directory,
        ])
        .arg(flavor))
}

/// Prefers a kernel that was provided for guests to the host's own.
fn find_kernel() -> Option<(PathBuf, PathBuf)> {
    let split = |directory: PathBuf| (directory.join("vmlinuz"), directory.join("modules"));
    let is_usable = |(kernel, modules): &(PathBuf, PathBuf)| {
        std::fs::File::open(kernel).is_ok() && modules.is_dir()
    };
    if let Some(directory) = std::env::var_os("BLIXARD_GUEST_KERNEL") {
        return Some(split(directory.into())).filter(is_usable);
    }
    let program = std::env::current_exe().ok()?;
    let provided = ["../guest-kernel", "../share/blixard/guest-kernel"]
        .map(|it| split(program.with_file_name(it)));
    let installed = std::fs::read_dir("/lib/modules")
        .into_iter()
        .flatten()
        .flatten()
        .flat_map(|it| {
            [
                PathBuf::from(format!("/boot/vmlinuz-{}", it.file_name().display())),
                it.path().join("vmlinuz"),
            ]
            .map(|kernel| (kernel, it.path()))
        });
    provided.into_iter().find(is_usable).or_else(|| {
        installed
            .filter(is_usable)
            .max_by_key(|(kernel, _)| kernel.metadata().and_then(|it| it.modified()).ok())
    })
}

/// Runs a tool, and turns its last message into the error.
pub(crate) fn run(command: &mut Command) -> io::Result<()> {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin");
    let program = command.get_program().display().to_string();
    let output = command
        .env("PATH", path)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| {
            io::Error::other(format!("cannot run `{program}`: {error}; install it"))
        })?;
    let errors = String::from_utf8_lossy(&output.stderr);
    let last = errors.trim().lines().next_back().map_or_else(
        || format!("`{program}` failed with {}", output.status),
        |it| it.replace(char::is_control, ""),
    );
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(
            last.split_once(" msg=")
                .map_or(&*last, |it| it.1.trim_matches('"')),
        ))
    }
}
