//! Forks: volumes that start with another volume's contents without copying them (rule 20).
//!
//! ```text
//! pin the parent -> read the parent's root -> create the child's root
//!                       │ if its map references ancestors
//!                       └-> pin each, and reread the parent's root
//! ```
//!
//! With this order, the parent's collector either sees the pin or deletes only objects that the root read here no
//! longer references. A fork of a fork rereads the root, because the parent may have been deleted or flattened before
//! it was pinned. See `docs/internals/model.md`: `pin-after-root`, `pin-only-child`, `trusts-first-look`.

use std::cell::Cell;

use blockcache::Id;
use bytes::Bytes;
use futures_util::future::OptionFuture;
use world::store::Part;
use world::{StoreErrorKind, World};

use super::pins::PIN_READS_MAX;
use super::snapshots::fork_snapshot;
use crate::format::name::VolumeName;
use crate::format::pin::Pin;
use crate::format::root::{
    Content, NamedVolume, Parent, Root, RootOwner, State, Stored, VOLUMES_MAX,
};
use crate::journal::DurabilitySetting;
use crate::store::bucket::{Bucket, exists, vanished};
use crate::store::retry;
use crate::{Owner, RootView, VolumeError};

/// A fork as recorded by its pin on an ancestor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForkView {
    pub id: Id,
    pub name: String,
    /// The fork is a direct child of the pinned volume.
    pub is_direct: bool,
    /// Set if the pin cannot be decoded. Then only `id` is valid, and the pin may be a reader's.
    pub error: Option<String>,
}

/// An idempotent request to fork a volume.
#[derive(Clone, Debug)]
pub struct Fork {
    pub(crate) parent: VolumeName,
    snapshot: Option<String>,
    pub(crate) child: VolumeName,
    /// The child's volume id.
    pub(crate) id: Id,
    /// Nonce of the child's first root.
    nonce: Id,
    /// Nonce of the tombstone that the child replaces.
    over: Option<Id>,
    /// The original `id`, unchanged when the child replaces a tombstone.
    request: Id,
    /// The server that already has the fork open. If `None`, the first to open it becomes the owner.
    owner: Option<Owner>,
    pub(crate) inherits_journal: bool,
    /// The parent already has a pin for `id`.
    pub(super) is_pinned: bool,
}

/// Outcome of storing a live fork, which is open before its root exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Born {
    /// The root was created. The caller must check its current state.
    Made,
    /// The parent's root is missing. One response cannot distinguish accidental deletion from a transient fault.
    Orphan,
    /// The fork can never be created, for the given reason.
    Never(String),
}

impl Fork {
    /// `id` and `nonce` are random, or derived from the request so that retries match.
    pub fn new(
        parent: &str,
        snapshot: Option<String>,
        child: &str,
        id: Id,
        nonce: Id,
    ) -> Result<Self, VolumeError> {
        let (parent, child) = (VolumeName::parse(parent)?, VolumeName::parse(child)?);
        if parent == child {
            let text = format!("volume `{parent}` cannot become a fork of itself");
            return Err(VolumeError::Invalid(text));
        }
        Ok(Self {
            parent,
            snapshot,
            child,
            id,
            nonce,
            over: None,
            request: id,
            owner: None,
            inherits_journal: true,
            is_pinned: false,
        })
    }

    /// A server without a journal could not open a fork that has its parent's `ceph` durability.
    #[must_use]
    pub fn inheriting_journal(self, inherits_journal: bool) -> Self {
        Self {
            inherits_journal,
            ..self
        }
    }

    /// A fork that is already open, based on the snapshot that the parent's owner published for it.
    pub fn live(parent: &str, child: &str, id: Id, nonce: Id) -> Result<Self, VolumeError> {
        Self::new(parent, Some(fork_snapshot(id)), child, id, nonce)
    }

