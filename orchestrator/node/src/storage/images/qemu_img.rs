//! Runs `qemu-img` for the files of function snapshots.

use std::io;

pub(crate) use glidefs_doors::image::Location;
use glidefs_doors::image::not_installed;
use orchestrator_runtime::program::harmless_environment;

pub(crate) fn command() -> tokio::process::Command {
    let mut command = tokio::process::Command::new("qemu-img");
    command.env_clear().envs(harmless_environment());
    command
}

/// Copies raw data between a file and an export, skipping zeros. `target` must be new, and is flushed.
pub(crate) async fn copy(source: Location<'_>, target: Location<'_>) -> io::Result<()> {
    let mut command = command();
    command.args([
        "convert",
        "-t",
        "writeback",
        "--image-opts",
        &source.options(),
    ]);
    match target {
        Location::File(path) => command.args(["-O", "raw"]).arg(path),
        Location::Export(..) => command.args([
            "-n",
            "--target-is-zero",
            "--target-image-opts",
            &target.options(),
        ]),
    };
    let output = command
        .kill_on_drop(true)
        .output()
        .await
        .map_err(not_installed)?;
    output
        .status
        .success()
        .then_some(())
        .ok_or_else(|| io::Error::other(String::from_utf8_lossy(&output.stderr).trim()))
}
