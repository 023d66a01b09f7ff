//! Lists a volume's pins to find the cuts that garbage collection must keep (rule 20), and cleans up after crashed fork
//! attempts.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blockcache::Id;
use futures_util::{StreamExt, stream};
use world::store::Part;
use world::{Instant, StoreErrorKind, World};

use crate::VolumeError;
use crate::format::name::VolumeName;
use crate::format::pin::Pin;
use crate::format::root::{Root, State, Stored};
use crate::store::bucket::Bucket;
use crate::store::retry;

/// Name prefix of listing markers (see `put_marker`). Sorts after the hexadecimal pin ids.
const MARKER: &str = "~";
/// Maximum fork names kept per listing, for display.
const SHOWN_MAX: usize = 8;
/// An operation on a fork reads all the pins of an ancestor only up to this number.
pub(crate) const FEW_PINS: usize = 8;
/// Keys per LIST page.
const PAGE: usize = 1000;

/// Pins that are read concurrently.
pub(super) const PIN_READS_MAX: usize = 32;
/// Reads of a live fork's name before its abort gives up.
const ABORTS_MAX: usize = 6;
/// Maximum childless pins tracked per shard.
const CHILDLESS_MAX: usize = 4096;

/// Facts about a volume's pins that stay true as long as the pins exist.
#[derive(Debug, Default)]
pub(crate) struct PinCache {
    /// Pinned cut by pin key.
    held: RefCell<BTreeMap<String, u64>>,
    /// The previous listing, for the injected violation of rule 20.
    #[cfg(feature = "planted")]
    pub(crate) before: RefCell<Option<Held>>,
}

impl PinCache {
    pub(crate) fn forget(&self) {
        self.held.borrow_mut().clear();
    }
}

/// When each pin without a child was first seen. Kept per shard, not per handle: otherwise a volume that never stays
/// open for an hour would have its garbage collection blocked forever.
#[derive(Debug, Default)]
pub(crate) struct Childless(RefCell<BTreeMap<String, Instant>>);

impl Childless {
    fn since(&self, key: &str, now: Instant) -> Instant {
        let mut all = self.0.borrow_mut();
        if all.len() == CHILDLESS_MAX && !all.contains_key(key) {
            // Evict the oldest entry. Its volume has probably moved to another node.
            let oldest = all.iter().min_by_key(|(_, at)| **at);
            let oldest = oldest.map(|(key, _)| key.clone()).unwrap_or_default();
            all.remove(&oldest);
        }
        *all.entry(key.to_owned()).or_insert(now)
    }

    fn forget(&self, key: &str) {
        self.0.borrow_mut().remove(key);
    }

    /// Forgets pins under `folder` that are absent from `keys`, its complete listing.
    fn listed(&self, folder: &str, keys: &BTreeSet<String>) {
        let mut all = self.0.borrow_mut();
        all.retain(|key, _| !key.starts_with(folder) || keys.contains(key));
    }
}

/// The result of listing a volume's pins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) cuts: BTreeSet<u64>,
    /// The cuts pinned by readers.
    pub(crate) read_cuts: BTreeSet<u64>,
    /// The cut of each pin, with the name of its fork if the pin was read in this listing.
    pub(crate) pins: Vec<(u64, Option<String>)>,
    /// Names of some of the pinning forks.
    pub(crate) forks: BTreeSet<String>,
    /// Forks of an earlier volume of this name, whose root was lost, need objects in this directory.
    pub(crate) has_strangers: bool,
    /// A key that blocks collection: a marker missing from the listing, a pin whose cut is unknown, or an obsolete pin
    /// whose successor the listing may have missed.
    pub(crate) blocked_by: Option<String>,
}

impl Held {
    /// Describes what needs the data, if anything does.
    pub(crate) fn holders_text(&self) -> Option<String> {
        let forks = Vec::from_iter(self.forks.iter().map(String::as_str));
        Some(match (forks.is_empty(), &self.blocked_by) {
            (_, None) if self.cuts.is_empty() => return None,
            (false, _) => format!("its forks: {}", forks.join(", ")),
            (true, Some(pin)) => format!("`{pin}`, an unresolved pin"),
            (true, None) => {
                "a reader on this or another node, which keeps it open for a while after its last client"
                    .to_owned()
            }
        })
    }

