//! The simulated GlideFS and RBD volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::MutexGuard;
use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::model::{DiskSpec, Generation, Name, NodeId};
use blixard_api::resources::Snapshot;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::memory::Pages;
use super::{Here, Planted, Stage, Things};
use orchestrator_node::storage::{DiskError, ExistingDisk, Storage};
use orchestrator_vmm::memory::Writes;

/// Before and after the effect of a snapshot, fork or rollback, so that a crash can fall on either side.
const TRANSIT: Duration = Duration::from_millis(10);
/// One in this many drains fails, which the caller must retry.
const DRAIN_FAILS_ONE_IN: u64 = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct Volume {
    pub(super) generation: Generation,
    pub(super) owner: Option<NodeId>,
    /// The last counter value published to the store.
    pub(super) published: u64,
    /// The newest counter value, in the owner's cache.
    pub(super) newest: u64,
    /// The writes that fenced owners still have.
    pub(super) stranded: BTreeMap<NodeId, u64>,
    /// It has no owner and no cache. Only the blocklist keeps a client from writing.
    pub(super) is_rbd: bool,
    /// The contents, if this is a memory volume.
    memory: Pages,
    /// The volumes that are published with it.
    group: Vec<Name>,
    /// Oldest first.
    pub(super) snapshots: Vec<(String, Pages)>,
    /// The counter in each snapshot.
    counters: BTreeMap<String, u64>,
    /// The ID of the request that forked it.
    forked_by: Option<String>,
    parent: Option<String>,
}

impl Stage {
    /// Each volume with the names of its snapshots.
    pub(in crate::sim) fn inventory(&self) -> BTreeMap<Name, Vec<String>> {
        let names = |it: &Volume| it.snapshots.iter().map(|it| it.0.clone()).collect();
        self.lock()
            .volumes
            .iter()
            .map(|(name, it)| (name.clone(), names(it)))
            .collect()
    }

    /// The counter on a disk, or in one of its snapshots.
    pub(in crate::sim) fn counter(&self, disk: &Name, snapshot: Option<&str>) -> Option<u64> {
        Some(self.lock().volumes.get(disk)?.content(snapshot)?.0)
    }
}

impl Volume {
    fn take_snapshot(&mut self, name: &str) {
        self.snapshots.push((name.to_owned(), self.memory.clone()));
        self.counters.insert(name.to_owned(), self.newest);
    }

    fn content(&self, snapshot: Option<&str>) -> Option<(u64, Pages)> {
        match snapshot {
            Some(name) => self
                .snapshots
                .iter()
                .find(|it| it.0 == name)
                .map(|it| (self.counters[name], it.1.clone())),
            None => Some((self.newest, self.memory.clone())),
        }
    }

    fn cut(&self) -> Option<u64> {
        (self.published == self.newest).then_some(self.published)
    }
}

impl Things {
    /// Makes `node` the owner. Only the writes of an `overdue` node may be left behind.
    fn take(&mut self, disk: &Name, node: NodeId, overdue: &BTreeSet<NodeId>) -> Option<u64> {
        let volume = self.volumes.entry(disk.clone()).or_default();
        if volume.owner == Some(node) || volume.is_rbd {
            return volume.cut();
        }
        let lost = volume.newest - volume.published;
        let newest = std::mem::replace(&mut volume.newest, volume.published);
        if let Some(before) = volume.owner.replace(node).filter(|_| lost > 0) {
            volume.stranded.insert(before, newest);
            let text =
                format!("{disk} loses {lost} writes of {before}, which {node} takes it from");
            match overdue.contains(&before) && !self.lossless.contains(disk) {
                true => self.note(text),
                false => self.blame(text),
            }
        }
        self.volumes.get(disk)?.cut()
    }
}

async fn in_transit<T>(effect: impl FnOnce() -> T) -> T {
    tokio::time::sleep(TRANSIT).await;
    let outcome = effect();
    tokio::time::sleep(TRANSIT).await;
    outcome
}

fn absent() -> ClientError {
    ClientError::Refused {
        status: hyper::StatusCode::NOT_FOUND,
        message: "there is no such volume or snapshot".to_owned(),
    }
}

fn refused(error: DiskError) -> ClientError {
    ClientError::Refused {
        status: hyper::StatusCode::CONFLICT,
        message: error.why,
    }
}

