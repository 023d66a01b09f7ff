//! Live forks, which exist in the log before they exist in the store (rules 2, 20, 22).
//!
//! One atomic step chooses the cut and appends two state records. The parent's prevents publishing past the cut until a
//! snapshot holds it, and the child's lets the fork survive a crash. Until the child is in the store, it reads from a
//! [`Cut`] of its parent, unaffected by the parent's later writes.
//!
//! ```text
//! parent:  noted ── published at exactly the cut, with a snapshot ─► carried ── the snapshot is dropped ─► forgotten
//! child:   has a base ── its root is in the store, and it is attached ─► has none
//! ```
//!
//! Snapshots, and creating the child in the store, are handled outside this crate.

use world::World;
use world::steps::Steps;

use super::cut::part;
use super::evict::relocate::is_held_by_cuts;
use super::{Cache, CacheVolume, Cut, Missing, VOLUMES_MAX};
use crate::extents::ExtentMap;
use crate::format::record::{FORKS_MAX, TEXT_BYTES_MAX, VolumeState};
use crate::index::Found;
use crate::log::{Log, Volume};
use crate::{CacheError, Epoch, Id, PageNo, PageRange, Seq};

/// A fork that is not yet complete in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingFork {
    /// The fork's volume ID.
    pub child: Id,
    /// The parent's last write that the fork includes.
    pub cut: Seq,
    /// The parent's root has a snapshot of the cut.
    pub is_carried: bool,
}

/// The origin of a fork that is not yet in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForkBase {
    pub parent: Id,
    /// The parent's name.
    pub name: String,
    pub cut: Seq,
}

/// A request to fork a volume.
#[derive(Clone, Debug)]
pub struct NewFork {
    /// The fork's volume ID, which must be new to the log.
    pub child: Id,
    pub name: String,
    /// The nonce of the fork's first root.
    pub nonce: Id,
}

/// The pages written to a volume after a cut.
#[derive(Debug)]
pub(super) struct Newer {
    /// The last write included in `pages`.
    seq: Seq,
    /// The volume's `valid_lsn` at the cut. It changes if the volume is forgotten, after which seqs may be reused.
    valid_lsn: Option<u64>,
    pages: ExtentMap<Written>,
}

#[derive(Clone, Copy, Debug)]
struct Written;

impl Newer {
    pub(super) fn since(seq: Seq, valid_lsn: Option<u64>) -> Self {
        Self {
            seq,
            valid_lsn,
            pages: ExtentMap::default(),
        }
    }
}

impl<W: World> CacheVolume<W> {
    /// Forks the volume at its last write, makes the fork and those writes durable, and returns the cut. The fork can
    /// then be read and written. Idempotent.
    pub async fn fork(&self, new: NewFork) -> Result<Seq, CacheError> {
        assert!(
            new.name.len() <= TEXT_BYTES_MAX,
            "volume names are checked at the border"
        );
        let shared = self.shared();
        shared.room_for_state().await?;
        let (cut, lsn) = noted(&mut shared.log.borrow_mut(), self.id(), new)?;
        shared.flush_to(lsn).await?;
        Ok(cut)
    }

    /// The cut of a pending fork, for [`Cut::read_all`]. Safe to take during publishes of older cuts and during writes.
    /// Drop it when writers need its space ([`CacheVolume::wants_cuts`]); it can be taken again.
    pub async fn cut_for_fork(&self, cut: Seq) -> Result<Cut<W>, CacheError> {
        if let Some(state) = self.state()
            && let Some(what) = state.damage
        {
            let name = state.name;
            return Err(CacheError::VolumeDamaged { name, what });
        }
        let noted = self.noted_at(cut)?;
        let taken = self.pieces(cut).await?;
        // If the volume was forgotten and reattached meanwhile, its seqs refer to different writes.
        if self.noted_at(cut)? != noted {
            return Err(CacheError::UnknownVolume(self.id()));
        }
        Ok(taken)
    }

    /// The volume's `valid_lsn`. Fails unless a fork at this cut is waiting for its snapshot.
    fn noted_at(&self, cut: Seq) -> Result<u64, CacheError> {
        let log = self.shared().log.borrow();
        let volume = log.volumes.get(&self.id());
        let noted = volume.filter(|volume| {
            let mut forks = volume.state.forks.iter();
            forks.any(|fork| fork.cut == cut && !fork.is_carried)
        });
        let valid_lsn = noted.map(|volume| volume.state.valid_lsn);
        valid_lsn.ok_or(CacheError::UnknownVolume(self.id()))
    }

