//! Copies a prefix to a second store, incrementally and while its volumes are in use. Objects stay encrypted, and forks keep
//! sharing them.
//!
//! A root is written only after everything that it references. Nothing that a current root references is ever deleted, so
//! the copy is complete if the source's root was the same before and after its objects were copied. A fork's references
//! to its ancestors only shrink, so one earlier pass over all objects covers those.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use blockcache::Id;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use world::store::Part;
use world::sync::Semaphore;
use world::{Listed, Object, Store, StoreErrorKind, World};

use super::bucket::load_map;
use super::reader::{Reader, Volumes};
use super::retry;
use crate::crypto::keyring::Keyring;
use crate::format::container::Kind;
use crate::format::name::object_key;
use crate::format::name::{KEYRING, VOLUMES, VolumeName};
use crate::format::root::Stored;
use crate::format::root::{Home, Root, State};
use crate::gc::ledger_store::entries;
use crate::group::Phase;
use crate::group::{self, GROUPS, Group};
use crate::{Bucket, VolumeError};

/// Identifies a prefix as a backup. It has the source's marker, if any, and a line with the source's ID. So neither another
/// store nor a restored copy of this one can overwrite the backup.
const MARKER: &str = "backup";
/// Starts the nonce of each copied root. Any other nonce means that a server has used the backup.
const NONCE_MARK: &[u8] = b"backup";
const LIST_PAGE: usize = 1000;
const COPIES_MAX: usize = 8;
/// Roots that are read, and volumes that are checked, at a time.
const VOLUMES_MAX: usize = 16;
/// A volume that is published during this many attempts in a row keeps its previous copy.
const ATTEMPTS_MAX: u32 = 20;

#[derive(Debug, Clone, Default, Serialize)]
pub struct BackupReport {
    pub volumes: u64,
    pub copied_objects: u64,
    pub copied_bytes: u64,
    pub deleted_objects: u64,
    /// Volumes that keep their previous copy, with the cause.
    pub failed: BTreeMap<String, String>,
}

struct Backup<'a, W: World, T> {
    source: &'a Bucket<W>,
    target: &'a T,
    /// The size of each object in the target, and whether this run saw it in the source.
    present: RefCell<BTreeMap<String, (u64, bool)>>,
    /// The target's keyring and roots.
    mutable: RefCell<BTreeMap<String, Object>>,
    report: RefCell<BackupReport>,
    /// Bounds the objects in memory.
    copies: Semaphore,
    /// Changes of membership are written one at a time, because they share objects.
    regrouping: Semaphore,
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

    /// Like [`Self::back_up`], and also copies the objects of other programs below `prefixes`. Such an object is copied
    /// again if its size changes, and is never deleted from the copy.
    pub async fn back_up_with(
        &self,
        target: &impl Store,
        prefixes: &[String],
        progress: &dyn Fn(&BackupReport),
    ) -> Result<BackupReport, VolumeError> {
        prefixes.iter().try_for_each(|it| check_foreign(it))?;
        let backup = Backup {
            source: self,
            target,
            present: RefCell::default(),
            mutable: RefCell::default(),
            report: RefCell::default(),
            copies: Semaphore::new(COPIES_MAX),
            regrouping: Semaphore::new(1),
            progress,
        };
        Box::pin(backup.begin()).await?;
        for prefix in prefixes {
            Box::pin(backup.copy_objects(prefix)).await?;
        }
        // The bulk goes first, so that the volumes are listed and copied close together in time.
        Box::pin(backup.copy_objects(VOLUMES)).await?;
        // By the key of the object that holds their roots.
        let mut volumes = BTreeMap::<String, Vec<(VolumeName, [u8; 16])>>::new();
        let names = list(self.world(), self.store(), VOLUMES)
            .await?
            .into_iter()
            .filter_map(|it| root_name(&it.key));
        let mut roots = stream::iter(names)
            .map(async |name| (Box::pin(self.read_root(&name)).await, name))
            .buffered(VOLUMES_MAX);
        while let Some((root, name)) = roots.next().await {
            match root {
                Ok(Some(Stored { root, .. })) if root.state != State::Pending => {
                    let key = root
                        .group
                        .map_or_else(|| name.root_key(), |it| group::key(Id(it.id)));
                    volumes.entry(key).or_default().push((name, root.volume));
                }
                Ok(_) => {}
                Err(error) => backup.fail(&name, &error),
            }
        }
        Box::pin(backup.copy_objects(VOLUMES)).await?;
        stream::iter(volumes.values())
            .for_each_concurrent(VOLUMES_MAX, |it| Box::pin(backup.copy_members(it)))
            .await;
        // A previous copy that was kept may still need any of the old objects.
        if backup.report.borrow().failed.is_empty() {
            backup
                .delete_obsolete(volumes.values().flatten().map(|it| it.0.as_str()).collect())
                .await?;
        }
        Ok(backup.report.take())
    }
}