impl Here {
    fn change_own<T>(
        &self,
        disk: &Name,
        change: impl FnOnce(&mut Volume) -> T,
    ) -> Result<T, DiskError> {
        let mut things = self.store(disk)?;
        let volume = things
            .volumes
            .get_mut(disk)
            .filter(|it| it.owner.is_none_or(|it| it == self.node));
        volume
            .map(change)
            .ok_or_else(|| Self::failed(disk, "another node has it"))
    }

    fn failed(disk: &Name, why: &str) -> DiskError {
        DiskError {
            disk: disk.clone(),
            why: why.to_owned(),
            is_final: true,
        }
    }

    fn store(&self, disk: &Name) -> Result<MutexGuard<'_, Things>, DiskError> {
        let things = self.stage.lock();
        match things.without_store.contains(&self.node) {
            true => Err(DiskError {
                is_final: false,
                ..Self::failed(disk, "the store is unreachable")
            }),
            false => Ok(things),
        }
    }
}

impl Storage for Here {
    async fn open(&self, disk: &Name, generation: Generation) -> Result<Option<u64>, DiskError> {
        let mut overdue = self.stage.lock().absences.overdue();
        self.stage.take_time().await;
        let mut things = self.store(disk)?;
        overdue.extend(things.absences.overdue());
        let is_fenced = things.planted != Planted::NoFence;
        let volume = things.volumes.get_mut(disk);
        let volume = volume.ok_or_else(|| Self::failed(disk, "there is none"))?;
        if is_fenced && volume.generation > generation {
            return Err(Self::failed(disk, "a later placement has it"));
        }
        if volume.stranded.contains_key(&self.node) {
            return Err(Self::failed(disk, "this node has unpublished writes of it"));
        }
        volume.generation = generation;
        Ok(things.take(disk, self.node, &overdue))
    }

    async fn cut(&self, disk: &Name) -> Result<Option<u64>, DiskError> {
        let things = self.stage.lock();
        let volume = things.volumes.get(disk);
        let volume = volume.ok_or_else(|| Self::failed(disk, "there is none"))?;
        Ok(volume.cut())
    }

    async fn make(&self, disk: &DiskSpec) -> Result<(), DiskError> {
        let mut things = self.store(&disk.name)?;
        let source = disk
            .parent()
            .and_then(|it| things.volumes.get(&it.0.parse::<Name>().ok()?));
        let published = source.map_or(0, |it| it.published);
        let new = Volume {
            published,
            newest: published,
            ..Volume::default()
        };
        things.volumes.entry(disk.name.clone()).or_insert(new);
        Ok(())
    }

    async fn find(&self, disk: &Name) -> Result<Option<ExistingDisk>, DiskError> {
        Ok(self.store(disk)?.volumes.get(disk).map(|it| {
            let mut found = ExistingDisk::default();
            found.parent.clone_from(&it.parent);
            found
        }))
    }

    async fn fit(&self, _disk: &DiskSpec) -> Result<(), DiskError> {
        Ok(())
    }

    async fn published_ms(&self, _disk: &Name) -> Result<Option<u64>, DiskError> {
        Ok(None)
    }

    async fn prepare(&self, disk: &Name) -> Result<(), DiskError> {
        self.stage.take_time().await;
        self.store(disk).map(drop)
    }

    async fn drain(&self, disk: &Name) -> Result<u64, DiskError> {
        self.stage.take_time().await;
        let mut things = self.store(disk)?;
        if things.chance.below(DRAIN_FAILS_ONE_IN) == 0 {
            let why = "the store does not take it now".to_owned();
            return Err(DiskError {
                disk: disk.clone(),
                why,
                is_final: false,
            });
        }
        match things.volumes.get_mut(disk) {
            Some(volume) if volume.owner == Some(self.node) => volume.published = volume.newest,
            Some(volume) if !volume.is_rbd => {
                return Err(Self::failed(disk, "another node has it"));
            }
            _ => {}
        }
        for (_, member) in things
            .volumes
            .iter_mut()
            .filter(|it| it.1.group.contains(disk) && it.1.owner == Some(self.node))
        {
            member.published = member.newest;
        }
        Ok(0)
    }

