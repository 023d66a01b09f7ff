//! Maps the snapshots of versions into this node. Their memory and disk are files of [pagers](orchestrator_vmm::memory::pager), so an
//! instance fetches only the pages that it touches.
//!
//! The pages that an instance needs are appended to the version's memory volume as a working set: first those of the start that
//! ends its build, and later also those of its first invocation.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::function::{Version, volume};
use blixard_api::image::SNAPSHOT;
use blixard_api::model::{DiskSpec, Generation, Name};
use glidefs_doors::Source;
use glidefs_doors::stream::Reader;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{MicroVms, PARTS};
use crate::functions::lock;
use crate::storage::Storage as _;
use orchestrator_cluster::raft::Cluster;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::FunctionChange;
use orchestrator_vmm::memory::image;
use orchestrator_vmm::memory::image::{Header, RAM_AT};
use orchestrator_vmm::memory::pager;
use orchestrator_vmm::memory::pager::Image;
use orchestrator_vmm::memory::{Capture, PAGE_BYTES, offset_of};

/// The snapshots of a memory volume that also have a working set: that of an invocation, and that of a start alone.
const WITH_WORKING_SET: &str = "working-set";
pub(super) const WITH_START_SET: &str = "start-set";
/// Long enough for a node without pagers to download the files.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(240);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// Each mapped version has two processes, so versions without instances are limited in number and time.
const IDLE_VERSIONS_MAX: usize = 32;
const IDLE_MS_MAX: u64 = 3_600_000;

#[derive(Debug)]
pub(super) struct Snapshots {
    directory: PathBuf,
    /// For a node that cannot run pagers.
    downloaded_bytes_max: u64,
    /// By version ID. Instances that start together wait for one mapping.
    mapped: Mutex<BTreeMap<Name, Arc<OnceCell<Arc<Snapshot>>>>>,
}

/// A directory with `memory`, `disk` and `state`. Dropping it ends their pagers.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) directory: tempfile::TempDir,
    pagers: PathBuf,
    memory: Image,
    disk: Image,
    used_ms: AtomicU64,
    pub(super) was_invoked: AtomicBool,
    needs_working_set: AtomicBool,
    /// Set once the directory also has a kernel and an initrd.
    pub(super) boot: OnceCell<super::boot::Header>,
}

