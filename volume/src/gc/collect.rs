//! The collector: deletes objects that are no longer referenced or needed (rule 20). Only the owner collects, and only
//! after a publish or open has proved its ownership.
//!
//! ```text
//! a root with dead objects is published -> list the pins -> delete what no snapshot of that root and no pin holds
//! ```
//!
//! This order ensures that a fork whose pin is not listed has not read a root that references a deleted object. All
//! decisions use the root from before the listing, including its snapshots: a snapshot deleted since may have been
//! forked after the listing (`docs/internals/model.md`, mistakes `list-before-publish`, `snapshots-too-late`).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use world::{Instant, World};

use super::ledger::{Dead, Ledger, ObjectId, Totals};
use super::maintenance::MaintenanceConfig;
use super::retained::{LEDGERS_MAX, objects_of};
use crate::format::name::object_key;
use crate::format::root::{Root, Snapshot};
use crate::lineage::pins::Cleans;
use crate::store::retry;
use crate::{Hold, Now, Volume, VolumeError, is_of_fork};

/// Deletes in flight.
const DELETES_MAX: usize = 8;
/// Retained objects are rechecked on a publish after this interval, because the owner is not notified when a fork or
/// reader goes away.
pub(super) const HELD_AGAIN: Duration = Duration::from_secs(6 * 3600);

/// The result of one collection round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    pub deleted_objects: u64,
    pub deleted_bytes: u64,
    /// Dead, and needed by a snapshot or a fork.
    pub held_objects: u64,
    pub held_bytes: u64,
    /// The key of an unresolved pin that prevented all deletion. A later round may resolve it.
    pub blocked_by: Option<String>,
}

/// State carried over from earlier rounds.
#[derive(Debug, Default)]
pub(crate) struct Round {
    /// `None` until a round completes.
    left: Option<Left<Totals>>,
    /// The waste in segments that the last repack left in place for snapshots and forks.
    pub(super) retained: Option<Left<u64>>,
    pub(super) forks: super::retained::Forks,
    /// When the last round was blocked by a pin, if it was.
    pub(crate) blocked_at: Option<Instant>,
    /// A round since the last map index may have deleted objects whose spans include a snapshot.
    pub(crate) was_thorough: bool,
}

impl Now {
    /// Whether the ledger lists deleted objects that a backup or scrub would look for.
    pub(crate) fn must_forget(&self) -> bool {
        self.round.was_thorough && !self.gone.is_empty()
    }
}

/// What keeps dead objects.
#[derive(Debug, Default)]
struct Holders {
    cuts: BTreeSet<u64>,
    /// The objects of the snapshots that are not in `cuts`.
    objects: BTreeSet<ObjectId>,
}

/// Garbage that was examined and kept, most likely for a snapshot or pin.
#[derive(Debug)]
pub(super) struct Left<T> {
    amount: T,
    at: Instant,
    /// The user snapshots at that time.
    snapshots: Vec<[u8; 16]>,
}

impl<T: Copy> Left<T> {
    pub(super) fn new(amount: T, snapshots: &[Snapshot], at: Instant) -> Self {
        let of_people = snapshots.iter().filter(|it| !is_of_fork(&it.name));
        Self {
            amount,
            at,
            snapshots: of_people.map(|it| it.id).collect(),
        }
    }

    /// The amount, if it is probably still retained.
    pub(super) fn still(&self, root: &Root, now: Instant) -> Option<T> {
        let is_listed = |id: &[u8; 16]| root.snapshots.iter().any(|it| it.id == *id);
        (now.since(self.at) < HELD_AGAIN && self.snapshots.iter().all(is_listed))
            .then_some(self.amount)
    }
}

impl Round {
    /// Totals of dead objects that are probably still retained, and so do not justify another round.
    pub(crate) fn left(&self, root: &Root, now: Instant) -> Totals {
        let left = self.left.as_ref().and_then(|it| it.still(root, now));
        left.unwrap_or_default()
    }
}

/// Whether anything is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletes {
    Really,
    /// Dry run: only report what would be deleted.
    Not,
}

impl<W: World> Volume<W> {
    /// Runs one collection round. Safe to call or cancel at any time.
    pub async fn collect(
        &self,
        tidy: &MaintenanceConfig,
        deletes: Deletes,
    ) -> Result<Collected, VolumeError> {
        self.collect_as(tidy, deletes, false).await
    }

    /// Like [`Self::collect`], but reads the snapshots' ledgers, so that a snapshot holds only the objects that it refers to.
    pub async fn collect_thoroughly(
        &self,
        tidy: &MaintenanceConfig,
        deletes: Deletes,
    ) -> Result<Collected, VolumeError> {
        self.collect_as(tidy, deletes, true).await
    }