    /// Whether this fork is still waiting for its snapshot. If so, the log has its cut and nothing later is published.
    pub fn holds_cut_of(&self, child: Id) -> bool {
        let log = self.shared().log.borrow();
        let volume = log.volumes.get(&self.id());
        volume.is_some_and(|volume| {
            let mut forks = volume.state.forks.iter();
            forks.any(|fork| fork.child == child && !fork.is_carried)
        })
    }

    /// Whether a writer needs space and only cuts pin the oldest chunk. Cuts that can be retaken should then be
    /// dropped: eviction is in order, so one pinned chunk blocks the writers of all volumes.
    pub fn wants_cuts(&self) -> bool {
        let shared = self.shared();
        let log = shared.log.borrow();
        shared.chunks_wanted.get() > log.ready.len() && is_held_by_cuts(&log)
    }

    /// Returns once [`CacheVolume::wants_cuts`].
    pub async fn cuts_wanted(&self) {
        loop {
            // Register before checking, so that a writer that arrives in between is not missed.
            let next = self.shared().cuts_wanted.notified();
            if self.wants_cuts() {
                return;
            }
            next.await;
        }
    }

    /// Records a publish's effect on forks: `carried` now have a snapshot in the root, and `ended` no longer need one.
    /// Call this just before [`CacheVolume::published`], which writes the state record.
    pub fn forks_published(&self, carried: &[Id], ended: &[Id]) {
        let mut log = self.shared().log.borrow_mut();
        let Some(volume) = log.volumes.get_mut(&self.id()) else {
            return;
        };
        let forks = &mut volume.state.forks;
        forks.retain(|fork| !ended.contains(&fork.child));
        for fork in forks.iter_mut() {
            fork.is_carried |= carried.contains(&fork.child);
        }
    }
}

impl<W: World> Cache<W> {
    /// Whether the volume is a fork that has yet to be created in the store.
    pub fn is_pending_fork(&self, child: Id) -> bool {
        let log = self.shared.log.borrow();
        let state = log.volumes.get(&child).map(|volume| &volume.state);
        state.is_some_and(|state| state.base.is_some() && state.attached)
    }
}

/// Chooses the cut and appends both state records without yielding. The parent's goes first, so that after a crash
/// every known child is also known to its parent.
fn noted(log: &mut Log, parent: Id, new: NewFork) -> Result<(Seq, u64), CacheError> {
    let valid_lsn = log.next_lsn;
    // The parent is open, so this cannot drop it.
    log.room_for_volume(VOLUMES_MAX)?;
    let is_known = log.volumes.contains_key(&new.child);
    let volume = log.volumes.get_mut(&parent);
    let volume = volume.ok_or(CacheError::UnknownVolume(parent))?;
    if volume.fenced {
        return Err(CacheError::Fenced);
    }
    if let Some(what) = volume.damage.clone() {
        let name = volume.state.name.clone();
        return Err(CacheError::VolumeDamaged { name, what });
    }
    let mut forks = volume.state.forks.iter();
    let noted = forks.find(|it| it.child == new.child).map(|it| it.cut);
    if let (Some(cut), true) = (noted, is_known) {
        return Ok((cut, log.next_lsn - 1));
    }
    // A crash lost one of the two records. The fork's snapshot may already be in flight or in the store, with an older
    // cut than this call would choose.
    if is_known || noted.is_some() {
        return Err(CacheError::KnownVolume(new.child));
    }
    if volume.state.forks.len() >= FORKS_MAX {
        return Err(CacheError::TooManyForks(FORKS_MAX));
    }
    let cut = volume.last;
    volume.state.forks.push(PendingFork {
        child: new.child,
        cut,
        is_carried: false,
    });
    let state = VolumeState {
        id: new.child,
        name: new.name,
        size_bytes: volume.state.size_bytes,
        epoch: Epoch(1),
        nonce: new.nonce,
        published: cut,
        last: cut,
        valid_lsn,
        attached: true,
        damaged: false,
        intents: Vec::new(),
        losses: Vec::new(),
        forks: Vec::new(),
        base: Some(ForkBase {
            parent,
            name: volume.state.name.clone(),
            cut,
        }),
    };
    log.volumes.insert(new.child, Volume::new(state));
    log.append_state(parent);
    Ok((cut, log.append_state(new.child)))
}