    async fn group(&self, disks: &[Name]) -> Result<Option<bool>, DiskError> {
        let is_done = |things: &Things| {
            disks.len() < 2
                || things.planted == Planted::NoGroups
                || things.volumes[&disks[0]].group == disks
        };
        if is_done(&self.stage.lock()) {
            return Ok(Some(false));
        }
        for disk in disks {
            self.change_own(disk, |it| it.group = disks.to_vec())?;
        }
        Ok(Some(true))
    }

    async fn release(&self, disk: &Name) -> Result<(), DiskError> {
        self.stage.take_time().await;
        let mut things = self.store(disk)?;
        if let Some(volume) = things.volumes.get_mut(disk)
            && volume.owner == Some(self.node)
        {
            volume.published = volume.newest;
            volume.owner = None;
        }
        Ok(())
    }

    async fn delete(&self, disk: &Name, generation: Generation) -> Result<(), DiskError> {
        let disk = &crate::sim::controllers::export(self.node, disk);
        self.stage.take_time().await;
        let mut things = self.store(disk)?;
        let newer = things
            .volumes
            .get(disk)
            .filter(|it| it.generation > generation);
        if newer.is_some() {
            return Err(Self::failed(disk, "a later placement has it"));
        }
        things.volumes.remove(disk);
        Ok(())
    }

    async fn write(
        &self,
        disk: &Name,
        mut from: impl AsyncRead + Unpin + Send,
    ) -> Result<u64, DiskError> {
        let mut memory = Vec::new();
        from.read_to_end(&mut memory).await.ok();
        let bytes = memory.len() as u64;
        let mut things = self.stage.lock();
        let volume = things.volumes.get_mut(disk);
        volume
            .ok_or_else(|| Self::failed(disk, "there is none"))?
            .memory = [(0, memory)].into();
        Ok(bytes)
    }

    async fn read(
        &self,
        disk: &Name,
        bytes: u64,
        mut into: impl AsyncWrite + Unpin + Send,
    ) -> Result<(), DiskError> {
        let memory = {
            let things = self.stage.lock();
            let volume = things.volumes.get(disk);
            Vec::from_iter(
                volume
                    .into_iter()
                    .flat_map(|it| it.memory.range(..bytes))
                    .flat_map(|it| it.1.clone()),
            )
        };
        let bytes = usize::try_from(bytes).unwrap_or(0).min(memory.len());
        into.write_all(&memory[..bytes]).await.ok();
        into.shutdown().await.ok();
        Ok(())
    }

    async fn patch(&self, disk: &Name, writes: Writes) -> Result<(), DiskError> {
        for (at, len, data) in writes.flatten() {
            // A cancelled save stops between any two writes.
            tokio::time::sleep(Duration::from_millis(10)).await;
            self.change_own(disk, |it| {
                it.memory
                    .retain(|page, _| !(at..at + u64::from(len)).contains(page));
                it.memory.extend(
                    (at..)
                        .step_by(4096)
                        .zip(data.unwrap_or_default().chunks(4096).map(<[u8]>::to_vec)),
                );
            })?;
        }
        Ok(())
    }