    /// Derives new ids for replacing a tombstone. An id is valid for only one state of the child's name. Once that
    /// state changes, no delayed request can create the child, so its pin can be deleted.
    pub(crate) fn over(&self, tomb: Id) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("glidefs 1 ids of a fork over a tombstone");
        for id in [self.id, self.nonce, tomb] {
            hasher.update(&id.0);
        }
        let hash = hasher.finalize();
        let (id, nonce) = hash.as_bytes().split_at(16);
        let half = |bytes: &[u8]| Id(*bytes.first_chunk().expect("16 of 32"));
        Self {
            id: half(id),
            nonce: half(nonce),
            over: Some(tomb),
            is_pinned: false,
            ..self.clone()
        }
    }

    pub(super) fn source_name(&self) -> String {
        match &self.snapshot {
            Some(snapshot) => format!("{}@{snapshot}", self.parent),
            None => self.parent.to_string(),
        }
    }

    /// The parent's ancestors that the child needs: those that the map references, or all when forking a snapshot.
    pub(crate) fn needs<'a>(&self, parent: &'a Root) -> impl Iterator<Item = &'a NamedVolume> {
        let live = self.snapshot.is_none();
        let others = parent.volumes.get(1..).unwrap_or_default().iter();
        others.filter(move |it| !live || it.unnamed_from.is_none())
    }

    /// Whether this request created `root`, with or without replacing a tombstone.
    pub(crate) fn is_of(&self, root: &Root) -> bool {
        let mut request = root.parent.iter().map(|parent| parent.request);
        request.any(|request| request == self.request.0)
    }

    pub(crate) fn pin(&self, cut: Option<(u64, u64)>) -> Pin {
        Pin {
            child: self.id.0,
            name: self.child.to_string(),
            cut,
            over: self.over.map(|nonce| nonce.0),
            reader: None,
        }
    }
}

impl<W: World> Bucket<W> {
    /// Forks the parent's published state. Costs four requests in three round trips regardless of size, plus two concurrent
    /// ones per ancestor. The child is detached, so the first node to open it becomes its owner.
    ///
    /// On error the pin remains, because a retried or delayed request may have progressed further. It can be deleted
    /// only when the child can no longer be created. Until then it only retains garbage.
    ///
    /// The child can replace a deleted volume of the same name that is no longer needed, for a few more requests.
    pub async fn fork(&self, fork: &Fork) -> Result<RootView, VolumeError> {
        let there = match Box::pin(self.fork_as(fork, None)).await {
            Ok(child) if child.root.state != State::Deleted => return Ok(child.view()),
            Ok(burned) => burned,
            Err(VolumeError::Exists { .. }) => {
                let there = self.read_root(&fork.child).await?;
                there.ok_or_else(|| vanished(&fork.child))?
            }
            // The pin exists with different contents, from a live fork that replaces a tombstone. Return that fork if
            // it is complete.
            Err(VolumeError::Store(error)) if error.kind == StoreErrorKind::Conflict => {
                return Box::pin(self.made(fork)).await?.ok_or(error.into());
            }
            Err(error) => return Err(error),
        };
        // No child with this id can be created now, so its pin can go. But a deleted child may still have readers, so
        // in that case `bury` removes the pin.
        let mut named = there.root.volumes.iter();
        let is_ours = there.root.volume == fork.id.0;
        if is_ours && named.any(|it| it.name == fork.parent.as_str()) {
            Box::pin(self.bury(fork.child.as_str(), &|_| {})).await?;
        } else {
            let key = fork.pin(None).key(fork.parent.as_str());
            retry::delete(self.world(), self.store(), &key).await?;
        }
        let is_same = fork.is_of(&there.root);
        match there.root.state {
            State::Deleted if is_same || there.root.volume == fork.id.0 => {
                Err(VolumeError::Invalid(format!(
                    "volume `{}` was deleted after this fork had begun: fork again, with a new request id",
                    fork.child
                )))
            }
            State::Deleted => {
                let tomb = Box::pin(self.vacant(&fork.child)).await?;
                let again = fork.over(Id(tomb.root.nonce));
                let child = Box::pin(self.fork_as(&again, Some(tomb))).await?;
                Ok(child.view())
            }
            _ if is_same => Ok(there.view()),
            _ => Err(exists(&fork.child)),
        }
    }

    /// The child, if an earlier request of the same fork made it. It may have been opened and written since.
    pub async fn made(&self, fork: &Fork) -> Result<Option<RootView>, VolumeError> {
        let there = self.read_root(&fork.child).await?;
        let made = there.filter(|it| it.root.state != State::Deleted && fork.is_of(&it.root));
        Ok(made.map(|it| it.view()))
    }