    fn add(&mut self, cut: u64, fork: Option<String>) {
        self.cuts.insert(cut);
        self.pins.push((cut, fork.clone()));
        if self.forks.len() < SHOWN_MAX {
            self.forks.extend(fork);
        }
    }
}

/// Cleanup policy for a listing, which deletes obsolete pins and tombstones children that never appeared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cleans {
    /// Abort a fork whose child has been missing for this long (`MaintenanceConfig::childless_wait`).
    AfterWait(Duration),
    /// The volume is a tombstone, so abort its incomplete direct forks immediately. An indirect fork can be aborted
    /// only through its own parent.
    Purged,
}

/// What one pin protects.
enum Pinned {
    /// The named fork needs this cut for as long as the pin exists.
    Cut(u64, String),
    /// Not cacheable: the child does not exist yet, or the pin is a reader's and may expire.
    CutForNow(u64, Option<String>),
    /// The fork descends from an earlier volume of this name whose root was lost.
    Stranger(String),
    /// The fork existed but its root is missing, so its needs are unknown.
    Lost(String),
    /// An expired read pin. It has no successor, because a reader cannot be forked.
    Nothing,
    Unclear,
}

impl<W: World> Bucket<W> {
    /// Deletes the read pins of a purged volume that an orchestrator had placed. Its readers were that orchestrator's VMs and
    /// migrations, so a pin that remains is a crashed node's, and would hold the data for a week.
    pub async fn evict_readers(&self, name: &str) -> Result<(), VolumeError> {
        let name = VolumeName::parse(name)?;
        let folder = format!("{}pins/", name.prefix());
        // Listed first, so that no pin belongs to a later volume of this name.
        let keys = self.pin_keys(&folder).await?;
        let stored = self.read_root(&name).await?;
        if !stored.is_some_and(|it| it.root.state == State::Deleted && it.root.generation > 0) {
            return Ok(());
        }
        for key in keys
            .iter()
            .filter(|it| !it[folder.len()..].starts_with(MARKER))
        {
            let object = match retry::get(self.world(), self.store(), key, Part::All).await {
                Err(error) if error.kind == StoreErrorKind::NotFound => continue,
                object => object?,
            };
            if Pin::decode(key, &object.bytes, self.root_mac())?
                .reader
                .is_some()
            {
                retry::delete(self.world(), self.store(), key).await?;
            }
        }
        Ok(())
    }

    /// The keys of at most one more than [`FEW_PINS`] pins.
    pub(crate) async fn first_pins(&self, name: &VolumeName) -> Result<Vec<String>, VolumeError> {
        let folder = format!("{}pins/", name.prefix());
        let page = retry::list(self.world(), self.store(), &folder, None, FEW_PINS + 1).await?;
        let keys = page.into_iter().map(|it| it.key);
        Ok(keys
            .filter(|it| !it[folder.len()..].starts_with(MARKER))
            .collect())
    }

    /// Names one holder of a tombstoned volume that has more than [`FEW_PINS`] pins.
    pub(crate) async fn one_of_many(
        &self,
        name: &VolumeName,
        volume: Id,
    ) -> Result<Option<String>, VolumeError> {
        let keys = self.first_pins(name).await?;
        for key in keys.iter().filter(|_| keys.len() > FEW_PINS) {
            match Box::pin(self.pinned(key, (name, volume), Some(Cleans::Purged))).await? {
                Pinned::Cut(_, fork)
                | Pinned::CutForNow(_, Some(fork))
                | Pinned::Stranger(fork)
                | Pinned::Lost(fork) => {
                    return Ok(Some(fork));
                }
                Pinned::CutForNow(_, None) => return Ok(Some("a reader".to_owned())),
                Pinned::Nothing | Pinned::Unclear => {}
            }
        }
        Ok(None)
    }