    async fn take_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        in_transit(|| {
            self.change_own(disk, |it| it.take_snapshot(name))
                .map_err(refused)
        })
        .await
    }

    async fn roll_back_as(&self, disk: &Name, name: &str, before: &str) -> Result<(), ClientError> {
        let roll_back = |volume: &mut Volume| {
            let content = volume.content(Some(name)).ok_or_else(absent)?;
            volume.take_snapshot(before);
            (volume.newest, volume.memory) = content;
            volume.published = volume.newest;
            Ok(())
        };
        in_transit(|| self.change_own(disk, roll_back).map_err(refused)?).await
    }

    async fn fork_disk(&self, disk: &DiskSpec, request_id: &str) -> Result<(), ClientError> {
        in_transit(|| {
            let mut things = self.store(&disk.name).map_err(refused)?;
            if let Some(existing) = things.volumes.get(&disk.name) {
                let is_repeat = existing.forked_by.as_deref() == Some(request_id);
                return is_repeat
                    .then_some(())
                    .ok_or_else(|| refused(Self::failed(&disk.name, "it exists")));
            }
            let (source, snapshot) = disk.parent().expect("a fork has a parent");
            let source = things
                .volumes
                .iter()
                .find(|it| it.0.as_str() == source)
                .map(|it| it.1);
            let (newest, memory) = source
                .and_then(|it| it.content(snapshot))
                .ok_or_else(absent)?;
            let fork = Volume {
                newest,
                published: newest,
                memory,
                forked_by: Some(request_id.to_owned()),
                parent: disk.parent().map(|it| it.0.to_owned()),
                ..Volume::default()
            };
            things.volumes.insert(disk.name.clone(), fork);
            Ok(())
        })
        .await
    }

    async fn discard_fork(&self, disk: &Name) -> Result<(), ClientError> {
        in_transit(|| {
            self.store(disk)
                .map(|mut it| _ = it.volumes.remove(disk))
                .map_err(refused)
        })
        .await
    }

    async fn list_snapshots(&self, disk: &Name) -> Result<Vec<Snapshot>, ClientError> {
        let things = self.store(disk).map_err(refused)?;
        Ok(things
            .volumes
            .get(disk)
            .into_iter()
            .flat_map(|it| &it.snapshots)
            .map(|it| Snapshot {
                name: it.0.clone(),
                taken_at: String::new(),
            })
            .collect())
    }

    async fn remove_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        in_transit(|| {
            self.store(disk)
                .map_err(refused)?
                .volumes
                .get(disk)
                .ok_or_else(absent)?;
            self.change_own(disk, |it| it.snapshots.retain(|it| it.0 != name))
                .map_err(refused)
        })
        .await
    }

    fn socket(&self) -> &Path {
        Path::new("/dev/null")
    }

    /// Like Ceph, omits clients that are unreachable.
    async fn clients(&self, disk: &Name) -> Result<BTreeSet<String>, DiskError> {
        if !self
            .stage
            .lock()
            .volumes
            .get(disk)
            .is_some_and(|it| it.is_rbd)
        {
            return Ok(BTreeSet::new());
        }
        let things = self.store(disk)?;
        let clients = things.machines.iter().filter(|((_, node), it)| {
            it.disk == *disk && !it.is_blocklisted && !things.without_store.contains(node)
        });
        Ok(clients.map(|it| it.1.number.to_string()).collect())
    }

    async fn evict(&self, disk: &Name, clients: &BTreeSet<String>) -> Result<(), DiskError> {
        self.stage.take_time().await;
        let mut things = self.store(disk)?;
        let is_effective = things.planted != Planted::NoBlocklist;
        for machine in things.machines.values_mut() {
            machine.is_blocklisted |= is_effective && clients.contains(&machine.number.to_string());
        }
        Ok(())
    }

    async fn check_store(&self) -> Result<(), DiskError> {
        self.store(&"probe".parse().expect("a name")).map(drop)
    }

    async fn has_unpublished(&self, disk: &Name) -> bool {
        let things = self.stage.lock();
        let volume = things.volumes.get(disk);
        volume.is_some_and(|it| it.owner == Some(self.node) && it.cut().is_none())
    }

    async fn stranded_bytes(&self, export: &Name) -> Result<u64, DiskError> {
        let mut things = self.store(export)?;
        let Some(volume) = things.volumes.get_mut(export) else {
            return Ok(0);
        };
        if volume.owner == Some(self.node) {
            volume.published = volume.newest;
        }
        Ok(volume.stranded.contains_key(&self.node).into())
    }

    async fn copy_stranded(&self, export: &Name, target: &Name) -> Result<(), DiskError> {
        let mut things = self.store(export)?;
        let writes = things.volumes[export].stranded[&self.node];
        let fork = things.volumes.get_mut(target).expect("the agent found it");
        (fork.published, fork.newest) = (writes, writes);
        Ok(())
    }

    async fn drop_stranded(&self, export: &Name) -> Result<(), DiskError> {
        let mut things = self.store(export)?;
        let volume = things.volumes.get_mut(export);
        let writes = volume.and_then(|it| it.stranded.remove(&self.node));
        let mut forks = things.volumes.iter().filter(|it| it.0 != export);
        match forks.any(|it| Some(it.1.published) == writes) {
            true => things.note(format!("the writes to {export} on {} are saved", self.node)),
            false => things.blame(format!(
                "the writes to {export} on {} are dropped unsaved",
                self.node
            )),
        }
        Ok(())
    }
}