    /// Stores a fork that `owner` already has open. It is created owned, so other nodes can take it only by force.
    /// Idempotent, including across restarts.
    ///
    /// `begun` records what the first attempt found under the name: nothing, or a tombstone's nonce. The id is valid
    /// only for that state. Otherwise a delayed request from an earlier state could delete the pin.
    pub async fn bear(
        &self,
        fork: &Fork,
        owner: &Owner,
        begun: &Cell<Option<Option<Id>>>,
    ) -> Result<Born, VolumeError> {
        let fork = Fork {
            owner: Some(owner.clone()),
            ..fork.clone()
        };
        let never = |why: String| Ok(Born::Never(why));
        let (there, remains) = futures_util::future::join(
            Box::pin(self.read_root(&fork.child)),
            Box::pin(self.remains(&fork.child)),
        )
        .await;
        if let Some(error) = remains? {
            return never(error.to_string());
        }
        let tomb = match there? {
            None => None,
            Some(there) if there.root.volume == fork.id.0 => return Ok(born(&there)),
            Some(there) if there.root.state == State::Deleted => Some(there),
            Some(_) => return never(format!("another volume is now named `{}`", fork.child)),
        };
        let parent = match self.forkable(&fork).await {
            Ok(parent) => parent,
            Err(VolumeError::Vanished { .. }) => return Ok(Born::Orphan),
            Err(VolumeError::Invalid(_)) => {
                return never(format!("its parent `{}` is deleted", fork.parent));
            }
            Err(error) => return Err(error),
        };
        let mut listed = parent.root.snapshots.iter();
        if !listed.any(|it| it.id == fork.id.0) {
            return never(format!(
                "its parent `{}` has no snapshot of the forked cut",
                fork.parent
            ));
        }
        let over = tomb.map(|tomb| Id(tomb.root.nonce));
        if begun.get().is_some_and(|begun| begun != over) {
            return never(format!("the name `{}` was reused meanwhile", fork.child));
        }
        if self.is_pinned_over_another(&fork, over).await? {
            return never(format!("the name `{}` was reused meanwhile", fork.child));
        }
        begun.set(Some(over));
        match Box::pin(self.bear_over(&fork, over)).await {
            Ok(there) => Ok(born(&there)),
            Err(VolumeError::Vanished { .. }) => Ok(Born::Orphan),
            // The name is in use or the parent cannot be forked. Retrying will not help.
            Err(error @ (VolumeError::Needed { .. } | VolumeError::Invalid(_))) => {
                never(error.to_string())
            }
            Err(VolumeError::Exists { .. }) => {
                // An earlier attempt may have just replaced the tombstone.
                let there = self.read_root(&fork.child).await?;
                if let Some(there) = there.filter(|there| there.root.volume == fork.id.0) {
                    return Ok(born(&there));
                }
                // The collector deletes the pin once the parent has dropped the fork's snapshot.
                never(format!("another volume is now named `{}`", fork.child))
            }
            Err(error) => Err(error),
        }
    }

