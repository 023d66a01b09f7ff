//! Pins a fork's parent and ancestors in a number of round trips that does not depend on their count (rule 20).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::{join_all, join3};
use world::store::Part;
use world::{StoreErrorKind, World};

use super::fork::{Fork, changed, source};
use crate::format::pin::Pin;
use crate::format::root::{NamedVolume, Root, State};
use crate::store::retry;
use crate::{Bucket, Stored, Volume, VolumeError};

/// Capacity of [`KnownParents`]. It is cleared when full.
const PARENTS_MAX: usize = 8192;

/// The epoch and seq of a cut, by the key of the pin that records it. Pins never change.
type Cuts = BTreeMap<String, (u64, u64)>;

/// What a fork of a volume will need. Only a hint, because the fork reads the root again.
#[derive(Debug)]
pub(crate) struct Ancestry {
    has_ancestors: bool,
    /// The volume's own pins on its indirect ancestors.
    pin_keys: Vec<String>,
}

/// The volumes and snapshots that are known to exist, as `NAME` or `NAME@SNAPSHOT`.
#[derive(Debug, Default)]
pub(crate) struct KnownParents(RefCell<BTreeMap<String, Rc<Ancestry>>>);

impl KnownParents {
    /// Notes a volume that is itself a fork, because forking it has no round trip to spare.
    pub(crate) fn opened(&self, root: &Root) {
        match root.state {
            State::Open | State::Detached if root.volumes.len() > 1 => {
                drop(self.insert(root.name.clone(), root, root.volumes.iter().skip(1)));
            }
            State::Open | State::Detached => {}
            State::Pending | State::Suspended | State::Deleted => self.forget(&root.name),
        }
    }

    pub(crate) fn forget(&self, name: &str) {
        self.0.borrow_mut().remove(name);
    }

    fn learn(&self, fork: &Fork, root: &Root) -> Result<Rc<Ancestry>, VolumeError> {
        source(fork, root)?;
        Ok(self.insert(fork.source_name(), root, fork.needs(root)))
    }

    fn insert<'a>(
        &self,
        name: String,
        root: &Root,
        ancestors: impl Iterator<Item = &'a NamedVolume>,
    ) -> Rc<Ancestry> {
        let mut ancestors = ancestors.peekable();
        let ancestry = Rc::new(Ancestry {
            has_ancestors: ancestors.peek().is_some(),
            pin_keys: ancestors
                .filter(|it| direct_cut(root, it).is_none())
                .map(|it| pin_key(root, it))
                .collect(),
        });
        let mut all = self.0.borrow_mut();
        if all.len() == PARENTS_MAX {
            all.clear();
        }
        all.insert(name, Rc::clone(&ancestry));
        ancestry
    }
}

impl<W: World> Volume<W> {
    /// Does the first step of `fork`, whose parent is this volume, so that it can overlap with a drain. After a failure, the
    /// fork repeats it.
    pub async fn pin_for(&self, fork: &mut Fork) {
        #[cfg(feature = "planted")]
        if self.inner.bucket.is_planted(crate::Planted::PinAfterRoot) {
            return;
        }
        fork.is_pinned = self
            .inner
            .bucket
            .put_pin(fork.parent.as_str(), &fork.pin(None))
            .await
            .is_ok();
    }

    /// Saves `fork`, whose parent is this volume, the request that checks that its source exists.
    pub fn expect_fork(&self, fork: &Fork) {
        self.inner
            .bucket
            .parents()
            .learn(fork, &self.inner.state.borrow().stored.root)
            .ok();
    }
}

impl<W: World> Bucket<W> {
    /// Avoids pinning a nonexistent volume or snapshot: such a pin is indistinguishable from a fork in progress.
    pub(super) async fn check_parent(&self, fork: &Fork) -> Result<Rc<Ancestry>, VolumeError> {
        let known = self.parents().0.borrow().get(&fork.source_name()).cloned();
        match known {
            Some(ancestry) => Ok(ancestry),
            None => self.parents().learn(fork, &self.forkable(fork).await?.root),
        }
    }