    /// Lists a volume's pins and resolves the uncached ones, at two requests each.
    pub(crate) async fn held(
        &self,
        name: &VolumeName,
        volume: Id,
        book: &PinCache,
        cleans: Option<Cleans>,
    ) -> Result<Held, VolumeError> {
        let folder = format!("{}pins/", name.prefix());
        let marker = match cleans {
            Some(_) => Some(self.put_marker(&folder).await?),
            None => None,
        };
        let mut held = Held::default();
        let seen = self.pin_keys(&folder).await?;
        // Delete markers first, or an unreadable pin would leak one per round.
        if let Some(marker) = marker {
            if !seen.contains(&marker) {
                held.blocked_by = Some(marker.clone());
            }
            let left = seen
                .iter()
                .filter(|key| key[folder.len()..].starts_with(MARKER));
            for key in left {
                retry::delete(self.world(), self.store(), key).await?;
            }
        }
        let mut unknown = Vec::new();
        for key in seen
            .iter()
            .filter(|key| !key[folder.len()..].starts_with(MARKER))
        {
            match book.held.borrow().get(key) {
                Some(cut) => held.add(*cut, None),
                None => unknown.push(key),
            }
        }
        let resolved = stream::iter(unknown).map(async |key| {
            (
                key,
                Box::pin(self.pinned(key, (name, volume), cleans)).await,
            )
        });
        let mut resolved = resolved.buffered(PIN_READS_MAX);
        while let Some((key, pinned)) = resolved.next().await {
            match pinned? {
                Pinned::Cut(cut, fork) => {
                    held.add(cut, Some(fork));
                    book.held.borrow_mut().insert(key.clone(), cut);
                }
                Pinned::CutForNow(cut, fork) => {
                    held.read_cuts.extend(fork.is_none().then_some(cut));
                    held.add(cut, fork);
                }
                Pinned::Stranger(fork) => {
                    held.has_strangers = true;
                    held.add(0, Some(fork));
                }
                Pinned::Lost(fork) => {
                    held.forks.insert(fork);
                    held.blocked_by = Some(key.clone());
                }
                Pinned::Nothing => {}
                Pinned::Unclear => held.blocked_by = Some(key.clone()),
            }
        }
        book.held.borrow_mut().retain(|key, _| seen.contains(key));
        self.childless().listed(&folder, &seen);
        Ok(held)
    }

    /// Lists all pin keys. A paginated listing can miss both a new pin on a page already read and its deleted
    /// predecessor on a later page, so it is repeated once. Two listings suffice: such a handover takes two publishes,
    /// which is assumed to be longer than a listing.
    async fn pin_keys(&self, folder: &str) -> Result<BTreeSet<String>, VolumeError> {
        let mut keys = BTreeSet::new();
        for _list in 0..2 {
            let (mut after, mut pages) = (None, 0);
            loop {
                let (world, store) = (self.world(), self.store());
                let page = retry::list(world, store, folder, after.as_deref(), PAGE).await?;
                pages += 1;
                after = page.last().map(|listed| listed.key.clone());
                let is_last = page.len() < PAGE;
                keys.extend(page.into_iter().map(|listed| listed.key));
                if is_last {
                    break;
                }
            }
            if pages == 1 {
                break;
            }
        }
        Ok(keys)
    }

    /// Writes a marker that sorts after all pins and must appear in the next listing. This detects a stale, truncated
    /// or falsely empty listing, which would cause a fork's data to be deleted.
    async fn put_marker(&self, folder: &str) -> Result<String, VolumeError> {
        let key = format!("{folder}{MARKER}{}", Id(self.world().random_id()));
        let body =
            bytes::Bytes::from_static(b"a list of pins that does not show this is not believed\n");
        retry::create(self.world(), self.store(), &key, body).await?;
        Ok(key)
    }

