//! Changes a prefix's password slots with one compare-and-swap of the keyring. Volumes are untouched, and running
//! servers are unaffected because they already hold the prefix key.
//!
//! ```text
//! read -> decide (pure) -> replace If-Match -- ok ---------> done
//!   ^                        conflict or unknown outcome: read back
//!   |                          our bytes ------------------> done
//!   |                          unchanged version ----------> resend the same bytes
//!   \------------------------- anything else: a concurrent change won
//! ```
//!
//! After the swap, a marker records that the old keyring was replaced (`rollback.rs`). The marker of the old keyring's
//! predecessor must exist before the swap, because each keyring records only its direct predecessor.
//!
//! A rolled-back keyring cannot be changed unless the operator accepts that exact version because the newest is lost.
//! Its slots are then rewritten as a new version. Its own marker stays, and the lost version gets one.
//!
//! Slots form rotation chains (`line`). `rotate` extends the configured password's chain, and `add` starts a new chain.
//! Finishing a rotation removes only the older slots of its own chain, never a separately added password.
//!
//! The loser of two concurrent changes retries on the winner's keyring, so no slot is lost. The last slot is never
//! removed, and the configured password's slot only on explicit request.

use blockcache::Id;
use bytes::Bytes;
use world::store::Part;
use world::{ETag, Store, StoreErrorKind, World};
use zeroize::Zeroizing;

use super::keyring::{FreshSlot, Keyring, KeyringCost, Opened, SLOTS_MAX, SlotView, slot_id};
use super::rollback::{self, Found};
use crate::VolumeError;
use crate::format::name::KEYRING;
use crate::store::{probe, retry};

/// Attempts before giving up because of concurrent changes.
const ROUNDS_MAX: u32 = 16;
/// Shortest accepted abbreviation of a slot id.
const SLOT_DIGITS_MIN: usize = 4;

/// A requested change to the slots.
#[derive(Clone)]
pub enum KeyChange {
    /// Adds a permanent password. Does nothing if the password already opens a slot.
    Add { password: Zeroizing<String> },
    /// Adds a password that will replace the configured one.
    Rotate { password: Zeroizing<String> },
    /// Removes the slot whose id starts with `slot`.
    Remove { slot: String, in_use: InUse },
    /// Removes the older slots in the configured password's rotation chain. That password must be the chain's newest.
    Finish,
    /// Accepts a rollback to `version` because the newest keyring is lost. Does nothing if there was no rollback.
    AcceptOlder { version: String },
}

impl std::fmt::Debug for KeyChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Add { .. } => f.write_str("Add"),
            Self::Rotate { .. } => f.write_str("Rotate"),
            Self::Remove { slot, in_use } => write!(f, "Remove({slot}, {in_use:?})"),
            Self::Finish => f.write_str("Finish"),
            Self::AcceptOlder { version } => write!(f, "AcceptOlder({version})"),
        }
    }
}

/// Whether the slot that the configuration's password opens may be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InUse {
    Keep,
    Remove,
}

/// The slots of a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyslots {
    /// Oldest first. Empty for an unencrypted prefix.
    pub slots: Vec<SlotView>,
    /// The slot that the configured password opens.
    pub in_use: Option<Id>,
    /// Whether a rollback to the previous keyring would be detected. False if writing the marker failed; the next start
    /// or read retries it.
    pub is_guarded: bool,
}

/// The result of a slot change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed {
    pub added: Option<SlotView>,
    pub removed: Vec<SlotView>,
    /// The slots after the change.
    pub now: Keyslots,
}

impl Keyslots {
    /// Reads the slots and writes the rollback marker if it is missing. The result is not secret, so the password need
    /// not match.
    pub async fn read<W: World>(
        world: &W,
        store: &W::Store,
        password: Option<Zeroizing<String>>,
    ) -> Result<Self, VolumeError> {
        let (keyring, _) = read(world, store).await?;
        let is_guarded = rollback::catch_up(world, store, &keyring).await.is_ok();
        let looking = world.compute(move || {
            let opened = password.map(|password| keyring.opened_by(&password));
            let opened = opened.transpose()?.flatten();
            Ok(Self {
                slots: keyring.slots(),
                in_use: opened.map(|opened| opened.slot),
                is_guarded,
            })
        });
        looking.await
    }

