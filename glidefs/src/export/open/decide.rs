//! Decides how to open a volume, given the state of the log and the root. Pure.
//!
//! ```text
//!  root \ log            knows it, its nonce is the root's    knows it, root moved on    does not know it
//!  open, ours, our epoch resume                               (moved on = other epoch)   take
//!  open, ours            take, records stay                   drop clean, take (*)       take
//!  detached or ownerless take, records stay                   drop clean, take (*)       take
//!  open, another's       read-only                            read-only                  read-only
//!  absent                refuse: vanished                     refuse: vanished           create, or unknown
//!  unreadable            refuse                               refuse                     refuse
//!  store unreachable     resume if the epoch is held, else unavailable
//! ```
//!
//! If unpublished records are missing, "resume" and "take" become "damaged", which is read-only. All volumes of a group
//! share one plan: see [`join`].
//!
//! (*) Any unpublished records then need salvage (rule 11). The volume stays closed here until an operator accepts
//! their loss, so that no acknowledged write is silently dropped. The records are valid only if this log wrote the
//! root's last nonce or has a durable intent for it. A read-only export reads no log records and skips this check.
//!
//! A root older than a publish that this log has seen is refused, regardless of its owner (rule 24).
//!
//! "Take, records stay" also covers a root that is still open after this node began a detach. Raising the epoch changes
//! the root's version, so the in-flight detach can no longer succeed.

use blockcache::{Id, LocalVolume, Seq};
use glidefs_volume::{Change, RootView, VolumeState};

/// The result of looking up a name in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "one at a time, on the stack of a request"
)]
pub(crate) enum Seen {
    Root(RootView),
    Absent,
    /// The store request failed, with this message.
    Unreachable(String),
    /// The store responded, but the data is unreadable (damage, a newer format or another password).
    Unreadable(String),
}

/// What to do with the LBA-keyed records of the log before anything else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Records {
    /// They belong to the root's state, or there are none.
    Keep,
    /// They are stale, and the store has newer.
    Drop,
}

/// How to open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Plan {
    /// This node still holds the epoch and continues from its log.
    Resume {
        records: Records,
    },
    /// Resume without contacting the store (rule 14).
    ResumeUnasked,
    /// Take ownership by incrementing the epoch.
    Take {
        records: Records,
    },
    /// Another node owns the volume: serve its published cut.
    ReadOnly,
    /// Unpublished records are missing. Serve the store's data, overlaid with any records kept, until an operator
    /// accepts the loss (rule 8).
    Damaged {
        records: Records,
    },
    Create {
        size_bytes: u64,
    },
    Refuse(Refusal),
}

/// Why a volume cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// No such volume, and none is created by connecting.
    Unknown,
    /// The volume is in the log but not in the store. It must never be recreated implicitly (promise 7).
    Vanished,
    Deleted,
    /// The root is pending or suspended, and this version cannot open those states.
    NotInThisVersion,
    Unavailable(String),
    /// The root or an object it references is unreadable (promise 7). The message gives the object and cause.
    Unreadable(String),
    /// This many bytes were acknowledged here but never published, and another node has published since.
    Salvage(u64),
    /// Unpublished log records are unreadable. The message describes the damage.
    Damaged(String),
    /// The root is older than one that this log has seen published (rule 24).
    RolledBack {
        cut: Seq,
        seen: Seq,
    },
}

/// The local state and the open options.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ours<'a> {
    /// The cache ID that identifies this node as an owner in roots.
    pub(crate) cache: Id,
    pub(crate) local: Option<&'a LocalVolume>,
    pub(crate) create_bytes: Option<u64>,
    /// Create the volume even if one with this name was deleted.
    pub(crate) over_deleted: bool,
}

/// A deleted export stays in the log until its records are evicted.
pub(crate) fn is_forgotten(local: &LocalVolume) -> bool {
    local.epoch.0 == 0 && local.base.is_none() && local.intents.is_empty() && local.damage.is_none()
}

pub(crate) fn decide(seen: &Seen, ours: Ours<'_>) -> Plan {
    match seen {
        Seen::Unreachable(why) => match ours.local {
            Some(local) if local.attached => match &local.damage {
                Some(damage) => Plan::Refuse(Refusal::Damaged(damage.clone())),
                None => Plan::ResumeUnasked,
            },
            _ => Plan::Refuse(Refusal::Unavailable(why.clone())),
        },
        Seen::Unreadable(why) => Plan::Refuse(Refusal::Unreadable(why.clone())),
        Seen::Absent => match (ours.local.filter(|it| !is_forgotten(it)), ours.create_bytes) {
            (Some(_), _) => Plan::Refuse(Refusal::Vanished),
            (None, Some(size_bytes)) => Plan::Create { size_bytes },
            (None, None) => Plan::Refuse(Refusal::Unknown),
        },
        Seen::Root(root) => match root.state {
            VolumeState::Open | VolumeState::Detached => decide_with_root(root, ours),
            // Require an explicit create: a reconnecting guest must not find an empty disk.
            VolumeState::Deleted => match ours.create_bytes.filter(|_| ours.over_deleted) {
                Some(size_bytes) => Plan::Create { size_bytes },
                None => Plan::Refuse(Refusal::Deleted),
            },
            VolumeState::Pending | VolumeState::Suspended => {
                Plan::Refuse(Refusal::NotInThisVersion)
            }
        },
    }
}