    /// Determines what a pin protects, and cleans up as `cleans` allows.
    async fn pinned(
        &self,
        key: &str,
        (name, volume): (&VolumeName, Id),
        cleans: Option<Cleans>,
    ) -> Result<Pinned, VolumeError> {
        let object = match retry::get(self.world(), self.store(), key, Part::All).await {
            Ok(object) => object,
            // The pin was deleted meanwhile, perhaps after its child was forked. The next listing resolves this.
            Err(error) if error.kind == StoreErrorKind::NotFound => return Ok(Pinned::Unclear),
            Err(error) => return Err(error.into()),
        };
        let pin = Pin::decode(key, &object.bytes, self.root_mac())?;
        if let (Some(reader), Some((_, cut))) = (&pin.reader, pin.cut) {
            if !reader.is_gone(self.world().unix_time()) {
                return Ok(Pinned::CutForNow(cut, None));
            }
            if cleans.is_some() {
                retry::delete(self.world(), self.store(), key).await?;
            }
            return Ok(Pinned::Nothing);
        }
        let child = VolumeName::parse(&pin.name)?;
        let root = self.read_root(&child).await?;
        let may_come = root.as_ref().is_none_or(|it| may_replace(&pin, &it.root));
        let Some(root) = root.as_ref().filter(|_| !may_come) else {
            if self.is_late(key, &pin, cleans)
                && let Some(of) = self.still(name, volume).await?
            {
                // A live fork is already acknowledged, and its node may store it at any time. Its snapshot gives the
                // needed cut until the fork is stored or fails permanently, or a user deletes the snapshot.
                if let Some(cut) = live_cut(&of.root, &pin) {
                    return Ok(Pinned::CutForNow(cut, Some(pin.name)));
                }
                // The child's root was lost. It can be restored as long as the data that it references is kept.
                if root.is_none() && self.first_key(&child.prefix(), None).await?.is_some() {
                    tracing::error!(volume = %name, fork = %child, "a fork's root is missing from the store but its other objects exist: keeping all data that the fork may need; restore its root (docs/runbooks/volume-vanished.md)");
                    return Ok(Pinned::Lost(pin.name));
                }
                Box::pin(self.burn(&child, Id(pin.child), root.as_ref())).await?;
            }
            let name = pin.name.clone();
            let cut = pin.cut.map(|(_, cut)| Pinned::CutForNow(cut, Some(name)));
            return Ok(cut.unwrap_or(Pinned::Unclear));
        };
        // The child belongs to a group fork that is incomplete or aborted.
        if root.root.state == State::Pending && root.root.volume == pin.child {
            if self.is_late(key, &pin, cleans) && self.still(name, volume).await?.is_some() {
                tracing::warn!(export = %child, "the process creating this group fork died; the fork is aborted and its name can be reused");
                Box::pin(self.abandon(&child, root)).await?;
            }
            return Ok(match needs(&pin, &root.root, (name, volume)) {
                Needs::Cut(cut) => Pinned::CutForNow(cut, Some(pin.name)),
                Needs::Stranger => Pinned::Stranger(pin.name),
                Needs::Nothing | Needs::Unclear => Pinned::Unclear,
            });
        }
        // Restart the wait if the child's root goes missing later.
        self.childless().forget(key);
        match needs(&pin, &root.root, (name, volume)) {
            Needs::Cut(cut) => return Ok(Pinned::Cut(cut, pin.name)),
            Needs::Stranger => return Ok(Pinned::Stranger(pin.name)),
            // If the directory now belongs to another volume, the pin may protect a fork of that volume.
            Needs::Nothing if cleans.is_some() => match self.still(name, volume).await? {
                // A live fork could pin again under the same key, and a delayed deletion would remove that pin.
                Some(of) if live_cut(&of.root, &pin).is_some() => {}
                Some(_) => retry::delete(self.world(), self.store(), key).await?,
                None => {}
            },
            Needs::Nothing | Needs::Unclear => {}
        }
        Ok(Pinned::Unclear)
    }

    /// Whether the process creating the child is presumed dead.
    fn is_late(&self, key: &str, pin: &Pin, cleans: Option<Cleans>) -> bool {
        let now = self.world().now();
        let first = self.childless().since(key, now);
        match cleans {
            // A pin with a cut belongs to an indirect fork. Only its parent knows whether it was acknowledged.
            Some(Cleans::AfterWait(wait)) => pin.cut.is_none() && now.since(first) >= wait,
            Some(Cleans::Purged) => pin.cut.is_none(),
            None => false,
        }
    }