    /// Changes the slots. `password` is the configuration's, and must open one of them.
    pub async fn change<W: World>(
        world: &W,
        store: &W::Store,
        password: Zeroizing<String>,
        change: KeyChange,
        cost: KeyringCost,
    ) -> Result<Changed, VolumeError> {
        // A store that ignores preconditions could lose a slot under concurrent changes.
        probe::probe(world, store).await?;
        let new_id = slot_id(world.random_id(), world.unix_time());
        if let KeyChange::AcceptOlder { version } = &change
            && let Found::PutBack(keyring, etag) = rollback::look(world, store).await?
        {
            is_meant(&keyring, version)?;
            let fresh = fresh_slot(world, new_id, cost);
            let going_on = go_on(
                world,
                store,
                StoredKeyring { keyring, etag },
                password,
                fresh,
            );
            return Box::pin(going_on).await;
        }
        let before = read(world, store).await?;
        let (mut keyring, mut etag) = before.clone();
        for _ in 0..ROUNDS_MAX {
            // Only this keyring records its predecessor, so this is the last chance to write that marker.
            rollback::catch_up(world, store, &keyring).await?;
            let fresh = fresh_slot(world, new_id, cost);
            let decision = {
                let (keyring, change) = (keyring.clone(), change.clone());
                let (password, first) = (password.clone(), before.0.clone());
                let deciding = move || decide(&keyring, &first, &password, &change, &fresh);
                world.compute(deciding).await?
            };
            let Some(next) = decision.next else {
                return Ok(decision.outcome);
            };
            let body = Bytes::from(next.encode());
            match swap(world, store, &etag, body).await? {
                Swapped::Landed => {
                    let (old, by) = (keyring.version(), next.version());
                    let noted = rollback::note(world, store, old, by).await;
                    let mut changed = decision.outcome;
                    changed.now.is_guarded = noted.is_ok();
                    return Ok(changed);
                }
                // If our write succeeded and was then replaced, the other writer has marked the old version.
                Swapped::Lost => (keyring, etag) = read(world, store).await?,
            }
        }
        Err(VolumeError::Invalid(format!(
            "object `{KEYRING}` was modified concurrently {ROUNDS_MAX} times in a row; no change \
             was made: try again when no other key change is in progress"
        )))
    }
}

fn fresh_slot<W: World>(world: &W, id: [u8; 16], cost: KeyringCost) -> FreshSlot {
    FreshSlot {
        id,
        salt: world.random_id(),
        opener_salt: world.random_id(),
        cost,
    }
}

/// Checks that the stored keyring is still the version that the operator accepted.
fn is_meant(keyring: &Keyring, version: &str) -> Result<(), VolumeError> {
    let there = keyring.version().to_string();
    if there == version {
        return Ok(());
    }
    Err(VolumeError::Invalid(format!(
        "object `{KEYRING}` is an older version, {there}, not `{}`: to accept the stored version, \
         specify its id",
        version.escape_debug()
    )))
}

/// Rewrites a rolled-back keyring as a new version with the same slots. Marks the lost version first, because nothing
/// looks for it after the swap.
async fn go_on<W: World>(
    world: &W,
    store: &W::Store,
    StoredKeyring { keyring, etag }: StoredKeyring,
    password: Zeroizing<String>,
    fresh: FreshSlot,
) -> Result<Changed, VolumeError> {
    let old = keyring.clone();
    let making = move || {
        let opened = keyring.open(Some(password.as_str()))?;
        let next = opened.map(|opened| {
            let next = keyring.rewrapped(&opened, &fresh, password.as_str());
            (opened.slot, next.replacing(&keyring))
        });
        // Only an encrypted prefix's keyring is ever replaced.
        next.ok_or_else(gone)
    };
    let (in_use, next) = world.compute(making).await?;
    rollback::note_lost(world, store, old.version(), next.version()).await?;
    let body = Bytes::from(next.encode());
    match swap(world, store, &etag, body).await? {
        Swapped::Landed => Ok(Changed {
            added: None,
            removed: Vec::new(),
            now: Keyslots {
                slots: next.slots(),
                in_use: Some(in_use),
                is_guarded: true,
            },
        }),
        Swapped::Lost => Err(VolumeError::Invalid(format!(
            "object `{KEYRING}` was modified concurrently: check `glidefs key list`"
        ))),
    }
}

/// The keyring to write, if any, and the result to report afterwards.
struct Decision {
    next: Option<Keyring>,
    outcome: Changed,
}

