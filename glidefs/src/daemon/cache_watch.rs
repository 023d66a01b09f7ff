//! Detects a cache directory that was deleted or replaced while the server runs.
//!
//! The server keeps writing to the open, unlinked log, but a restart would not find it. The store is then the only durable
//! place, so the server fails its health check and drains continuously.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use world::sync::watch;

use crate::control::{Control, Request};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Device and inode number.
type FileId = (u64, u64);

/// The files that hold a shard's unpublished writes. The ID is `None` if the file vanished while the shard opened it.
#[derive(Clone, Debug)]
pub(super) struct CacheFiles(Vec<(PathBuf, Option<FileId>)>);

impl CacheFiles {
    /// Call this after the shard has opened its cache, and before any client connects.
    pub(super) fn identify(directory: &Path) -> Self {
        let [log, ring] = ["log", "ring"].map(|name| {
            let path = directory.join(name);
            let id = file_id(&path).ok();
            (path, id)
        });
        // A shard runs without a ring if its disk has no space for one.
        let ring = ring.1.is_some().then_some(ring);
        Self(std::iter::once(log).chain(ring).collect())
    }
}

/// The files of all shards.
#[derive(Clone, Debug)]
pub(super) struct CacheWatch(pub(super) Vec<CacheFiles>);

impl CacheWatch {
    /// Never returns. Sets `fault` for as long as a file is missing.
    #[expect(clippy::disallowed_methods, reason = "edge: real time")]
    pub(super) async fn run(self, control: Control, fault: watch::Sender<Option<String>>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let logs = self.clone();
            let missing = tokio::task::spawn_blocking(move || logs.missing()).await;
            let Ok(Some(log)) = missing else {
                fault.send_replace(None);
                continue;
            };
            let status = format!("the cache file {} was deleted or replaced", log.display());
            if fault.send_replace(Some(status)).is_none() {
                tracing::error!(file = %log.display(), "the cache file was deleted or replaced, so a crash would lose unpublished writes; draining continuously. Stop the server with SIGTERM, let the drain finish, then restart it (docs/runbooks/cache-deleted.md)");
            }
            // The sync tasks log their own failures.
            drop(control.ask(Request::DrainAll).await);
        }
    }

    fn missing(self) -> Option<PathBuf> {
        let is_missing = |(log, opened): &(PathBuf, Option<FileId>)| match file_id(log) {
            Ok(found) => Some(found) != *opened,
            Err(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
        };
        let mut files = self.0.into_iter().flat_map(|shard| shard.0);
        files.find(is_missing).map(|(log, _)| log)
    }
}

fn file_id(path: &Path) -> std::io::Result<FileId> {
    std::fs::metadata(path).map(|it| (it.dev(), it.ino()))
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "real files")]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_required_from_the_start_and_a_ring_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let watch = || CacheWatch(vec![CacheFiles::identify(directory.path())]);
        let without_log = watch();
        assert_eq!(without_log.clone().missing(), Some(log.clone()));

        std::fs::write(&log, "").unwrap();
        assert_eq!(without_log.missing(), Some(log));
        assert_eq!(watch().missing(), None);
    }
}