    /// Whether an earlier process pinned the parent for a different state of the child's name. Only the pin records
    /// this, and pinning again would conflict forever.
    async fn is_pinned_over_another(
        &self,
        fork: &Fork,
        over: Option<Id>,
    ) -> Result<bool, VolumeError> {
        let key = fork.pin(None).key(fork.parent.as_str());
        match retry::get(self.world(), self.store(), &key, Part::All).await {
            Ok(object) => {
                let pin = Pin::decode(&key, &object.bytes, self.root_mac())?;
                Ok(pin.over != over.map(|over| over.0))
            }
            Err(error) if error.kind == StoreErrorKind::NotFound => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates the child in place of the tombstone with nonce `over`. If `None`, the name must be unused.
    async fn bear_over(&self, fork: &Fork, over: Option<Id>) -> Result<Stored, VolumeError> {
        if over.is_none() {
            return Box::pin(self.fork_as(fork, None)).await;
        }
        let vacant = Box::pin(self.vacant(&fork.child)).await?;
        if over != Some(Id(vacant.root.nonce)) {
            return Err(changed(fork));
        }
        let fork = Fork {
            over,
            ..fork.clone()
        };
        Box::pin(self.fork_as(&fork, Some(vacant))).await
    }

    /// Makes one attempt to create the child in place of `tomb`. If `None`, the name must be unused.
    async fn fork_as(&self, fork: &Fork, tomb: Option<Stored>) -> Result<Stored, VolumeError> {
        let ancestry = self.check_parent(fork).await?;
        #[cfg(feature = "planted")]
        let early = if self.is_planted(crate::Planted::PinAfterRoot) {
            let early = Box::pin(self.forkable(fork)).await?;
            // Long enough for the owner to publish and collect; a process may be paused anywhere.
            let mut chance = [0; 1];
            self.world().fill_random(&mut chance);
            let pause = std::time::Duration::from_millis(20) * u32::from(chance[0]);
            self.world().sleep(pause).await;
            Some(early)
        } else {
            None
        };
        let (stored, remains) = futures_util::future::join(
            Box::pin(self.pin_lineage(fork, &ancestry)),
            // A live fork has looked already.
            OptionFuture::from(
                (tomb.is_none() && fork.owner.is_none())
                    .then(|| Box::pin(self.remains(&fork.child))),
            ),
        )
        .await;
        if let Some(error) = remains.transpose()?.flatten() {
            // Every attempt ends here. A pin would have the collector write a tombstone in place of the lost root.
            retry::delete(
                self.world(),
                self.store(),
                &fork.pin(None).key(fork.parent.as_str()),
            )
            .await?;
            return Err(error);
        }
        let stored = stored?;
        #[cfg(feature = "planted")]
        let stored = early
            .filter(|it| fork.needs(&it.root).next().is_none())
            .unwrap_or(stored);
        let root = self.forked(fork, &stored.root)?;
        let child = match tomb {
            None => Box::pin(self.create_root(&fork.child, root)).await,
            Some(tomb) => {
                let root = root.over(&tomb.root);
                Box::pin(self.reuse(&fork.child, &tomb, root)).await
            }
        }?;
        self.parents().opened(&child.root);
        Ok(child)
    }

    /// Lists up to `count_max` forks with ids after `after`. For operator commands: each costs a GET. An
    /// undecodable pin does not stop the listing, but it does block garbage collection.
    pub async fn forks_after(
        &self,
        parent: &str,
        after: Option<Id>,
        count_max: usize,
    ) -> Result<Vec<ForkView>, VolumeError> {
        let parent = VolumeName::parse(parent)?;
        let folder = format!("{}pins/", parent.prefix());
        let mut after = after.map(|id| format!("{folder}{id}"));
        let mut forks = Vec::new();
        while forks.len() < count_max {
            let (world, store, wanted) = (
                self.world(),
                self.store(),
                (count_max - forks.len()).min(PIN_READS_MAX),
            );
            let mut page = retry::list(world, store, &folder, after.as_deref(), wanted).await?;
            // A collector's markers sort after all pins.
            page.retain(|it| !it.key[folder.len()..].starts_with('~'));
            let objects = futures_util::future::join_all(
                page.iter()
                    .map(|it| retry::get(world, store, &it.key, Part::All)),
            )
            .await;
            for (world::Listed { key, .. }, object) in page.iter().zip(objects) {
                match object {
                    Ok(object) => {
                        let pin = Pin::decode(key, &object.bytes, self.root_mac());
                        forks.extend(pinned_fork(&key[folder.len()..], pin));
                    }
                    // Removed meanwhile.
                    Err(error) if error.kind == StoreErrorKind::NotFound => {}
                    Err(error) => return Err(error.into()),
                }
            }
            if page.len() < wanted {
                break;
            }
            after = page.pop().map(|it| it.key);
        }
        Ok(forks)
    }

    /// Reads the parent's root and checks that it can be forked.
    pub(super) async fn forkable(&self, fork: &Fork) -> Result<Stored, VolumeError> {
        let stored = self.read_root(&fork.parent).await?;
        let stored = stored.ok_or_else(|| vanished(&fork.parent))?;
        match stored.root.state {
            State::Open | State::Detached => Ok(stored),
            State::Pending | State::Suspended | State::Deleted => {
                let state = crate::VolumeState::from(stored.root.state);
                let text = format!("volume `{}` cannot be forked: it is {state:?}", fork.parent);
                Err(VolumeError::Invalid(text))
            }
        }
    }

    pub(crate) async fn put_pin(&self, of: &str, pin: &Pin) -> Result<(), VolumeError> {
        let body = Bytes::from(pin.encode(self.root_mac()));
        let key = pin.key(of);
        Ok(retry::create(self.world(), self.store(), &key, body).await?)
    }

    /// The child's first root.
    pub(crate) fn forked(&self, fork: &Fork, parent: &Root) -> Result<Root, VolumeError> {
        let (size_bytes, content, snapshot) = source(fork, parent)?;
        if parent.volumes.len() == VOLUMES_MAX {
            return Err(VolumeError::Invalid(format!(
                "volume `{}` has reached the limit of {VOLUMES_MAX} volumes in a fork chain: copy it into a new volume",
                fork.parent
            )));
        }
        let mut root = self.empty_root(&fork.child, fork.id, size_bytes);
        // The child may start from an old snapshot, so assume that its map references all of these.
        let named = parent.volumes.iter().take(1).chain(fork.needs(parent));
        let named = named.map(|named| NamedVolume {
            unnamed_from: None,
            ..named.clone()
        });
        root.volumes.extend(named);
        root.parent = Some(Parent {
            volume: parent.volume,
            name: parent.name.clone(),
            snapshot,
            cut_epoch: content.cut_epoch,
            cut_seq: content.cut_seq,
            request: fork.request.0,
        });
        root.content = Content {
            cut_epoch: root.epoch,
            ..content
        };
        // The child's guest boots like the parent's, so inherit the boot object. It is not pinned: once it is deleted,
        // the fork reads on demand.
        let boot = parent.boot.as_ref();
        let is_named = |id| root.volumes.iter().any(|named| named.volume == id);
        root.boot = boot.filter(|it| is_named(it.object.volume)).copied();
        root.durability = match parent.durability {
            Some(DurabilitySetting::Ceph(_)) if !fork.inherits_journal => {
                tracing::warn!(fork = %fork.child, "the source has `ceph` durability, but this server has no journal pool, so the fork does not");
                None
            }
            Some(DurabilitySetting::Local) => None,
            other => other.map(DurabilitySetting::without_session),
        };
        root.state = State::Detached;
        if let Some(owner) = &fork.owner {
            root.owner = Some(RootOwner::new(owner));
            root.state = State::Open;
        }
        root.nonce = fork.nonce.0;
        Ok(root)
    }
}

/// Describes the fork that a pin belongs to. `None` for a read pin or an object that is not a pin.
fn pinned_fork(name: &str, pin: Result<Pin, VolumeError>) -> Option<ForkView> {
    match pin {
        Ok(pin) => {
            let fork = ForkView {
                id: Id(pin.child),
                name: pin.name,
                is_direct: pin.cut.is_none(),
                error: None,
            };
            pin.reader.is_none().then_some(fork)
        }
        Err(error) => Some(ForkView {
            id: id_of(name)?,
            name: String::new(),
            is_direct: false,
            error: Some(error.to_string()),
        }),
    }
}

/// Parses an id from a key: 32 lowercase hex digits.
fn id_of(name: &str) -> Option<Id> {
    let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let is_id = name.len() == 32 && name.bytes().all(is_digit);
    let number = u128::from_str_radix(name, 16).ok().filter(|_| is_id)?;
    Some(Id(number.to_be_bytes()))
}

fn born(there: &Stored) -> Born {
    match there.root.state {
        State::Deleted => Born::Never(format!("it was deleted as `{}`", there.root.name)),
        _ => Born::Made,
    }
}

pub(crate) fn changed(fork: &Fork) -> VolumeError {
    let name = fork.parent.to_string();
    VolumeError::Changed { name }
}

/// The child's initial size and content, and the id of the source snapshot, if any.
pub(crate) fn source(
    fork: &Fork,
    parent: &Root,
) -> Result<(u64, Content, Option<[u8; 16]>), VolumeError> {
    parent.check_finished()?;
    let Some(snapshot) = &fork.snapshot else {
        return Ok((parent.size_bytes, parent.content.clone(), None));
    };
    let found = parent.snapshots.iter().find(|it| it.name == *snapshot);
    let found = found.ok_or_else(|| {
        let text = format!(
            "`{0}` has no snapshot `{snapshot}`; `glidefs snapshot list {0}` shows them",
            fork.parent
        );
        VolumeError::Invalid(text)
    })?;
    Ok((found.size_bytes, found.content.clone(), Some(found.id)))
}
