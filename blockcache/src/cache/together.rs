//! Cuts, publish intents and accepted losses for consistency groups, whose volumes share one root (rule 30).
//!
//! A single volume is a group of one. The log recognizes members by their shared nonces (`log/together.rs`), and knows
//! nothing of groups in the store.

#[cfg(feature = "planted")]
use std::time::Duration;

use world::{ETag, World};

use super::{Cache, CacheVolume, Cut, Intent};
use crate::format::record::{INTENTS_MAX, LOSSES_MAX, TEXT_BYTES_MAX};
use crate::{CacheError, Id, Seq};

/// The injected bug's delay between cuts, long enough for some writes.
#[cfg(feature = "planted")]
const CUTS_APART_BY: Duration = Duration::from_millis(20);

/// A publish intent to record.
#[derive(Clone, Debug)]
pub struct NewIntent {
    /// The new root's nonce. It must be fresh, because in a copy of this log an old nonce identifies an older cut
    /// (rule 11).
    pub nonce: Id,
    /// The `ETag` of the root to replace.
    pub replaces: ETag,
    /// The nonce of an earlier intent that was never sent to the store. That intent is removed.
    pub unsent: Option<Id>,
}

/// One volume's part of a group cut.
#[derive(Debug)]
pub struct CutPart<W: World> {
    /// The last write included.
    pub seq: Seq,
    /// `None` if the volume has nothing new to publish.
    pub cut: Option<Cut<W>>,
}

/// Where a cut of one volume ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// At the last write before the intent is recorded.
    Last,
    At(Seq),
}

/// The rule that chooses a cut's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bound {
    /// For a single volume.
    One(End),
    /// For a group: at the newest mark that covers at most this many records in total.
    Mark(u64),
    /// At the writes that are already published.
    Published,
}

impl<W: World> Cache<W> {
    /// Takes a group's cut after making it and each member's intent durable, with one nonce and one flush (rules 5,
    /// 11). The parts are in the order of `volumes`. Returns `None` if no member has anything to cut, as for
    /// [`CacheVolume::cut`].
    ///
    /// If the cut includes a write, it includes every write acknowledged before that one was issued (rule 30). A cut of
    /// several volumes ends at a mark and holds at most `extents_max` records in total. It exceeds that only to avoid
    /// splitting one write, or the relocated records that recovery found.
    pub async fn cut_together(
        &self,
        volumes: &[CacheVolume<W>],
        intent: &NewIntent,
        extents_max: usize,
    ) -> Result<Option<Vec<CutPart<W>>>, CacheError> {
        let Some(bound) = self.bound(volumes, extents_max).await? else {
            return Ok(None);
        };
        let ends = self.note_intents(volumes, intent, bound).await?;
        let mut parts = Vec::with_capacity(ends.len());
        for (volume, seq) in volumes.iter().zip(ends) {
            let is_news = volume.state().is_none_or(|it| seq > it.published);
            let cut = match is_news {
                true => Some(volume.pieces(seq).await?),
                false => None,
            };
            parts.push(CutPart { seq, cut });
        }
        Ok(Some(parts))
    }

    /// Like [`CacheVolume::intend`] for a group, with all members cut at the same point.
    pub async fn intend_together(
        &self,
        volumes: &[CacheVolume<W>],
        intent: &NewIntent,
    ) -> Result<Vec<Seq>, CacheError> {
        let bound = match volumes {
            [_] => Bound::One(End::Last),
            _ => Bound::Mark(u64::MAX),
        };
        self.note_intents(volumes, intent, bound).await
    }

    /// Like [`Self::intend_together`], for a root that has none of the unpublished writes.
    pub async fn intend_without_writes(
        &self,
        volumes: &[CacheVolume<W>],
        intent: &NewIntent,
    ) -> Result<Vec<Seq>, CacheError> {
        self.note_intents(volumes, intent, Bound::Published).await
    }

    /// The members of this volume's group according to the log, itself first. For startup during a store outage.
    pub fn together_with(&self, id: Id) -> Vec<Id> {
        self.shared.log.borrow().together_with(id)
    }

    /// Accepts the loss of a damaged volume's writes after `kept`, and keeps the earlier ones (rule 8). Durable when it
    /// returns; the volume can then be attached. Fails if the volume is not damaged or its gap-free prefix does not end
    /// at `kept`, so that the caller cannot accept a loss that it has not seen.
    ///
    /// In a group, all members roll back to the last published cut, because none may keep a write that followed another
    /// member's lost write (rule 30).
    pub async fn accept_loss(&self, volume: Id, kept: Seq) -> Result<(), CacheError> {
        self.shared.room_for_state().await?;
        let lost = self.may_accept(volume, kept)?;
        let mut lsn = 0;
        for (number, id) in lost.into_iter().enumerate() {
            if number > 0 {
                self.shared.room_for_state().await?;
            }
            // Recovery recorded each member's damage. After a crash here, the remaining members are still damaged, and
            // the loss is accepted again.
            lsn = self.accept(id).unwrap_or(lsn);
        }
        self.shared.dirty_freed.notify_waiters();
        self.shared.space_wanted.notify_one();
        self.shared.flush_to(lsn).await
    }

    /// The caller has just checked for space. Returns the state record's LSN, or `None` if no longer damaged.
    fn accept(&self, lost: Id) -> Option<u64> {
        let mut log = self.shared.log.borrow_mut();
        log.volumes.get(&lost)?.damage.as_ref()?;
        log.accept_loss(lost);
        Some(log.append_state(lost))
    }

