//! Checks that a VM's files are readable. The check can hang forever on an unreachable network filesystem, so it runs
//! on a detached thread, at most one per path.

#![expect(
    clippy::disallowed_types,
    reason = "the threads that look, and those who ask, share what is asked"
)]

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::io::Errno;

use crate::HypervisorError;
use crate::Result;

/// Timeout for a check. A retry may still succeed.
const WAIT_MAX: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Paths with a check in progress. Each may block a thread forever.
static ASKED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Returns a message if the file is unreadable. An error means unknown.
pub(super) async fn look(path: &Path) -> Result<Option<String>> {
    let looking = async {
        while !asked().insert(path.to_owned()) {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        let path = path.to_owned();
        let looked = tokio::task::spawn_blocking(move || {
            let found = open(&path);
            asked().remove(&path);
            found.map_err(|error| HypervisorError(format!("{}: {error}", path.display())))
        });
        let looked = looked.await;
        looked.map_err(|error| HypervisorError(error.to_string()))?
    };
    let found = tokio::time::timeout(WAIT_MAX, looking).await;
    found.unwrap_or_else(|_late| {
        let text = format!("{}: the filesystem is not responding", path.display());
        Err(HypervisorError(text))
    })
}

/// An error means that this process is temporarily out of resources, which is no reason to choose another node.
fn open(path: &Path) -> io::Result<Option<String>> {
    let opened = std::fs::metadata(path).and_then(|about| {
        // Opening a FIFO would block until it has a writer.
        match about.is_dir() || about.file_type().is_fifo() {
            true => Ok(Some("not a regular file".to_owned())),
            false => std::fs::File::open(path).map(|_| None),
        }
    });
    let is_ours = |error: &io::Error| {
        let lacks = [Errno::MFILE, Errno::NFILE, Errno::NOMEM];
        let code = error.raw_os_error();
        lacks.iter().any(|it| Some(it.raw_os_error()) == code)
    };
    match opened {
        Err(error) if !is_ours(&error) => Ok(Some(error.to_string())),
        opened => opened,
    }
}

fn asked() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    ASKED.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_is_found_and_what_is_none_is_said() {
        let folder = tempfile::tempdir().expect("a folder");
        let kernel = folder.path().join("kernel");
        let missing = async |path| look(path).await.expect("looked").expect("missing");
        let why = missing(&kernel).await;
        assert!(why.contains("No such file"), "{why}");
        std::fs::write(&kernel, "k").expect("written");
        let all = (0..50).map(|_| look(&kernel));
        let all = futures_util::future::join_all(all).await;
        assert!(all.iter().all(|it| matches!(it, Ok(None))), "{all:?}");
        let why = missing(folder.path()).await;
        assert!(why.contains("not a regular file"), "{why}");
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_never_answers_is_said_in_time() {
        let path = Path::new("/mnt/gone/kernel");
        // Simulate a hung check.
        asked().insert(path.to_owned());
        let why = look(path).await.expect_err("late");
        assert!(why.to_string().contains("is not responding"), "{why}");
        asked().remove(path);
    }
}