impl Snapshots {
    pub(super) fn open(directory: &Path, downloaded_mb_max: u64) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        for found in fs::read_dir(directory)? {
            fs::remove_dir_all(found?.path())?;
        }
        Ok(Self {
            directory: std::path::absolute(directory)?,
            downloaded_bytes_max: downloaded_mb_max.saturating_mul(1 << 20),
            mapped: Mutex::default(),
        })
    }

    /// A directory that is deleted when it is dropped, or else at the next start.
    pub(super) fn scratch(&self) -> io::Result<tempfile::TempDir> {
        tempfile::tempdir_in(&self.directory)
    }

    pub(super) async fn get(&self, server: &Path, version: &Version) -> io::Result<Arc<Snapshot>> {
        let cell = {
            let mut mapped = lock(&self.mapped);
            let cell = mapped.entry(version.id.clone()).or_default();
            if cell
                .get()
                .is_some_and(|it| !it.files().all(|it| pager::is_intact(&it)))
            {
                *cell = Arc::default();
            }
            Arc::clone(cell)
        };
        let map = || Box::pin(self.map(server, version));
        let snapshot = timeout(OPEN_WAIT_MAX, cell.get_or_try_init(map)).await;
        let snapshot = snapshot
            .unwrap_or_else(|late| Err(late.into()))
            .map_err(|error| io::Error::other(format!("cannot open the snapshot: {error}")))?;
        snapshot.used_ms.store(now_ms(), Ordering::Relaxed);
        Ok(Arc::clone(snapshot))
    }

    async fn map(&self, server: &Path, version: &Version) -> io::Result<Arc<Snapshot>> {
        let (directory, ram_bytes) = (self.scratch()?, version.memory_mb << 20);
        let open = |part, snapshot| opener(server, &volume(&version.id, part), snapshot);
        let (disk, state) = (open("disk", SNAPSHOT), open("state", SNAPSHOT));
        let header = |snapshot| {
            let memory = open("memory", snapshot);
            spawn_blocking(move || {
                Some((
                    snapshot,
                    Header::parse(memory().ok()?.read(ram_bytes, PAGE_BYTES).ok()?).ok()??,
                ))
            })
        };
        let state_file = directory.path().join("state");
        let (invoked, started, disk_bytes, state) = tokio::try_join!(
            header(WITH_WORKING_SET),
            header(WITH_START_SET),
            spawn_blocking(move || disk().map(|it| it.size_bytes())),
            spawn_blocking(move || {
                let mut reader = state()?;
                let len = reader
                    .size_bytes()
                    .min(image::INDEX_AT)
                    .try_into()
                    .map_err(io::Error::other)?;
                fs::write(state_file, reader.read(0, len)?)
            }),
        )?;
        state?;
        let image = |part, bytes, header: Option<(&str, Header)>| Image {
            name: volume(&version.id, part).to_string(),
            export: volume(&version.id, part).into(),
            snapshot: header.map_or(SNAPSHOT, |it| it.0).to_owned(),
            server: server.to_owned(),
            at: 0,
            bytes,
            header_at: bytes,
            working_set_pages: header.map_or(0, |it| it.1.working_set_pages),
            fills_at_once: part == "memory" && invoked.is_none(),
            is_lasting: true,
        };
        let (memory, disk) = (
            image("memory", ram_bytes, invoked.or(started)),
            image("disk", disk_bytes?, None),
        );
        // This path vanishes with the daemon, as its instances do.
        let marker = pager::while_this_process_runs(directory.path())?;
        let (pagers, files) = (
            self.pagers(),
            ["memory", "disk"].map(|it| directory.path().join(it)),
        );
        tokio::try_join!(
            memory.provide(&pagers, &marker, &files[0]),
            disk.provide(&pagers, &marker, &files[1])
        )?;
        Ok(Arc::new(Snapshot {
            directory,
            pagers,
            memory,
            disk,
            used_ms: now_ms().into(),
            was_invoked: false.into(),
            needs_working_set: invoked.is_none().into(),
            boot: OnceCell::new(),
        }))
    }

    fn pagers(&self) -> PathBuf {
        self.directory.with_file_name("pagers")
    }

    fn all(&self) -> Vec<(Name, Arc<Snapshot>)> {
        let mapped = lock(&self.mapped);
        Vec::from_iter(
            mapped
                .iter()
                .filter_map(|(id, it)| Some((id.clone(), Arc::clone(it.get()?)))),
        )
    }

    /// Forgets deleted versions and excess idle ones. An instance keeps its snapshot until it ends.
    fn evict(&self, existing: &BTreeSet<Name>) -> Vec<Arc<Snapshot>> {
        let (mut all, mut idle, mut bytes) = (self.all(), 0, 0);
        all.sort_by_cached_key(|it| std::cmp::Reverse(it.1.used_ms.load(Ordering::Relaxed)));
        let mut mapped = lock(&self.mapped);
        for (id, snapshot) in &all {
            // The map and this list hold one reference each.
            if Arc::strong_count(snapshot) > 2 {
                snapshot.used_ms.store(now_ms(), Ordering::Relaxed);
                continue;
            }
            let downloaded = snapshot
                .files()
                .filter_map(|it| it.symlink_metadata().ok())
                .filter(fs::Metadata::is_file);
            (idle, bytes) = (
                idle + 1,
                bytes + downloaded.map(|it| it.blocks() * 512).sum::<u64>(),
            );
            let is_old = snapshot.used_ms.load(Ordering::Relaxed) + IDLE_MS_MAX < now_ms();
            if idle > IDLE_VERSIONS_MAX || bytes > self.downloaded_bytes_max || is_old {
                mapped.remove(id);
            }
        }
        mapped.retain(|id, _| existing.contains(id));
        all.into_iter().map(|it| it.1).collect()
    }
}

impl Snapshot {
    /// How long the instances of this version have waited for their memory and disk so far.
    pub(super) fn waited(&self) -> Duration {
        pager::waited(&self.pagers, &self.memory.name)
            + pager::waited_for_reads(&self.pagers, &self.disk.name)
    }

    fn files(&self) -> impl Iterator<Item = PathBuf> {
        ["memory", "disk"]
            .into_iter()
            .map(|it| self.directory.path().join(it))
    }
}