    /// Validates the request, and returns all volumes whose losses it accepts.
    fn may_accept(&self, volume: Id, kept: Seq) -> Result<Vec<Id>, CacheError> {
        let log = self.shared.log.borrow();
        let damaged = log.volumes.get(&volume);
        let damaged = damaged.ok_or(CacheError::UnknownVolume(volume))?;
        let refused = |why: String| {
            let name = damaged.state.name.clone();
            Err(CacheError::LossRefused { name, why })
        };
        if damaged.damage.is_none() {
            return refused("no writes are missing".to_owned());
        }
        if damaged.kept() != kept {
            return refused(format!(
                "its last intact write is {}, not {kept}",
                damaged.kept()
            ));
        }
        let mut lost = match damaged.rolls_back {
            true => log.together_with(volume),
            false => vec![volume],
        };
        lost.retain(|id| log.volumes.get(id).is_some_and(|it| it.damage.is_some()));
        let mut all = lost.iter().filter_map(|id| log.volumes.get(id));
        if all.any(|it| it.state.losses.len() == LOSSES_MAX) {
            return refused(format!(
                "the cache log's limit of {LOSSES_MAX} accepted losses is reached; copy the remaining data off the export, then delete it (`DELETE` with `accept_loss=true`)"
            ));
        }
        Ok(lost)
    }

    /// Returns `None` if nothing can be published.
    async fn bound(
        &self,
        volumes: &[CacheVolume<W>],
        extents_max: usize,
    ) -> Result<Option<Bound>, CacheError> {
        if let [only] = volumes {
            let end = only.cut_end(extents_max).await?;
            return Ok(end.map(Bound::One));
        }
        // Check before recording any intent, because a caller that finds nothing to cut retries soon.
        let bound = Bound::Mark(extents_max as u64);
        let ends = self.ends(volumes, bound)?;
        let mut all = volumes.iter().zip(ends);
        let has_news = all.any(|(volume, end)| {
            let state = volume.state();
            state.is_some_and(|state| end > state.published)
        });
        Ok(has_news.then_some(bound))
    }

    /// Durably records all members' intents. All cuts are chosen at once with the first intent, so they exclude writes
    /// made while the others wait for space.
    async fn note_intents(
        &self,
        volumes: &[CacheVolume<W>],
        intent: &NewIntent,
        bound: Bound,
    ) -> Result<Vec<Seq>, CacheError> {
        assert!(
            intent.replaces.0.len() <= TEXT_BYTES_MAX,
            "the store seam bounds ETags"
        );
        let mut ends = Vec::new();
        let mut lsn = 0;
        for (number, volume) in volumes.iter().enumerate() {
            #[cfg(feature = "planted")]
            if self.cuts_apart() {
                self.shared.world.sleep(CUTS_APART_BY).await;
                ends.truncate(number);
                ends.extend(self.ends(volumes, bound)?.into_iter().skip(number));
            }
            self.shared.room_for_state().await?;
            if ends.is_empty() {
                ends = self.ends(volumes, bound)?;
            }
            let cut = ends.get(number).copied();
            let cut = cut.ok_or(CacheError::UnknownVolume(volume.id))?;
            lsn = volume.note_intent(intent, cut)?;
        }
        self.shared.flush_to(lsn).await?;
        Ok(ends)
    }

    /// Each volume's last seq in a cut taken now.
    fn ends(&self, volumes: &[CacheVolume<W>], bound: Bound) -> Result<Vec<Seq>, CacheError> {
        let records_max = match (bound, volumes) {
            (Bound::One(end), [only]) => return Ok(vec![only.end_now(end)?]),
            (Bound::One(_), _) => u64::MAX,
            (Bound::Mark(records_max), _) => records_max,
            (Bound::Published, _) => {
                let published = |it: &CacheVolume<W>| {
                    Ok(it
                        .state()
                        .ok_or(CacheError::UnknownVolume(it.id))?
                        .published)
                };
                return volumes.iter().map(published).collect();
            }
        };
        let ids: Vec<Id> = volumes.iter().map(|volume| volume.id).collect();
        let log = self.shared.log.borrow();
        #[cfg(feature = "planted")]
        if self.shared.config.planted == Some(super::Planted::BoundsApart) {
            let each = ids.iter().map(|id| {
                let volume = log.volumes.get(id).ok_or(CacheError::UnknownVolume(*id));
                volume.map(|it| {
                    let bounded = it.state.published.0.saturating_add(records_max);
                    it.last.min(Seq(bounded))
                })
            });
            return each.collect();
        }
        let unknown = ids.iter().find(|id| !log.volumes.contains_key(id)).copied();
        let ends = log.ends_at_mark(&ids, records_max);
        ends.ok_or(CacheError::UnknownVolume(unknown.unwrap_or_default()))
    }
}

#[cfg(feature = "planted")]
impl<W: World> Cache<W> {
    fn cuts_apart(&self) -> bool {
        self.shared.config.planted == Some(super::Planted::CutsApart)
    }
}

impl<W: World> CacheVolume<W> {
    /// The caller has just checked for space. Returns the state record's LSN.
    fn note_intent(&self, intent: &NewIntent, cut: Seq) -> Result<u64, CacheError> {
        let mut log = self.cache.shared.log.borrow_mut();
        let volume = log.volumes.get_mut(&self.id);
        let volume = volume.ok_or(CacheError::UnknownVolume(self.id))?;
        let NewIntent {
            nonce,
            replaces,
            unsent,
        } = intent.clone();
        let intents = &mut volume.state.intents;
        intents.retain(|known| Some(known.nonce) != unsent);
        // The list is full of publishes with unknown outcome. Drop the oldest, whose request ended long ago.
        if intents.len() == INTENTS_MAX {
            intents.remove(0);
        }
        intents.push(Intent {
            nonce,
            cut,
            replaces,
        });
        Ok(log.append_state(self.id))
    }
}
