//! Runs other programs to completion.

use std::ffi::OsString;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use tokio::process::Command;

const ERROR_LINES_MAX: usize = 6;

/// The part of this process's environment that any program may get. The rest can hold the store's credentials.
pub fn harmless_environment() -> impl Iterator<Item = (OsString, OsString)> {
    const NAMES: [&str; 8] = [
        "PATH",
        "LD_LIBRARY_PATH",
        "QEMU_MODULE_DIR",
        "TMPDIR",
        "TZ",
        "NO_COLOR",
        "RUST_LOG",
        "RUST_BACKTRACE",
    ];
    std::env::vars_os().filter(|(name, _)| NAMES.iter().any(|it| name == it))
}

/// Returns the program's output. Errors name the program and end with the last lines of its standard error.
pub async fn run(command: &mut Command, input: &str, wait_max: Duration) -> io::Result<String> {
    let mut stdin = std::fs::File::from(memfd_create("input", MemfdFlags::CLOEXEC)?);
    stdin.write_all(input.as_bytes())?;
    stdin.rewind()?;
    let name = command.as_std().get_program().display().to_string();
    // Unlike a pipe, a file does not wake this process for each block.
    let mut stdout = std::fs::File::from(memfd_create("output", MemfdFlags::CLOEXEC)?);
    command.stdin(stdin).stdout(stdout.try_clone()?);
    let child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn();
    let exited = Box::pin(async { child?.wait_with_output().await });
    let output = match tokio::time::timeout(wait_max, exited).await {
        Ok(output) => output.map_err(|error| {
            io::Error::other(format!(
                "cannot run `{name}`: {error}; install it on the node"
            ))
        })?,
        Err(_) => {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("`{name}` did not finish within {} s", wait_max.as_secs()),
            ));
        }
    };
    if output.status.success() {
        let mut text = Vec::new();
        stdout
            .rewind()
            .and_then(|()| stdout.read_to_end(&mut text))?;
        return Ok(String::from_utf8_lossy(&text).into_owned());
    }
    Err(io::Error::other(Exit {
        code: output.status.code(),
        message: format!("`{name}` failed: {}", last_lines(&output.stderr)),
    }))
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Exit {
    code: Option<i32>,
    message: String,
}

/// Turns a failure of [`run`] with one of these exit codes into `None`.
pub fn tolerate<T>(codes: &[i32], outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error)
            if error
                .get_ref()
                .and_then(|it| it.downcast_ref::<Exit>()?.code)
                .is_some_and(|it| codes.contains(&it)) =>
        {
            Ok(None)
        }
        outcome => outcome.map(Some),
    }
}

/// The end of a program's output, as one line without control characters.
pub fn last_lines(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let lines: Vec<String> = text
        .lines()
        .map(|it| {
            it.trim()
                .chars()
                .filter(|it| !it.is_control())
                .take(400)
                .collect()
        })
        .filter(|it: &String| !it.is_empty())
        .collect();
    lines[lines.len().saturating_sub(ERROR_LINES_MAX)..].join(" ")
}

/// Replaces a file atomically with one that only its owner can read.
pub fn write_private(path: &std::path::Path, content: &str) -> io::Result<()> {
    if std::fs::read_to_string(path).is_ok_and(|it| it == content) {
        return Ok(());
    }
    let mut file =
        tempfile::NamedTempFile::new_in(path.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    file.write_all(content.as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file.persist(path).map(drop)?)
}
