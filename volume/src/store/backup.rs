//! Copies a prefix to a second store, incrementally and while its volumes are in use. Objects stay encrypted, and forks keep
//! sharing them.
//!
//! ```text
//! list both stores -> copy the new objects -> for each volume or group: read the root, copy what it still lacks, write it
//!                  -> delete what the source has deleted, unless a root in the copy may need it
//! ```
//!
//! Each object is checked before it is copied, and a root is written only after everything that it needs. So every state
//! in the copy is whole. The source is only read, unless its collector deletes an object of the root being copied. The
//! next attempt then pins its root.

mod journals;
mod objects;
mod retention;
mod roots;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blockcache::Id;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use world::sync::Semaphore;
use world::{Listed, Store, World};

use super::bucket::vanished;
use super::needs::{ATTEMPTS_MAX, Depth, Faults, Needs};
use super::reader::Reader;
use super::retry;
use crate::format::name::{KEYRING, VOLUMES, VolumeName};
use crate::format::pin;
use crate::format::root::{Home, Root, State};
use crate::group::{self, GROUPS};
use crate::journal::JournalBucket;
use crate::{Bucket, ReadPin, VolumeError};
use objects::Inventory;
use roots::{CopiedRoots, marked, released};

/// Identifies a prefix as a backup. It has the source's marker, if any, and a line with the source's ID. So neither another
/// store nor a restored copy of this one can overwrite the backup.
const MARKER: &str = "backup";
const LIST_PAGE: usize = 1000;
const COPIES_MAX: usize = 8;
/// Volumes that are copied at a time.
const VOLUMES_MAX: usize = 16;

#[derive(Debug, Clone, Default, Serialize)]
pub struct BackupReport {
    pub volumes: u64,
    pub copied_objects: u64,
    pub copied_bytes: u64,
    pub deleted_objects: u64,
    /// Each `VOLUME` or `VOLUME@SNAPSHOT` that was not copied, or is damaged in the source, with the cause.
    pub failed: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct BackupOptions {
    /// Also copies the objects of other programs below these prefixes. Such an object is copied again if its size changes,
    /// and is never deleted from the copy.
    pub prefixes: Vec<String>,
    /// How long the copy keeps the states that the source has deleted or overwritten. The copy remembers this for runs
    /// that do not set it, and begins with zero.
    pub keep_deleted: Option<Duration>,
    /// Reads the whole copy, and replaces the objects that are damaged. Otherwise only their sizes are compared.
    pub verifies_copy: bool,
    /// That of the servers. The backup waits a minute longer for the writes in a journal to be published.
    pub sync_delay: Duration,
}

struct Backup<'a, W: World, T> {
    source: &'a Bucket<W>,
    target: &'a T,
    options: &'a BackupOptions,
    /// The bucket of `journal.url`.
    journals: Option<JournalBucket<W>>,
    flushed: RefCell<BTreeMap<String, journals::Flushed>>,
    objects: RefCell<Inventory>,
    roots: CopiedRoots,
    retention: RefCell<retention::Retention>,
    needs: Needs,
    /// The volumes whose root in the copy is current, and has no fault.
    sound: RefCell<BTreeSet<String>>,
    report: RefCell<BackupReport>,
    /// Bounds the objects in memory.
    copies: Semaphore,
    progress: &'a dyn Fn(&BackupReport),
}

impl<W: World> Bucket<W> {
    /// Each volume or group is copied as of one publish, with its snapshots. A purge reaches the copy, but a volume that has
    /// vanished from the source stays there.
    pub async fn back_up(
        &self,
        target: &impl Store,
        progress: &dyn Fn(&BackupReport),
    ) -> Result<BackupReport, VolumeError> {
        Box::pin(self.back_up_with(target, &[], progress)).await
    }

    /// Like [`Self::back_up`], with [`BackupOptions::prefixes`].
    pub async fn back_up_with(
        &self,
        target: &impl Store,
        prefixes: &[String],
        progress: &dyn Fn(&BackupReport),
    ) -> Result<BackupReport, VolumeError> {
        let options = BackupOptions {
            prefixes: prefixes.to_vec(),
            ..BackupOptions::default()
        };
        Box::pin(self.back_up_as(target, &options, progress)).await
    }

    /// Like [`Self::back_up`], with options.
    pub async fn back_up_as(
        &self,
        target: &impl Store,
        options: &BackupOptions,
        progress: &dyn Fn(&BackupReport),
    ) -> Result<BackupReport, VolumeError> {
        Box::pin(self.back_up_with_journals(target, options, None, progress)).await
    }