/// The source for a run of a cut's pages.
enum Piece {
    /// Not written since the cut, so the live index is valid for them, including clean pages.
    Index(PageRange, Found),
    Cut(PageRange),
}

impl<W: World> Cut<W> {
    /// Reads pages of the whole volume as of the cut, and returns the missing ranges in address order. The caller reads
    /// those from a published state of the volume that is no older than when the cut was taken, and not past the cut.
    pub async fn read_all(
        &self,
        pages: PageRange,
        out: &mut [u8],
    ) -> Result<Vec<Missing>, CacheError> {
        let shared = self.volume.shared();
        let mut pins = Vec::new();
        let (found, staged) = self.look(pages, &mut pins);
        if staged {
            shared.all_committed().await?;
        }
        let (mut missing, mut steps) = (Vec::new(), Steps::of(out.len()));
        for piece in found {
            let (Piece::Cut(run) | Piece::Index(run, _)) = piece;
            let into = part(pages, run, out);
            steps.before(&shared.world, into.len()).await;
            match piece {
                Piece::Cut(_) => self.read_or_miss(run, into, &mut missing).await?,
                Piece::Index(_, found) => {
                    missing.extend(self.volume.read_run(run, &found, into).await?);
                }
            }
        }
        drop(pins);
        Ok(missing)
    }

    /// Locates and pins the pages without yielding, so that later writes change neither the result nor its data.
    fn look(&self, pages: PageRange, pins: &mut Vec<super::shared::Pins<W>>) -> (Vec<Piece>, bool) {
        let mut found = Vec::new();
        let mut staged = false;
        for (run, is_newer) in self.apart(pages) {
            if is_newer {
                found.push(Piece::Cut(run));
                continue;
            }
            let (runs, pinned, waits) = self.volume.shared().look_up(self.volume.id(), run);
            staged |= waits;
            pins.push(pinned);
            found.extend(runs.into_iter().map(|(run, it)| Piece::Index(run, it)));
        }
        (found, staged)
    }

    /// Splits `pages` into runs, each flagged if it was written after the cut.
    fn apart(&self, pages: PageRange) -> Vec<(PageRange, bool)> {
        let mut newer = self.newer.borrow_mut();
        if !self.catch_up(&mut newer) {
            return vec![(pages, true)];
        }
        let mut runs: Vec<(PageRange, bool)> = Vec::new();
        let mut add = |start: PageNo, end: PageNo, is_newer: bool| match runs.last_mut() {
            _ if start == end => {}
            Some((last, kind)) if *kind == is_newer => last.end = end,
            _ => runs.push((PageRange { start, end }, is_newer)),
        };
        let mut at = pages.start;
        for (run, _) in newer.pages.overlapping(pages) {
            add(at, run.start, false);
            add(run.start, run.end, true);
            at = run.end;
        }
        add(at, pages.end, false);
        runs
    }

    /// Adds recent writes to `newer`. Returns false if they are no longer known: they were published, or the volume is
    /// gone.
    fn catch_up(&self, newer: &mut Newer) -> bool {
        let shared = self.volume.shared();
        let log = shared.log.borrow();
        let Some(volume) = log.volumes.get(&self.volume.id()) else {
            return false;
        };
        #[cfg(feature = "planted")]
        if shared.config.planted == Some(super::Planted::ForkReadsIndex) {
            return true;
        }
        let is_same = Some(volume.state.valid_lsn) == newer.valid_lsn && volume.damage.is_none();
        if !is_same || volume.state.published > self.seq || volume.last < newer.seq {
            return false;
        }
        let next = newer.seq.next();
        let skip = volume.dirty.partition_point(|record| record.seq < next);
        for record in volume.dirty.iter().skip(skip) {
            if record.seq != newer.seq.next() {
                return false;
            }
            newer.pages.insert(record.what().pages(), Written);
            newer.seq = record.seq;
        }
        newer.seq == volume.last
    }
}
