//! This node's copies of snapshots, one directory per version. With a copy, a start needs neither GlideFS nor the store.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::function::volume;
use blixard_api::image::SNAPSHOT;
use blixard_api::model::{Generation, Name};
use tokio::sync::Semaphore;

use super::{MicroVms, PARTS};
use crate::clock::now_ms;
use crate::cluster::raft::Cluster;
use crate::functions::lock;
use crate::state::{Command, FunctionChange};
use crate::storage::Storage as _;
use crate::storage::images::qemu_img::{self, Location};

const DOWNLOAD_WAIT_MAX: Duration = Duration::from_secs(240);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// A copy that was used this recently stays, because an instance may be about to open it.
const IN_USE_MS: u64 = 60_000;

#[derive(Debug)]
pub(super) struct Cache {
    directory: PathBuf,
    bytes_max: u64,
    entries: Mutex<BTreeMap<Name, Entry>>,
}

#[derive(Debug)]
struct Entry {
    /// Instances that start together wait for one download.
    download: Arc<Semaphore>,
    bytes: u64,
    used_ms: u64,
}

impl Cache {
    pub(super) fn open(directory: &Path, size_mb: u64) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let mut entries = BTreeMap::new();
        for found in fs::read_dir(directory)?.flatten() {
            match found.file_name().to_string_lossy().parse() {
                Ok(id) => drop(entries.insert(id, Entry::new(&found.path()))),
                Err(_unfinished) => fs::remove_dir_all(found.path())?,
            }
        }
        Ok(Self {
            directory: directory.to_owned(),
            bytes_max: size_mb.saturating_mul(1 << 20),
            entries: Mutex::new(entries),
        })
    }

    /// A directory that is deleted when it is dropped, or else at the next start.
    pub(super) fn scratch(&self) -> io::Result<tempfile::TempDir> {
        tempfile::tempdir_in(&self.directory)
    }

    pub(super) async fn fetch(&self, socket: &Path, id: &Name) -> io::Result<PathBuf> {
        let path = self.directory.join(id.as_str());
        let download = self.touch(id, &path);
        let _permit = download.acquire().await;
        if !path.exists() {
            let scratch = self.scratch()?;
            let directory = scratch.path();
            let copies = PARTS.map(|part| async move {
                qemu_img::copy(
                    Location::Export(socket, &format!("{}@{SNAPSHOT}", volume(id, part))),
                    Location::File(&directory.join(part)),
                )
                .await
            });
            let copied = tokio::time::timeout(
                DOWNLOAD_WAIT_MAX,
                futures_util::future::try_join_all(copies),
            )
            .await;
            copied
                .unwrap_or_else(|late| Err(late.into()))
                .map_err(|error| {
                    io::Error::other(format!("cannot download the snapshot: {error}"))
                })?;
            fs::rename(directory, &path)?;
            self.touch(id, &path);
        }
        Ok(path)
    }

    fn touch(&self, id: &Name, path: &Path) -> Arc<Semaphore> {
        let mut entries = lock(&self.entries);
        let entry = entries
            .entry(id.clone())
            .or_insert_with(|| Entry::new(path));
        (entry.bytes, entry.used_ms) = (disk_usage(path), now_ms());
        Arc::clone(&entry.download)
    }

    /// Moves deleted and excess copies into a directory for the caller to drop. Running instances keep their files open.
    fn evict(&self, exists: impl Fn(&Name) -> bool) -> io::Result<Vec<tempfile::TempDir>> {
        let mut entries = lock(&self.entries);
        let mut newest: Vec<(u64, u64, Name)> = entries
            .iter()
            .map(|(id, it)| (it.used_ms, it.bytes, id.clone()))
            .collect();
        newest.sort_by(|a, b| b.cmp(a));
        let (mut total, mut evicted) = (0, Vec::new());
        for (used_ms, bytes, id) in newest {
            total += bytes;
            if !exists(&id) || total > self.bytes_max && used_ms + IN_USE_MS < now_ms() {
                let trash = self.scratch()?;
                // A failed download has left no directory.
                fs::rename(self.directory.join(id.as_str()), &trash).ok();
                entries.remove(&id);
                evicted.push(trash);
                total -= bytes;
            }
        }
        Ok(evicted)
    }
}

impl Entry {
    fn new(path: &Path) -> Self {
        Self {
            download: Arc::new(Semaphore::new(1)),
            bytes: disk_usage(path),
            used_ms: 0,
        }
    }
}

fn disk_usage(snapshot: &Path) -> u64 {
    PARTS
        .iter()
        .filter_map(|it| snapshot.join(it).metadata().ok())
        .map(|it| it.blocks() * 512)
        .sum()
}

impl MicroVms {
    /// Deletes local copies that are no longer needed. The leader also deletes the volumes of deleted versions.
    pub(crate) async fn clean_up(&self, cluster: &Cluster) {
        loop {
            tokio::time::sleep(CLEANUP_INTERVAL).await;
            self.cloner.sweep();
            let (ids, garbage): (std::collections::BTreeSet<Name>, _) =
                cluster.known().look(|state| {
                    let versions = state
                        .functions
                        .all
                        .values()
                        .flat_map(|it| &it.versions)
                        .map(|it| &it.id);
                    (
                        versions
                            .chain(state.functions.builds.keys())
                            .cloned()
                            .collect(),
                        state.functions.garbage.clone(),
                    )
                });
            match self.cache.evict(|id| ids.contains(id)) {
                Ok(trash) => drop(tokio::task::spawn_blocking(|| drop(trash)).await),
                Err(error) => tracing::warn!(%error, "cannot delete cached function snapshots"),
            }
            for id in garbage.into_iter().filter(|_| cluster.is_steward()) {
                if let Err(error) = Box::pin(self.purge(cluster, id)).await {
                    tracing::warn!(%error, "cannot delete a function version from the store; retrying");
                }
            }
        }
    }

    async fn purge(&self, cluster: &Cluster, id: Name) -> io::Result<()> {
        let is_shared = cluster.known().look(|state| state.is_shared(&id));
        for part in PARTS.into_iter().filter(|_| !is_shared) {
            // A later attempt has a higher generation, so it can take over from a node that failed.
            self.disks
                .delete(&volume(&id, part), Generation(now_ms()))
                .await
                .map_err(io::Error::other)?;
        }
        cluster
            .ask(None, Command::Function(FunctionChange::Purged { id }))
            .await
            .map(drop)
            .map_err(io::Error::other)
    }
}