    /// Like [`Self::back_up_as`], for servers that have their journals in another bucket.
    pub async fn back_up_with_journals(
        &self,
        target: &impl Store,
        options: &BackupOptions,
        journals: Option<JournalBucket<W>>,
        progress: &dyn Fn(&BackupReport),
    ) -> Result<BackupReport, VolumeError> {
        for prefix in &options.prefixes {
            check_foreign(prefix)?;
        }
        let backup = Backup {
            source: self,
            target,
            options,
            journals,
            flushed: RefCell::default(),
            objects: RefCell::default(),
            roots: CopiedRoots::default(),
            retention: RefCell::default(),
            needs: Needs::default(),
            sound: RefCell::default(),
            report: RefCell::default(),
            copies: Semaphore::new(COPIES_MAX),
            progress,
        };
        Box::pin(backup.begin()).await?;
        for prefix in &options.prefixes {
            Box::pin(backup.copy_foreign(prefix)).await?;
        }
        let names = Box::pin(backup.list_source()).await?;
        Box::pin(backup.read_tombstones(&names)).await?;
        // A full target stops the copies, but not the deletions that make room in it.
        let interruption = RefCell::new(None);
        // The bulk goes first, so that the roots are copied close together in time.
        let mut found = stream::iter(names)
            .map(|name| Box::pin(backup.copy_directory(name, &interruption)))
            .buffered(VOLUMES_MAX);
        // By the key of the object that holds their roots.
        let mut volumes = BTreeMap::<String, Vec<VolumeName>>::new();
        while let Some(found) = found.next().await {
            if let Some((key, name)) = found {
                volumes.entry(key).or_default().push(name);
            }
        }
        drop(found);
        stream::iter(volumes.values())
            .for_each_concurrent(VOLUMES_MAX, |it| Box::pin(backup.copy_members(it)))
            .await;
        let expired = Box::pin(backup.expire()).await;
        interruption.take().map_or(expired, Err)?;
        Ok(backup.report.take())
    }
}

impl<W: World, T: Store> Backup<'_, W, T> {
    /// Returns the name with the key of the object that holds its root, if there is a root to copy.
    async fn copy_directory(
        &self,
        name: VolumeName,
        interruption: &RefCell<Option<VolumeError>>,
    ) -> Option<(String, VolumeName)> {
        let opened = async {
            let stored = Box::pin(self.source.read_root(&name)).await?;
            let stored = Box::new(stored.ok_or_else(|| vanished(&name))?);
            Box::pin(self.note_flushed(&name, &stored)).await;
            let root = stored.root;
            Ok((Reader::of(self.source, &root)?, root.state, root.group))
        };
        match opened.await {
            Ok((_, State::Pending, _)) => None,
            Ok((_, state, _)) if state != State::Deleted && interruption.borrow().is_some() => None,
            Ok((reader, _, group)) => {
                if let Err(error) = Box::pin(self.copy_listed(&reader, &name)).await {
                    interruption.borrow_mut().get_or_insert(error);
                    return None;
                }
                let key = group.map_or_else(|| name.root_key(), |it| group::key(Id(it.id)));
                Some((key, name))
            }
            Err(error) => {
                self.fail(name.as_str(), &error);
                None
            }
        }
    }

    fn fail(&self, state: &str, error: &VolumeError) {
        let why = format!("was not backed up: {error}");
        let failed = &mut self.report.borrow_mut().failed;
        failed.entry(state.to_owned()).or_insert(why);
    }

    /// Copying one member copies the others, unless they have left its group meanwhile.
    async fn copy_members(&self, members: &[VolumeName]) {
        let mut copied: Vec<Root> = Vec::new();
        for name in members {
            if copied.iter().all(|it| it.name != name.as_str()) {
                let mut pins = Vec::new();
                match Box::pin(self.copy_volume(name, &mut pins)).await {
                    Ok(roots) => copied.extend(roots),
                    Err(error) => self.fail(name.as_str(), &error),
                }
                for pin in pins {
                    // A pin that is not removed expires.
                    pin.release().await.ok();
                }
            }
            let is_live = |it: &Root| it.name == name.as_str() && it.state != State::Deleted;
            self.report.borrow_mut().volumes += u64::from(copied.iter().any(is_live));
        }
    }

    async fn copy_volume(
        &self,
        name: &VolumeName,
        pins: &mut Vec<ReadPin<W>>,
    ) -> Result<Vec<Root>, VolumeError> {
        Box::pin(self.await_flushed(name)).await?;
        let mut suspects = BTreeSet::new();
        for attempt in 0..ATTEMPTS_MAX {
            let stored = Box::pin(self.source.read_root(name)).await?;
            let stored = Box::new(stored.ok_or_else(|| vanished(name))?);
            let mut roots: Vec<Root> = match &stored.home {
                // In the copy it would have no owner, and look complete.
                _ if stored.root.is_unfinished() => return Ok(Vec::new()),
                _ if stored.root.state == State::Pending => return Ok(Vec::new()),
                Home::Group(it) => it.group.roots().map(released).collect(),
                Home::Own | Home::Forming(_) => vec![released(&stored.root)],
            };
            for root in roots.iter().filter(|_| attempt > 0) {
                // Without a pin, each attempt still keeps what it has copied.
                pins.extend(self.source.pin_cut(root, "glidefs backup").await);
            }
            let mut faults = Vec::new();
            for root in &roots {
                faults.push(Box::pin(self.copy_needs(root, &mut suspects)).await?);
            }
            let Some(faults) = faults.into_iter().collect::<Option<Vec<Faults>>>() else {
                continue;
            };
            let mut outcome = Ok(());
            for (root, faults) in roots.iter_mut().zip(&faults) {
                outcome = outcome.and(self.report_faults(root, faults));
            }
            outcome?;
            let group = match &stored.home {
                Home::Group(it) => Some(it.group.with(&roots, marked(it.group.nonce))),
                Home::Own | Home::Forming(_) => None,
            };
            for root in &roots {
                Box::pin(self.keep_previous(root)).await?;
            }
            Box::pin(self.put_roots(&roots, group.as_ref())).await?;
            let sound = roots.iter().zip(&faults).filter(|it| it.1.is_empty());
            self.sound
                .borrow_mut()
                .extend(sound.map(|it| it.0.name.clone()));
            return Ok(roots);
        }
        Err(VolumeError::Invalid(
            "its objects are deleted faster than they can be copied; let the backup write to the source store, so that it can pin them".to_owned(),
        ))
    }

    /// Returns `None` if the root must be read again.
    async fn copy_needs(
        &self,
        root: &Root,
        suspects: &mut BTreeSet<String>,
    ) -> Result<Option<Faults>, VolumeError> {
        if root.state == State::Deleted {
            return Ok(Some(Faults::new()));
        }
        let (reader, ancestors) = (Reader::of(self.source, root)?, &root.volumes[1..]);
        // A fork's references to its ancestors only shrink, so the copy has them once it has the fork.
        let is_new = self
            .copied_root(&root.name)
            .is_none_or(|it| it.volume != root.volume);
        let depth = match ancestors.iter().any(|it| is_new || self.has_lost(&it.name)) {
            true => Depth::Map,
            false => Depth::Ledger,
        };
        let copy = async |key: &str| Box::pin(self.copy_needed(&reader, key)).await;
        // They protect the fork's data from the collector of a server that uses the copy.
        for ancestor in ancestors {
            copy(&pin::key(&ancestor.name, Id(root.volume))).await?;
        }
        Box::pin(self.needs.check((&reader, root), depth, suspects, &copy)).await
    }

    /// Removes the new snapshots that the copy cannot have whole. Fails if that holds for the current data.
    fn report_faults(&self, root: &mut Root, faults: &Faults) -> Result<(), VolumeError> {
        let before = self.copied_root(&root.name);
        let before = before.filter(|it| it.volume == root.volume);
        for (snapshot, fault) in faults {
            let state = match snapshot {
                Some(snapshot) => format!("{}@{snapshot}", root.name),
                None => root.name.clone(),
            };
            if fault.is_copied {
                let why = format!(
                    "is damaged in the source, and `glidefs repair --from` heals it from this copy: {}",
                    fault.error
                );
                self.report.borrow_mut().failed.insert(state, why);
            } else {
                self.fail(&state, &fault.error);
                if !keep_copied(root, snapshot.as_deref(), before.as_ref()) {
                    return Err(fault.error.clone());
                }
            }
        }
        match faults.get(&None).filter(|it| !it.is_copied) {
            Some(fault) => Err(fault.error.clone()),
            None => Ok(()),
        }
    }
}