    async fn collect_as(
        &self,
        tidy: &MaintenanceConfig,
        deletes: Deletes,
        is_thorough: bool,
    ) -> Result<Collected, VolumeError> {
        let turn = self.inner.collecting.acquire().await;
        let _turn = turn.expect("nobody closes the semaphore");
        let Some((root, ledger)) = self.proved() else {
            return Ok(Collected::default());
        };
        // Capture the deleted ids together with the ledger. A concurrent publish clears them, and they would be deleted
        // and counted twice.
        let gone: BTreeSet<ObjectId> = self.inner.state.borrow().gone.keys().copied().collect();
        let left = |dead: &[Dead]| -> Vec<Dead> {
            let left = dead.iter().filter(|dead| !gone.contains(&dead.id));
            left.copied().collect()
        };
        // A fork checks its pins even without dead objects. If a process died while forking it, only this check
        // releases that process's pins on the ancestors.
        let is_fork = root.volumes.len() > 1;
        let dead = self.inner.state.borrow().dead();
        if !is_fork && dead.dead_objects == 0 {
            return Ok(Collected::default());
        }
        let bucket = &self.inner.bucket;
        let (name, volume) = (&self.inner.name, blockcache::Id(root.volume));
        let cleans = Cleans::AfterWait(tidy.childless_wait);
        let cleans = (deletes == Deletes::Really).then_some(cleans);
        let held = bucket.held(name, volume, &self.inner.pins, cleans);
        let held = Box::pin(held).await?;
        #[cfg(feature = "planted")]
        let held = if bucket.is_planted(crate::Planted::ListBeforePublish) {
            let before = self.inner.pins.before.replace(Some(held.clone()));
            before.unwrap_or(held)
        } else {
            held
        };
        let is_thorough = is_thorough && dead.dead_objects > 0;
        let holders = Box::pin(self.holders_of(&root, held.cuts, is_thorough)).await?;
        let mut collected = Collected {
            blocked_by: held.blocked_by,
            ..Collected::default()
        };
        self.collect_from(left(&ledger.recent.dead), &holders, deletes, &mut collected)
            .await?;
        let reader = {
            let mut state = self.inner.state.borrow_mut();
            let now = self.inner.bucket.world().now();
            if deletes == Deletes::Really {
                state.round.blocked_at = collected.blocked_by.is_some().then_some(now);
            }
            self.reader(&state)
        };
        // Objects listed in a lost chunk are never collected.
        let mut tables = Box::pin(super::ledger_store::tables(&reader, &ledger, |it| {
            it.dead_objects > 0
        }));
        while let Some(table) = tables.try_next().await? {
            self.collect_from(left(&table.dead), &holders, deletes, &mut collected)
                .await?;
        }
        if deletes == Deletes::Really && collected.blocked_by.is_none() {
            self.end_round(&root, dead, &collected);
            self.inner.state.borrow_mut().round.was_thorough |= !holders.objects.is_empty();
        }
        Ok(collected)
    }

    /// Adds the snapshots to the pinned `cuts`.
    async fn holders_of(
        &self,
        root: &Root,
        cuts: BTreeSet<u64>,
        is_thorough: bool,
    ) -> Result<Holders, VolumeError> {
        let reader = self.reader(&self.inner.state.borrow());
        let found = futures_util::stream::iter(&root.snapshots).map(async |it| {
            let objects = match is_thorough && !is_of_fork(&it.name) {
                true => Box::pin(objects_of(&reader, it)).await,
                false => Ok(None),
            };
            (it.content.cut_seq, objects)
        });
        let mut found = found.buffered(LEDGERS_MAX);
        let mut holders = Holders {
            cuts,
            ..Holders::default()
        };
        while let Some((cut, objects)) = found.next().await {
            match objects {
                Ok(Some(objects)) => holders.objects.extend(objects),
                Err(error) if !error.is_unreadable() => return Err(error),
                Ok(None) | Err(_) => holders.cuts.extend([cut]),
            }
        }
        Ok(holders)
    }

    /// Uses the root and totals from the start of the round, which did not examine objects that died later.
    fn end_round(&self, root: &Root, dead: Totals, collected: &Collected) {
        let totals = Totals {
            dead_bytes: dead.dead_bytes.saturating_sub(collected.deleted_bytes),
            dead_objects: dead.dead_objects.saturating_sub(collected.deleted_objects),
            ..dead
        };
        let left = Left::new(totals, &root.snapshots, self.inner.bucket.world().now());
        self.inner.state.borrow_mut().round.left = Some(left);
    }

    /// The current root and ledger, if this handle has proved ownership and may delete.
    fn proved(&self) -> Option<(Root, std::rc::Rc<Ledger>)> {
        let state = self.inner.state.borrow();
        let Now {
            stored, map, hold, ..
        } = &*state;
        let may = *hold == Hold::Held && state.is_proved;
        may.then(|| (stored.root.clone(), std::rc::Rc::clone(&map.ledger)))
    }

    async fn collect_from(
        &self,
        left: Vec<Dead>,
        holders: &Holders,
        deletes: Deletes,
        collected: &mut Collected,
    ) -> Result<(), VolumeError> {
        let is_held = |it: &Dead| it.is_held(&holders.cuts) || holders.objects.contains(&it.id);
        let (held, doomed): (Vec<Dead>, Vec<Dead>) = left.into_iter().partition(is_held);
        collected.held_objects += held.len() as u64;
        collected.held_bytes += held.iter().map(|dead| dead.bytes).sum::<u64>();
        if collected.blocked_by.is_some() {
            return Ok(());
        }
        collected.deleted_objects += doomed.len() as u64;
        collected.deleted_bytes += doomed.iter().map(|dead| dead.bytes).sum::<u64>();
        if deletes == Deletes::Not {
            return Ok(());
        }
        let (bucket, name) = (&self.inner.bucket, &self.inner.name);
        let deleted = doomed.iter().map(|dead| async move {
            let epoch = blockcache::Epoch(dead.epoch);
            let id = blockcache::Id(dead.id);
            let key = object_key(name.as_str(), dead.kind.folder(), epoch, id);
            retry::delete(bucket.world(), bucket.store(), &key).await?;
            let mut state = self.inner.state.borrow_mut();
            state.gone.insert(dead.id, dead.bytes);
            Ok::<_, VolumeError>(())
        });
        futures_util::stream::iter(deleted)
            .buffer_unordered(DELETES_MAX)
            .try_collect::<()>()
            .await
    }
}