    /// Returns a root of the parent that was read after the parent was pinned, once all the volumes that it needs are pinned.
    ///
    /// The parent's pin comes first, because only its collector can abort a fork that crashed.
    pub(super) async fn pin_lineage(
        &self,
        fork: &Fork,
        hint: &Ancestry,
    ) -> Result<Stored, VolumeError> {
        let pin = fork.pin(None);
        let pinning = Box::pin(async {
            match fork.is_pinned {
                true => Ok(()),
                false => self.put_pin(fork.parent.as_str(), &pin).await,
            }
        });
        let (first, cuts) = if hint.has_ancestors {
            // This read only selects the ancestors, so it need not wait for the pin.
            let cuts = join_all(
                hint.pin_keys
                    .iter()
                    .map(async |key| Some((key.clone(), self.pinned_cut(key).await.ok()?))),
            );
            let (pinned, first, cuts) = join3(pinning, Box::pin(self.forkable(fork)), cuts).await;
            (pinned.and(first)?, cuts.into_iter().flatten().collect())
        } else {
            pinning.await?;
            (self.forkable(fork).await?, Cuts::new())
        };
        if !self.parents().learn(fork, &first.root)?.has_ancestors && !hint.has_ancestors {
            return Ok(first);
        }
        let (pinning, reading) = (
            Box::pin(self.pin_ancestors(fork, &first.root, &cuts)),
            Box::pin(self.forkable(fork)),
        );
        // A parent keeps the ancestors that its map references for as long as it has the pin of an unfinished fork. It may
        // already have decided to drop any other.
        let (found, again) = match fork.needs(&first.root).all(|it| it.unnamed_from.is_none()) {
            true => futures_util::future::join(pinning, reading).await,
            false => (pinning.await, reading.await),
        };
        let again = again?;
        let is_flattening = |it: &Stored| fork.needs(&it.root).any(|it| it.unnamed_from.is_some());
        let again = match is_flattening(&again) && !is_flattening(&first) {
            true => self.forkable(fork).await?,
            false => again,
        };
        let [pinned, needed] =
            [&first, &again].map(|it| Vec::from_iter(fork.needs(&it.root).map(|it| it.volume)));
        let is_known =
            again.root.volume == first.root.volume && needed.iter().all(|it| pinned.contains(it));
        match found {
            Ok(()) if is_known => Ok(again),
            // If fewer ancestors are needed now, the failing one may have just been dropped: report a change.
            Err(error) if is_known && needed.len() == pinned.len() => Err(error),
            _ => Err(changed(fork)),
        }
    }

    /// Pins each needed ancestor at the cut from which the parent's lineage forked it.
    pub(crate) async fn pin_ancestors(
        &self,
        fork: &Fork,
        root: &Root,
        known: &Cuts,
    ) -> Result<(), VolumeError> {
        let pins = fork.needs(root).map(async |ancestor| {
            let cut = self.forked_cut(root, ancestor, known).await?;
            self.put_pin(&ancestor.name, &fork.pin(Some(cut))).await
        });
        join_all(pins).await.into_iter().collect()
    }

    /// The cut from which the lineage of `root` forked `ancestor`.
    pub(crate) async fn forked_cut(
        &self,
        root: &Root,
        ancestor: &NamedVolume,
        known: &Cuts,
    ) -> Result<(u64, u64), VolumeError> {
        let key = pin_key(root, ancestor);
        match direct_cut(root, ancestor).or(known.get(&key).copied()) {
            Some(cut) => Ok(cut),
            None => self.pinned_cut(&key).await,
        }
    }

    async fn pinned_cut(&self, key: &str) -> Result<(u64, u64), VolumeError> {
        let object = match retry::get(self.world(), self.store(), key, Part::All).await {
            Err(error) if error.kind == StoreErrorKind::NotFound => {
                return Err(VolumeError::damaged(
                    key,
                    "it is missing, but a fork needs it",
                ));
            }
            object => object?,
        };
        let pin = Pin::decode(key, &object.bytes, self.root_mac())?;
        pin.cut
            .ok_or_else(|| VolumeError::damaged(key, "it does not record its cut"))
    }
}

/// The cut from which `root` was forked, if `ancestor` is its parent.
fn direct_cut(root: &Root, ancestor: &NamedVolume) -> Option<(u64, u64)> {
    let parent = root
        .parent
        .as_ref()
        .filter(|it| it.volume == ancestor.volume)?;
    Some((parent.cut_epoch, parent.cut_seq))
}

fn pin_key(root: &Root, ancestor: &NamedVolume) -> String {
    let pin = Pin {
        child: root.volume,
        name: root.name.clone(),
        cut: None,
        over: None,
        reader: None,
    };
    pin.key(&ancestor.name)
}