/// Replaces a damaged snapshot with the copy's version, which is older if it has been repacked, or else removes it. Returns `false`
/// if that version may need an ancestor that `root` has dropped.
fn keep_copied(root: &mut Root, snapshot: Option<&str>, before: Option<&Root>) -> bool {
    let mut all = root.snapshots.iter();
    let Some(at) = all.position(|it| Some(it.name.as_str()) == snapshot) else {
        return true;
    };
    let damaged = root.snapshots.remove(at);
    let Some(before) = before else {
        return true;
    };
    let Some(copied) = before.snapshots.iter().find(|it| it.id == damaged.id) else {
        return true;
    };
    root.snapshots.insert(at, copied.clone());
    let is_listed = |id| root.volumes.iter().any(|it| it.volume == id);
    *copied == damaged || before.volumes.iter().all(|it| is_listed(it.volume))
}

fn root_name(key: &str) -> Option<VolumeName> {
    VolumeName::parse(key.strip_prefix(VOLUMES)?.strip_suffix("/root")?).ok()
}

/// Fails if keys below `prefix` could be GlideFS's own.
pub(super) fn check_foreign(prefix: &str) -> Result<(), VolumeError> {
    let overlaps = |ours: &&str| ours.starts_with(prefix) || prefix.starts_with(ours);
    match [VOLUMES, GROUPS, KEYRING, MARKER].iter().any(overlaps) {
        true => Err(VolumeError::Invalid(format!(
            "the prefix `{prefix}` overlaps GlideFS's own objects; name another directory"
        ))),
        false => Ok(()),
    }
}

pub(super) async fn list(
    world: &impl World,
    store: &impl Store,
    prefix: &str,
) -> Result<Vec<Listed>, VolumeError> {
    let mut all: Vec<Listed> = Vec::new();
    loop {
        let page = retry::list(
            world,
            store,
            prefix,
            all.last().map(|it| it.key.as_str()),
            LIST_PAGE,
        )
        .await?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}