/// `first` is the keyring at the start of the request. A targeted slot that has disappeared since counts as removed.
fn decide(
    keyring: &Keyring,
    first: &Keyring,
    password: &str,
    change: &KeyChange,
    fresh: &FreshSlot,
) -> Result<Decision, VolumeError> {
    let Some(opened) = keyring.open(Some(password))? else {
        return Err(VolumeError::Key(format!(
            "object `{KEYRING}` holds no slots: this prefix is not encrypted"
        )));
    };
    let next = next(keyring, first, &opened, change, fresh)?;
    let next = next.map(|next| next.rewrapped(&opened, fresh, password).replacing(keyring));
    let now = next.as_ref().unwrap_or(keyring).slots();
    let first = first.slots();
    let is_in = |list: &[SlotView], slot: &SlotView| list.iter().any(|other| other.id == slot.id);
    let has_gone = |slot: &&SlotView| !is_in(&now, slot) && goes(change, &opened, slot);
    let added = now.iter().find(|slot| slot.id.0 == fresh.id).copied();
    let removed = first.iter().filter(has_gone).copied().collect();
    let in_use = now.iter().map(|slot| slot.id).find(|id| *id == opened.slot);
    Ok(Decision {
        outcome: Changed {
            added,
            removed,
            now: Keyslots {
                slots: now,
                in_use,
                is_guarded: true,
            },
        },
        next,
    })
}

/// The changed keyring, or `None` if the change is already in effect.
fn next(
    keyring: &Keyring,
    first: &Keyring,
    opened: &Opened,
    change: &KeyChange,
    fresh: &FreshSlot,
) -> Result<Option<Keyring>, VolumeError> {
    let slots = keyring.slots();
    match change {
        KeyChange::Add { password } => {
            if let Some(there) = keyring.opened_by(password)? {
                let ends = newest(&slots, &there) != there.slot;
                if ends {
                    return Err(VolumeError::Invalid(format!(
                        "the password already unlocks slot {}, which `glidefs key rotate --finish` \
                         will remove; finish the rotation first, then add the password again",
                        there.slot
                    )));
                }
                return Ok(None);
            }
            has_room(&slots)?;
            Ok(Some(keyring.with_slot(
                opened,
                fresh,
                Id(fresh.id),
                password,
            )))
        }
        KeyChange::Rotate { password } => {
            if let Some(there) = keyring.opened_by(password)? {
                is_rotation(&slots, opened, &there, fresh)?;
                return Ok(None);
            }
            has_room(&slots)?;
            Ok(Some(keyring.with_slot(
                opened,
                fresh,
                opened.line,
                password,
            )))
        }
        KeyChange::Remove { slot, in_use } => {
            let target = find(&slots, &first.slots(), slot)?;
            removable(&slots, opened, target, *in_use)?;
            let is_there = slots.iter().any(|view| view.id == target);
            Ok(is_there.then(|| keyring.keeping(|slot| slot.id != target)))
        }
        KeyChange::Finish => {
            let newest = newest(&slots, opened);
            if newest != opened.slot {
                return Err(VolumeError::Invalid(format!(
                    "the configured password unlocks slot {}, which is being replaced by slot \
                     {newest}; configure the new password on every node, then finish the rotation",
                    opened.slot
                )));
            }
            let ends = |slot: &SlotView| slot.line == opened.line && slot.id != opened.slot;
            let has_older = slots.iter().any(ends);
            Ok(has_older.then(|| keyring.keeping(|slot| !ends(slot))))
        }
        // There is no rollback to accept.
        KeyChange::AcceptOlder { .. } => Ok(None),
    }
}

/// Whether this change accounts for the removal of `slot`.
fn goes(change: &KeyChange, opened: &Opened, slot: &SlotView) -> bool {
    match change {
        KeyChange::Add { .. } | KeyChange::Rotate { .. } | KeyChange::AcceptOlder { .. } => false,
        KeyChange::Remove { slot: start, .. } => slot.id.to_string().starts_with(start.as_str()),
        KeyChange::Finish => slot.line == opened.line,
    }
}

/// The newest slot in the rotation chain of `opened`.
fn newest(slots: &[SlotView], opened: &Opened) -> Id {
    let newest = slots.iter().rfind(|slot| slot.line == opened.line);
    newest.map_or(opened.slot, |slot| slot.id)
}

fn has_room(slots: &[SlotView]) -> Result<(), VolumeError> {
    if slots.len() < SLOTS_MAX {
        return Ok(());
    }
    Err(VolumeError::Invalid(format!(
        "the keyring has reached the limit of {SLOTS_MAX} slots: remove one that no node uses"
    )))
}