fn decide_with_root(root: &RootView, ours: Ours<'_>) -> Plan {
    // A volume of the same name with another id is another volume.
    let local = ours.local.filter(|local| local.id == root.volume);
    let detached = root.state == VolumeState::Detached;
    let owned_here = root.owner.as_ref().is_some_and(|o| o.cache == ours.cache);
    // A new owner starts from the current cut, so neither cut nor epoch ever decreases.
    if let Some(local) = local.filter(|l| root.cut < l.published || root.epoch < l.epoch) {
        return Plan::Refuse(Refusal::RolledBack {
            cut: root.cut,
            seen: local.published,
        });
    }
    if !(detached || owned_here || root.owner.is_none()) {
        return Plan::ReadOnly;
    }
    let Some(local) = local else {
        let records = Records::Keep;
        return Plan::Take { records };
    };
    if let Some(damage) = &local.damage {
        if !is_ours(root, local) {
            return Plan::Refuse(Refusal::Damaged(damage.clone()));
        }
        let records = if root.cut > local.kept {
            Records::Drop
        } else {
            Records::Keep
        };
        return Plan::Damaged { records };
    }
    let records = match (is_ours(root, local), local.last > local.published) {
        (false, true) => return Plan::Refuse(Refusal::Salvage(local.dirty_bytes)),
        (false, false) => Records::Drop,
        // The store is ahead of the disk (rule 5), so the local records are stale.
        (true, _) if root.cut > local.last => Records::Drop,
        (true, _) => Records::Keep,
    };
    let held = local.attached && local.epoch == root.epoch && is_ours(root, local);
    if held && owned_here && !detached {
        Plan::Resume { records }
    } else {
        Plan::Take { records }
    }
}

/// The plan for a whole group (rule 30), in increasing order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Joint {
    Resume,
    Take,
    Damaged,
    ReadOnly,
}

/// Why a group cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unfit {
    /// The index of the refused volume.
    pub(crate) number: usize,
    pub(crate) refusal: Refusal,
}

/// Combines a group's plans, and returns the action for each member's records. If one member is refused, must be taken
/// or is damaged, that applies to all. Otherwise write order across the members would be lost.
pub(crate) fn join(plans: Vec<Plan>) -> Result<(Joint, Vec<Records>), Unfit> {
    let mut joint = Joint::Resume;
    let mut all = Vec::with_capacity(plans.len());
    for (number, plan) in plans.into_iter().enumerate() {
        let (one, records) = match plan {
            Plan::Resume { records } => (Joint::Resume, records),
            Plan::Take { records } => (Joint::Take, records),
            Plan::Damaged { records } => (Joint::Damaged, records),
            Plan::ReadOnly => (Joint::ReadOnly, Records::Keep),
            Plan::Refuse(refusal) => return Err(Unfit { number, refusal }),
            // The volume has a root, so this can only be a local, unpublished fork with the same name.
            Plan::ResumeUnasked | Plan::Create { .. } => {
                let why = "this node is still publishing a fork with the same name".to_owned();
                let refusal = Refusal::Unavailable(why);
                return Err(Unfit { number, refusal });
            }
        };
        joint = joint.max(one);
        all.push(records);
    }
    Ok((joint, all))
}

/// Whether this log may release a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// This log made the root's last change as owner, or the root is unknown and the log has the volume attached.
    Ours,
    /// The root names this cache ID, but another copy of the cache made its last change. Taking the volume to release
    /// it would fence the real owner.
    Copied,
    Nothing,
}

/// `locals` are the log's volumes with the root's name.
pub(crate) fn claim(root: Option<&RootView>, locals: &[LocalVolume], cache: Id) -> Claim {
    let Some(root) = root else {
        return match locals.iter().any(|local| local.attached) {
            true => Claim::Ours,
            false => Claim::Nothing,
        };
    };
    let own = locals.iter().find(|local| local.id == root.volume);
    let is_last = own.is_some_and(|local| is_ours(root, local));
    let is_owner = root.owner.as_ref().is_some_and(|o| o.cache == cache);
    match root.state == VolumeState::Open && is_owner {
        true if is_last => Claim::Ours,
        true => Claim::Copied,
        false if is_last && own.is_some_and(|local| local.attached) => Claim::Ours,
        false => Claim::Nothing,
    }
}

/// Whether this log made the root's last change and holds its epoch. The owner ID alone is not enough, because a copy
/// of the cache directory has the same ID.
pub(crate) fn owns(root: &RootView, local: &LocalVolume, cache: Id) -> bool {
    let is_owner = root.owner.as_ref().is_some_and(|o| o.cache == cache);
    let is_same = root.volume == local.id && root.epoch == local.epoch;
    is_owner && root.state == VolumeState::Open && is_same && is_ours(root, local)
}

/// Whether the volume is released, was since published by another node, and has no unpublished data here. Reopening it
/// without a client would only block its next owner.
pub(crate) fn is_passed_on(root: &RootView, local: &LocalVolume) -> bool {
    let is_clean = local.last <= local.published && local.damage.is_none();
    let is_free = root.volume == local.id && root.state == VolumeState::Detached;
    is_free
        && is_clean
        && local.forks.is_empty()
        && root.epoch > local.epoch
        && !is_ours(root, local)
}

/// Whether this log made or durably intended the root's last change (rule 11).
pub(crate) fn is_ours(root: &RootView, local: &LocalVolume) -> bool {
    root.nonce == local.nonce || local.intents.iter().any(|i| i.nonce == root.nonce)
}

/// This log's last root change before another node took the volume, if the log recorded it only as an intent.
pub(crate) fn landed(root: &RootView, local: &LocalVolume) -> Option<Change> {
    let mut intents = local.intents.iter();
    let change = root.before_taken.filter(|_| !is_ours(root, local))?;
    intents.any(|it| it.nonce == change.nonce).then_some(change)
}

#[cfg(test)]
mod tests;