/// Returns a function that connects, and blocks meanwhile.
fn opener(server: &Path, volume: &Name, snapshot: &str) -> impl Fn() -> io::Result<Reader> + use<> {
    let source = Source {
        export: format!("{volume}@{snapshot}"),
        server: server.to_owned(),
    };
    move || Reader::open(&source).map_err(io::Error::other)
}

impl MicroVms {
    /// Stores working sets, and unmaps snapshots that are no longer needed. The steward also deletes the volumes of deleted versions.
    pub async fn clean_up(&self, cluster: &Cluster) {
        let mut trigger = Trigger::slow(cluster, "function cleanup", CLEANUP_INTERVAL);
        loop {
            trigger.next().await;
            self.cloner.sweep();
            let (ids, garbage): (BTreeSet<Name>, _) = cluster.known().look(|state| {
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
            let snapshots = self.snapshots.evict(&ids);
            spawn_blocking(|| drop(snapshots)).await.ok();
            for (id, snapshot) in self.snapshots.all() {
                let is_due = snapshot.was_invoked.load(Ordering::Relaxed)
                    && snapshot.needs_working_set.swap(false, Ordering::Relaxed)
                    && !cluster.known().look(|state| state.is_shared(&id));
                // Another node may be doing the same, and then takes the volume from this one.
                if is_due
                    && let Err(error) = self.store_working_set(&snapshot, WITH_WORKING_SET).await
                {
                    tracing::info!(%error, version = %id, "cannot store the working set of a function version");
                }
            }
            for id in garbage.into_iter().filter(|_| cluster.is_steward()) {
                if let Err(error) = self.purge(cluster, id).await {
                    tracing::warn!(%error, "cannot delete a function version from the store; retrying");
                }
            }
        }
    }

    /// Stores the pages that this node's instances have needed so far, in a snapshot named `set`.
    pub(super) async fn store_working_set(
        &self,
        snapshot: &Snapshot,
        set: &str,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let memory = &snapshot.memory;
        let (name, ram_bytes): (&Name, _) = (&memory.export, memory.bytes);
        // The pager saves its list a few times per second.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let working_set = pager::working_set(&self.snapshots.pagers(), &memory.name);
        if working_set.is_empty()
            || self
                .disks
                .list_snapshots(name)
                .await?
                .iter()
                .any(|it| it.name == set)
        {
            return Ok(());
        }
        // Not the pager's file, whose cached pages a compromised instance could have changed.
        let reader = Mutex::new(spawn_blocking(opener(&memory.server, name, SNAPSHOT)).await??);
        let capture = Capture {
            ram_bytes,
            state: Vec::new(),
            dirty: Vec::new(),
            working_set,
            read: Box::new(move |pages| {
                lock(&reader)
                    .read(
                        offset_of(pages.start),
                        (pages.end - pages.start) * PAGE_BYTES,
                    )
                    .map(<[u8]>::to_vec)
            }),
        };
        let writes = image::writes(Header::new(0, &capture)?, capture, true, &[]);
        let writes = writes.map(move |it| it.map(|(at, len, data)| (ram_bytes + at, len, data)));
        let size_gb = ((ram_bytes + RAM_AT) >> 20) as f64 / 1024.0;
        self.disks.open(name, Generation(now_ms())).await?;
        let stored = async {
            self.disks
                .fit(&DiskSpec {
                    name: name.clone(),
                    size_gb,
                    from: None,
                    limits: None,
                })
                .await?;
            self.disks.patch(name, Box::new(writes)).await?;
            Ok(self.disks.take_snapshot(name, set).await?)
        };
        let stored = stored.await;
        self.disks.release(name).await?;
        stored
    }

    async fn purge(&self, cluster: &Cluster, id: Name) -> io::Result<()> {
        let is_shared = cluster.known().look(|state| state.is_shared(&id));
        for part in PARTS
            .into_iter()
            .chain([super::boot::PART, super::build::STAGING])
            .filter(|_| !is_shared)
        {
            // A later attempt has a higher generation, so it can take over from a node that failed.
            self.disks
                .delete(&volume(&id, part), Generation(now_ms()))
                .await
                .map_err(io::Error::other)?;
        }
        cluster
            .commit(None, FunctionChange::Purged { id })
            .await
            .map(drop)
            .map_err(io::Error::other)
    }
}