/// Accepts a new password that already opens a slot only as a retry of this rotation. `finish` could not complete the
/// rotation at any other slot.
fn is_rotation(
    slots: &[SlotView],
    opened: &Opened,
    there: &Opened,
    fresh: &FreshSlot,
) -> Result<(), VolumeError> {
    if there.slot == opened.slot {
        return Err(VolumeError::Invalid(format!(
            "the new password is the same as the configured one (slot {}): choose another, or, if \
             every node already has the new password, run `glidefs key rotate --finish`",
            there.slot
        )));
    }
    // Our write succeeded, its response was lost, and another change followed.
    let is_ours = there.slot.0 == fresh.id;
    if is_ours || there.slot == newest(slots, opened) {
        return Ok(());
    }
    Err(VolumeError::Invalid(format!(
        "the new password already unlocks slot {}, which is permanent or is itself being replaced \
         (see `glidefs key list`): choose another, or remove that slot first",
        there.slot
    )))
}

/// Resolves an abbreviated slot id among the current slots and those at the start of the request.
fn find(slots: &[SlotView], first: &[SlotView], start: &str) -> Result<Id, VolumeError> {
    let refuse = |why: &str| {
        Err(VolumeError::Invalid(format!(
            "`{}` {why}: use a full slot id from `glidefs key list`",
            start.escape_debug()
        )))
    };
    if start.len() < SLOT_DIGITS_MIN {
        return refuse("is too short for a slot id");
    }
    let all = slots.iter().chain(first).map(|slot| slot.id);
    let mut found: Vec<Id> = all.filter(|id| id.to_string().starts_with(start)).collect();
    found.sort_unstable();
    found.dedup();
    match found[..] {
        [] => refuse("matches no slot"),
        [one] => Ok(one),
        [..] => refuse("matches several slots"),
    }
}

fn removable(
    slots: &[SlotView],
    opened: &Opened,
    target: Id,
    in_use: InUse,
) -> Result<(), VolumeError> {
    if slots.iter().all(|slot| slot.id == target) {
        return Err(VolumeError::Invalid(format!(
            "slot {target} is the last one: without it this prefix would be permanently \
             unreadable; add another first"
        )));
    }
    if opened.slot == target && in_use == InUse::Keep {
        return Err(VolumeError::Invalid(format!(
            "slot {target} is in use by the configured password: nodes with that password would \
             fail to start; switch the nodes to another password first, or pass --in-use"
        )));
    }
    Ok(())
}

enum Swapped {
    Landed,
    /// The store holds another writer's keyring.
    Lost,
}

/// Replaces version `etag`, reading back if a response is lost (rule 13). The body contains fresh salts, so matching
/// bytes prove that this write succeeded.
async fn swap<W: World>(
    world: &W,
    store: &W::Store,
    etag: &ETag,
    body: Bytes,
) -> Result<Swapped, VolumeError> {
    let mut attempt = 0;
    loop {
        let Err(error) = store.replace(KEYRING, etag, body.clone()).await else {
            return Ok(Swapped::Landed);
        };
        match error.kind {
            StoreErrorKind::NotFound => return Err(gone()),
            StoreErrorKind::Refused | StoreErrorKind::Unsupported => return Err(error.into()),
            StoreErrorKind::Retry => {}
            StoreErrorKind::Conflict | StoreErrorKind::Unknown => {
                let now = retry::get(world, store, KEYRING, Part::All).await?;
                if now.bytes == body {
                    return Ok(Swapped::Landed);
                }
                if now.etag != *etag {
                    return Ok(Swapped::Lost);
                }
            }
        }
        if retry::is_last(&error, attempt) {
            return Err(error.into());
        }
        retry::back_off(world, attempt, error.retry_after).await;
        attempt += 1;
    }
}

async fn read<W: World>(world: &W, store: &W::Store) -> Result<(Keyring, ETag), VolumeError> {
    rollback::read(world, store).await?.ok_or_else(gone)
}

fn gone() -> VolumeError {
    VolumeError::Key(format!(
        "object `{KEYRING}` is missing: no server has initialized this prefix (check \
         `storage.url`), or its keyring was lost; restore it from a copy or an older version \
         (docs/runbooks/keyring-lost.md)"
    ))
}

/// A keyring, and the ETag needed to replace it.
struct StoredKeyring {
    keyring: Keyring,
    etag: ETag,
}
