//! The mutable objects of the copy: its marker, keyring, roots and groups. Each is replaced by compare-and-swap, so a
//! backup never overwrites what a server or another backup has written.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use blockcache::Id;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use world::store::Part;
use world::sync::Semaphore;
use world::{Listed, Object, Store, StoreErrorKind, World};

use super::objects::Entry;
use super::{Backup, MARKER, VOLUMES_MAX, list, root_name};
use crate::VolumeError;
use crate::crypto::keyring::Keyring;
use crate::format::name::{KEYRING, VolumeName};
use crate::format::root::{Root, State};
use crate::group::{self, GROUPS, Group, Phase};
use crate::store::retry;

/// Starts the nonce of each copied root. Any other nonce means that a server has used the backup.
const NONCE_MARK: &[u8] = b"backup";

#[derive(Debug)]
pub(super) struct CopiedRoots {
    pub(super) objects: RefCell<BTreeMap<String, Object>>,
    /// The minimal tombstones, which are not in `objects` until they are needed.
    unread: RefCell<BTreeSet<VolumeName>>,
    /// Changes of membership are written one at a time, because they share objects.
    regrouping: Semaphore,
    /// By volume. Volumes that join a group during the run are each copied with all of its members.
    writing: RefCell<BTreeMap<String, Rc<Semaphore>>>,
}

impl Default for CopiedRoots {
    fn default() -> Self {
        Self {
            objects: RefCell::default(),
            unread: RefCell::default(),
            regrouping: Semaphore::new(1),
            writing: RefCell::default(),
        }
    }
}

impl CopiedRoots {
    /// Sorted by name, so that two callers cannot deadlock.
    fn locks(&self, roots: &[Root]) -> Vec<Rc<Semaphore>> {
        let (names, mut all) = (
            BTreeSet::from_iter(roots.iter().map(|it| it.name.clone())),
            self.writing.borrow_mut(),
        );
        names
            .into_iter()
            .map(|name| {
                Rc::clone(
                    all.entry(name)
                        .or_insert_with(|| Rc::new(Semaphore::new(1))),
                )
            })
            .collect()
    }
}

impl<W: World, T: Store> Backup<'_, W, T> {
    /// Claims the target, and copies the keyring.
    pub(super) async fn begin(&self) -> Result<(), VolumeError> {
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
        Box::pin(self.read_retention()).await?;
        self.put(KEYRING, keyring).await
    }

    async fn inspect_target(&self, marker: Bytes) -> Result<(), VolumeError> {
        let world = self.source.world();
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
                    return Err(refuse("it is the backup of another store"));
                }
            }
        }
        let (is_minimal, mut mutable) = (self.source.minimal_test(), Vec::new());
        for Listed { key, size } in listed {
            match root_name(&key) {
                Some(name) if is_minimal(&name, size) => {
                    self.roots.unread.borrow_mut().insert(name);
                }
                None if group_id(&key).is_none() && key != KEYRING => {
                    self.objects.borrow_mut().insert(key, Entry::in_copy(size));
                }
                _ => mutable.push(key),
            }
        }
        self.read_all(mutable).await
    }

    /// Reads the copy's minimal tombstones of these names.
    pub(super) async fn read_tombstones(
        &self,
        names: &BTreeSet<VolumeName>,
    ) -> Result<(), VolumeError> {
        let unread = self.roots.unread.take();
        self.read_all(
            unread
                .intersection(names)
                .map(VolumeName::root_key)
                .collect(),
        )
        .await
    }

    /// Reads mutable objects of the copy, and fails if a server has written one.
    async fn read_all(&self, keys: Vec<String>) -> Result<(), VolumeError> {
        let (world, mac) = (self.source.world(), self.source.root_mac());
        let inspected = stream::iter(keys).map(async |key| {
            let object = retry::get(world, self.target, &key, Part::All).await?;
            let nonce = match (root_name(&key), group_id(&key)) {
                (Some(name), _) => Root::decode(&name, &object.bytes, mac).map(|it| it.nonce),
                (_, Some(id)) => Group::decode(id, &object.bytes, mac).map(|it| it.nonce),
                _ => Ok(marked([0; 16])),
            };
            let is_ours = match nonce {
                // The marker shows that this is our copy, so the run replaces the object.
                Err(VolumeError::Damaged { .. }) => true,
                nonce => nonce
                    .map_err(|error| refuse(&error))?
                    .starts_with(NONCE_MARK),
            };
            if !is_ours {
                return Err(refuse(format!(
                    "a server has changed `{key}` since the last backup"
                )));
            }
            self.roots.objects.borrow_mut().insert(key, object);
            Ok(())
        });
        inspected.buffer_unordered(VOLUMES_MAX).try_collect().await
    }

    /// While the membership in the target changes, the old and new groups are dissolved there. So an interrupted backup
    /// never leaves a volume with two authoritative roots.
    pub(super) async fn put_roots(
        &self,
        roots: &[Root],
        group: Option<&Group>,
    ) -> Result<(), VolumeError> {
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
        let (locks, mut held) = (self.roots.locks(roots), Vec::new());
        for lock in &locks {
            held.push(lock.acquire().await);
        }
        let (mut _turn, id) = (None, group.map(|it| it.id));
        if names
            .iter()
            .any(|it| self.copied_group(it).map(|it| it.id) != id)
        {
            if names.iter().any(|it| self.copied_group(it).is_some()) {
                _turn = Some(self.roots.regrouping.acquire().await);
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
        let (objects, mac) = (self.roots.objects.borrow(), self.source.root_mac());
        let id = Id(
            Root::decode(name, &objects.get(&name.root_key())?.bytes, mac)
                .ok()?
                .group?
                .id,
        );
        Group::decode(id, &objects.get(&group::key(id))?.bytes, mac).ok()
    }

    /// The volume's root in the copy, without a reference to its group.
    pub(super) fn copied_root(&self, name: &str) -> Option<Root> {
        let name = VolumeName::parse(name).ok()?;
        let group = self.copied_group(&name);
        let member = group.and_then(|it| it.roots().find(|it| it.name == name.as_str()).cloned());
        let root = member.or_else(|| {
            let objects = self.roots.objects.borrow();
            let bytes = &objects.get(&name.root_key())?.bytes;
            Root::decode(&name, bytes, self.source.root_mac()).ok()
        })?;
        Some(Root {
            group: None,
            ..root
        })
    }

    /// Fails if a server or another backup has written the object since [`Self::inspect_target`].
    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<(), VolumeError> {
        let old = self
            .roots
            .objects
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
        self.roots.objects.borrow_mut().insert(
            key.to_owned(),
            Object {
                size: bytes.len() as u64,
                bytes,
                etag,
            },
        );
        Ok(())
    }
}

fn refuse(why: impl std::fmt::Display) -> VolumeError {
    VolumeError::Invalid(format!(
        "cannot back up to this store: {why}; choose an empty prefix"
    ))
}

fn group_id(key: &str) -> Option<Id> {
    let id = u128::from_str_radix(key.strip_prefix(GROUPS)?, 16).ok()?;
    Some(Id(id.to_be_bytes()))
}

/// The root as any node may open it, without the source's journal.
pub(super) fn released(root: &Root) -> Root {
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

pub(super) fn marked(mut nonce: [u8; 16]) -> [u8; 16] {
    nonce[..NONCE_MARK.len()].copy_from_slice(NONCE_MARK);
    nonce
}