    /// Aborts an unfinished fork by making its conditional root write fail. Writes a tombstone under its name, or
    /// rewrites the existing one to change its `ETag`.
    async fn burn(
        &self,
        name: &VolumeName,
        volume: Id,
        tomb: Option<&Stored>,
    ) -> Result<(), VolumeError> {
        tracing::warn!(export = %name, "the process creating this fork died; the fork is aborted and its name can be reused");
        if let Some(tomb) = tomb {
            // The tombstone's other fields are still needed.
            let root = self.after(&tomb.root);
            return Box::pin(self.swap(name, tomb, root)).await.map(drop);
        }
        let mut root = self.empty_root(name, volume, 0);
        root.state = State::Deleted;
        root.nonce = self.world().random_id();
        match self.create_root(name, root).await {
            // `Exists`: the child or another volume was created first.
            Ok(_) | Err(VolumeError::Exists { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Keeps a live fork from being stored, or tombstones it if it is stored and still has its first `nonce`.
    pub async fn abort_live_fork(&self, name: &str, id: Id, nonce: Id) -> Result<(), VolumeError> {
        let child = VolumeName::parse(name)?;
        let mut tomb = self.empty_root(&child, id, 0);
        (tomb.state, tomb.nonce) = (State::Deleted, self.world().random_id());
        // Each attempt can lose to one change: the fork's root, or the minimal form of a tombstone.
        for _ in 0..ABORTS_MAX {
            let aborted = match self.read_root(&child).await? {
                // A tombstone would hide that the root of another volume is lost. No fork can have this name.
                None if self.first_key(&child.prefix(), None).await?.is_some() => {
                    match self.read_root(&child).await? {
                        None => return Ok(()),
                        // The key was the fork's own root.
                        Some(_) => Ok(()),
                    }
                }
                None => Box::pin(self.create_root(&child, tomb.clone()))
                    .await
                    .map(drop),
                Some(it) if it.root.state != State::Deleted && it.root.nonce != nonce.0 => {
                    return Ok(());
                }
                Some(it) if it.root.state != State::Deleted => self.discard(&child, &it).await,
                Some(it) if it.root.volume == id.0 => {
                    return self.bury(name, &|_| {}).await.map(drop);
                }
                Some(_) => match Box::pin(self.vacant(&child)).await {
                    Ok(old) => Box::pin(self.reuse(&child, &old, tomb.clone().over(&old.root)))
                        .await
                        .map(drop),
                    Err(error) => Err(error),
                },
            };
            match aborted {
                Ok(()) | Err(VolumeError::Exists { .. }) => {}
                Err(VolumeError::Needed { .. }) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Err(VolumeError::Changed {
            name: name.to_owned(),
        })
    }

    /// The root, if `name` still belongs to `volume`.
    async fn still(&self, name: &VolumeName, volume: Id) -> Result<Option<Stored>, VolumeError> {
        let stored = self.read_root(name).await?;
        Ok(stored.filter(|stored| stored.root.volume == volume.0))
    }
}

/// The cut of the pin's child, if that is a live fork whose snapshot the parent still has.
fn live_cut(parent: &Root, pin: &Pin) -> Option<u64> {
    let mut snapshots = parent.readable_snapshots().iter();
    Some(snapshots.find(|it| it.id == pin.child)?.content.cut_seq)
}

/// Whether `root` is the tombstone that the pin's child may still replace.
fn may_replace(pin: &Pin, root: &Root) -> bool {
    root.state == State::Deleted && root.volume != pin.child && pin.over == Some(root.nonce)
}

/// The data that a fork needs from this volume.
enum Needs {
    Cut(u64),
    /// Objects of an earlier volume in this directory. That volume's root must have been lost, because a purge frees
    /// the name only when no fork needs the data.
    Stranger,
    /// The fork needs no data, now or later.
    Nothing,
    Unclear,
}

fn needs(pin: &Pin, child: &Root, (name, volume): (&VolumeName, Id)) -> Needs {
    // If the root is another volume's, the pin's child can no longer be created: roots are never removed and versions
    // never repeat. A deleted child still needs its ancestors for its own forks and readers, until `bury` removes the
    // pin.
    let is_other = child.volume != pin.child;
    let mut named = child.volumes.iter();
    if is_other || named.all(|it| it.volume != volume.0) {
        let mut others = child.volumes.iter().skip(1);
        let is_here = !is_other && others.any(|it| it.name == name.as_str());
        return if is_here {
            Needs::Stranger
        } else {
            Needs::Nothing
        };
    }
    let parent = child.parent.as_ref();
    let parent = parent.filter(|parent| parent.volume == volume.0);
    let cut = pin.cut.map(|(_, cut)| cut);
    // An indirect fork records the cut in its pin, a direct fork in its root.
    match cut.or(parent.map(|parent| parent.cut_seq)) {
        Some(cut) => Needs::Cut(cut),
        None => Needs::Unclear,
    }
}