impl<W: World, T: Store> Backup<'_, W, T> {
    /// Claims the target, and copies the keyring.
    async fn begin(&self) -> Result<(), VolumeError> {
        let (world, source) = (self.source.world(), self.source.store());
        let keyring = retry::get(world, source, KEYRING, Part::All).await?.bytes;
        let (Keyring::Plain { prefix } | Keyring::Password { prefix, .. }) =
            Keyring::decode(&keyring)?;
        let inherited = match retry::get(world, source, MARKER, Part::All).await {
            Err(error) if error.kind == StoreErrorKind::NotFound => Bytes::new(),
            found => found?.bytes,
        };
        let line = format!("GlideFS backup of store {}\n", Id(prefix));
        Box::pin(self.inspect_target([&inherited, line.as_bytes()].concat().into())).await?;
        self.put(KEYRING, keyring).await
    }

    async fn inspect_target(&self, marker: Bytes) -> Result<(), VolumeError> {
        let (world, mac) = (self.source.world(), self.source.root_mac());
        let refuse = |why: String| {
            VolumeError::Invalid(format!(
                "cannot back up to this store: {why}; choose an empty prefix"
            ))
        };
        let listed = list(world, self.target, "").await?;
        match listed.first().map(|it| &it.key) {
            None => {
                retry::create(world, self.target, MARKER, marker).await?;
            }
            Some(key) if !listed.iter().any(|it| it.key == MARKER) => {
                return Err(refuse(format!("it has other data, such as `{key}`")));
            }
            Some(_) => {
                if retry::get(world, self.target, MARKER, Part::All)
                    .await?
                    .bytes
                    != marker
                {
                    return Err(refuse("it is the backup of another store".to_owned()));
                }
            }
        }
        let inspected = stream::iter(listed).map(async |Listed { key, size }| {
            let (name, group) = (
                root_name(&key),
                key.strip_prefix(GROUPS)
                    .and_then(|it| u128::from_str_radix(it, 16).ok()),
            );
            if name.is_none() && group.is_none() && key != KEYRING {
                self.present.borrow_mut().insert(key, (size, false));
                return Ok(());
            }
            let object = retry::get(world, self.target, &key, Part::All).await?;
            let nonce = match (name, group) {
                (Some(name), _) => Root::decode(&name, &object.bytes, mac).map(|it| it.nonce),
                (_, Some(id)) => {
                    Group::decode(Id(id.to_be_bytes()), &object.bytes, mac).map(|it| it.nonce)
                }
                _ => Ok(marked([0; 16])),
            };
            if !nonce
                .map_err(|error| refuse(error.to_string()))?
                .starts_with(NONCE_MARK)
            {
                return Err(refuse(format!(
                    "a server has changed `{key}` since the last backup"
                )));
            }
            self.mutable.borrow_mut().insert(key, object);
            Ok(())
        });
        inspected.buffer_unordered(VOLUMES_MAX).try_collect().await
    }

    fn fail(&self, name: &VolumeName, error: &VolumeError) {
        self.report
            .borrow_mut()
            .failed
            .insert(name.to_string(), error.to_string());
    }

    /// Copying one member copies the others, unless they have left its group meanwhile.
    async fn copy_members(&self, members: &[(VolumeName, [u8; 16])]) {
        let mut copied: Vec<Root> = Vec::new();
        for (name, id) in members {
            if copied.iter().all(|it| it.volume != *id) {
                match Box::pin(self.copy_volume(name, *id)).await {
                    Ok(roots) => copied.extend(roots),
                    Err(error) => self.fail(name, &error),
                }
            }
            self.report.borrow_mut().volumes += u64::from(
                copied
                    .iter()
                    .any(|it| it.volume == *id && it.state != State::Deleted),
            );
        }
    }

    async fn copy_volume(&self, name: &VolumeName, id: [u8; 16]) -> Result<Vec<Root>, VolumeError> {
        let source = self.source;
        let read = async || {
            let stored = Box::pin(source.read_root(name))
                .await?
                .filter(|it| it.root.volume == id)
                .map(Box::new);
            stored.ok_or_else(|| {
                VolumeError::Invalid("it was replaced during the backup; run it again".to_owned())
            })
        };
        for _ in 0..ATTEMPTS_MAX {
            let stored = read().await?;
            let roots: Vec<Root> = match &stored.home {
                Home::Group(it) => it.group.roots().map(released).collect(),
                Home::Own | Home::Forming(_) => vec![released(&stored.root)],
            };
            let mut complete = Ok(());
            for root in &roots {
                Box::pin(self.copy_objects(&format!("{VOLUMES}{}/", root.name))).await?;
                complete = complete.and(Box::pin(self.check_complete(root)).await);
            }
            if !read().await?.is_same_as(&stored) {
                continue;
            }
            complete?;
            let group = match &stored.home {
                Home::Group(it) => Some(it.group.with(&roots, marked(it.group.nonce))),
                Home::Own | Home::Forming(_) => None,
            };
            return Box::pin(self.put_roots(&roots, group.as_ref()))
                .await
                .map(|()| roots);
        }
        Err(VolumeError::Invalid(
            "it changes faster than it can be copied; run the backup at a quieter time".to_owned(),
        ))
    }

    /// While the membership in the target changes, the old and new groups are dissolved there. So an interrupted backup
    /// never leaves a volume with two authoritative roots.
    async fn put_roots(&self, roots: &[Root], group: Option<&Group>) -> Result<(), VolumeError> {
        let mac = self.source.root_mac();
        let put_group = async |group: &Group, phase| {
            let bytes = Group {
                phase,
                ..group.clone()
            }
            .encode(mac)?;
            self.put(&group::key(Id(group.id)), bytes.into()).await
        };
        let names = roots
            .iter()
            .map(|it| VolumeName::parse(&it.name))
            .collect::<Result<Vec<_>, _>>()?;
        let (mut _turn, id) = (None, group.map(|it| it.id));
        if names
            .iter()
            .any(|it| self.copied_group(it).map(|it| it.id) != id)
        {
            if names.iter().any(|it| self.copied_group(it).is_some()) {
                _turn = Some(self.regrouping.acquire().await);
            }
            for old in names
                .iter()
                .filter_map(|it| self.copied_group(it))
                .chain(group.cloned())
            {
                put_group(&old, Phase::Dissolved).await?;
            }
        } else if let Some(group) = group {
            return put_group(group, Phase::Formed).await;
        }
        for (name, root) in names.iter().zip(roots) {
            let root = Root {
                group: group.map(Group::reference),
                ..root.clone()
            };
            self.put(&name.root_key(), root.encode(mac).into()).await?;
        }
        match group {
            Some(group) => put_group(group, Phase::Formed).await,
            None => Ok(()),
        }
    }

    /// The group that the volume's root in the target refers to.
    fn copied_group(&self, name: &VolumeName) -> Option<Group> {
        let (objects, mac) = (self.mutable.borrow(), self.source.root_mac());
        let id = Id(
            Root::decode(name, &objects.get(&name.root_key())?.bytes, mac)
                .ok()?
                .group?
                .id,
        );
        Group::decode(id, &objects.get(&group::key(id))?.bytes, mac).ok()
    }

    /// Fails if the source has lost an object of `root`, whose copy may be the only one left. Also keeps the copies of the
    /// older objects that a snapshot or fork may need.
    async fn check_complete(&self, root: &Root) -> Result<(), VolumeError> {
        let (source, name) = (self.source, VolumeName::parse(&root.name)?);
        let (prefix, pins) = (name.prefix(), format!("{}pins/", name.prefix()));
        let has_pins = self
            .present
            .borrow()
            .range(pins.clone()..)
            .take_while(|it| it.0.starts_with(&pins))
            .any(|(_, (_, seen))| *seen);
        if root.state == State::Deleted {
            let mut present = self.present.borrow_mut();
            let copies = present
                .range_mut(prefix.clone()..)
                .take_while(|it| it.0.starts_with(&prefix));
            copies
                .filter(|it| has_pins && !it.0.starts_with(&pins))
                .for_each(|(_, (_, seen))| *seen = true);
            return Ok(());
        }
        let reader = Reader {
            bucket: source.clone(),
            volumes: Volumes::new(root, source.prefix_keys())?.into(),
            cache: None,
            inline: root.content.inline.clone(),
        };
        let ledger = load_map(&reader, root.content.map.as_ref()).await?.ledger;
        let table = entries(&reader, &ledger).await?;
        let key = |kind: Kind, epoch, id| {
            object_key(&root.name, kind.folder(), blockcache::Epoch(epoch), Id(id))
        };
        let snapshots = root.snapshots.iter().map(|it| it.content.cut_seq).collect();
        for dead in table
            .dead
            .iter()
            .filter(|it| has_pins || it.is_held(&snapshots))
        {
            self.present
                .borrow_mut()
                .entry(key(dead.kind, dead.epoch, dead.id))
                .and_modify(|(_, seen)| *seen = true);
        }
        let tail = root
            .content
            .stored_tail()
            .iter()
            .map(|it| (Kind::Segment, it.object))
            .filter(|it| it.1.volume == root.volume);
        let named = tail
            .chain(ledger.chunks.iter().map(|it| (Kind::Ledger, it.object)))
            .map(|(kind, it)| key(kind, it.epoch, it.id));
        let mut needed = named.chain(table.live.iter().map(|it| key(it.kind, it.epoch, it.id)));
        match needed.find(|key| self.present.borrow().get(key).is_none_or(|(_, seen)| !seen)) {
            Some(key) => Err(VolumeError::Missing {
                key,
                root: name.root_key(),
            }),
            None => Ok(()),
        }
    }

    async fn copy_objects(&self, prefix: &str) -> Result<(), VolumeError> {
        let (world, source, target) = (self.source.world(), self.source.store(), self.target);
        let mut missing = list(world, source, prefix).await?;
        for it in missing.iter().filter(|_| !prefix.starts_with(VOLUMES)) {
            if self
                .present
                .borrow()
                .get(&it.key)
                .is_some_and(|copy| copy.0 != it.size)
            {
                retry::delete(world, target, &it.key).await?;
                self.present.borrow_mut().remove(&it.key);
            }
        }
        missing.retain(|it| {
            root_name(&it.key).is_none()
                && !crate::format::hint::is_key(&it.key)
                && self
                    .present
                    .borrow_mut()
                    .get_mut(&it.key)
                    .map(|(_, seen)| *seen = true)
                    .is_none()
        });
        let copy = async |it: Listed| match retry::get(
            world,
            source,
            &it.key,
            if it.size == 0 {
                Part::All
            } else {
                Part::Suffix(it.size)
            },
        )
        .await
        {
            Err(error) if error.kind == StoreErrorKind::NotFound => Ok(None),
            object => retry::create(world, target, &it.key, object?.bytes)
                .await
                .map(|()| Some(it)),
        };
        let mut copies = stream::iter(missing)
            .map(async |it| {
                let _permit = self.copies.acquire().await;
                Box::pin(copy(it)).await
            })
            .buffer_unordered(COPIES_MAX);
        while let Some(copied) = copies.next().await {
            let Some(Listed { key, size }) = copied? else {
                continue;
            };
            self.present.borrow_mut().insert(key, (size, true));
            let mut report = self.report.borrow_mut();
            report.copied_objects += 1;
            report.copied_bytes += size;
            (self.progress)(&report);
        }
        Ok(())
    }

    /// Fails if a server or another backup has written the object since [`Self::inspect_target`].
    async fn put(&self, key: &str, bytes: Bytes) -> Result<(), VolumeError> {
        let old = self
            .mutable
            .borrow()
            .get(key)
            .map(|it| (it.bytes == bytes, it.etag.clone()));
        if matches!(old, Some((true, _))) {
            return Ok(());
        }
        // Repeating a conditional write is safe: if the first one arrived, the second fails.
        let etag = retry::read(self.source.world(), async || match &old {
            Some((_, etag)) => self.target.replace(key, etag, bytes.clone()).await,
            None => self.target.create(key, bytes.clone()).await,
        })
        .await?;
        self.mutable.borrow_mut().insert(
            key.to_owned(),
            Object {
                size: bytes.len() as u64,
                bytes,
                etag,
            },
        );
        Ok(())
    }

    async fn delete_obsolete(&self, copied: BTreeSet<&str>) -> Result<(), VolumeError> {
        // A source that has lost whole volumes is damaged, and may have lost objects too.
        if self
            .mutable
            .borrow()
            .keys()
            .filter_map(|it| root_name(it))
            .any(|it| !copied.contains(it.as_str()))
        {
            return Ok(());
        }
        let present = self.present.take();
        let obsolete = present
            .iter()
            .filter(|(key, (_, seen))| !seen && key.starts_with(VOLUMES));
        let mut deletes = stream::iter(obsolete)
            .map(|(key, _)| retry::delete(self.source.world(), self.target, key))
            .buffer_unordered(COPIES_MAX);
        while deletes.try_next().await?.is_some() {
            self.report.borrow_mut().deleted_objects += 1;
        }
        Ok(())
    }
}

/// The root as any node may open it, without the source's journal.
fn released(root: &Root) -> Root {
    let mut root = Root {
        owner: None,
        nonce: marked(root.nonce),
        ..root.clone()
    };
    if root.state == State::Open {
        root.state = State::Detached;
    }
    root.end_journal_session();
    root
}

fn marked(mut nonce: [u8; 16]) -> [u8; 16] {
    nonce[..NONCE_MARK.len()].copy_from_slice(NONCE_MARK);
    nonce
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
