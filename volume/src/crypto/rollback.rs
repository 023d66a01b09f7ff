//! Detects keyring rollback, for example from a restored backup. A rollback would re-enable removed passwords and
//! disable newer ones.
//!
//! Keyring bytes never repeat (`slots.rs`), so a hash identifies each version. After replacing a keyring, the writer
//! creates a marker object (a "note" in the code) named after the old version. Readers check for that marker.
//!
//! ```text
//! N replaces P ---- writer may crash here ----> marker for P
//!   N records P          \-- startup or `glidefs key` reads N ----> marker for P
//! ```
//!
//! The marker cannot be written first, because a failed swap would then look like a rollback. Instead N records P, so
//! any reader of N can mark P. N records only P, so P's marker must exist before N is replaced (`slots.rs`); by
//! induction all older versions are marked. After a crash, a rollback to P goes undetected until N has been read.
//!
//! Each marker identifies the next keyring. When an operator restores an older keyring because the newest is lost,
//! [`note_lost`] first finds and marks the lost version, so that its return is detected too.
//!
//! Markers cannot stop an attacker who also deletes them (docs/guides/encryption.md).

use blockcache::Id;
use bytes::Bytes;
use world::store::Part;
use world::{ETag, Store, StoreError, StoreErrorKind, World};

use super::keyring::Keyring;
use crate::VolumeError;
use crate::format::name::{KEYRING, REPLACED};
use crate::store::retry;

/// Read attempts while the keyring changes concurrently. Each change takes about a second.
const LOOKS_MAX: u32 = 16;
/// Longest chain of markers followed from a restored keyring. Each link is one operator command.
const CHANGES_MAX: u32 = 4096;
/// Explains the marker to operators.
const TEXT: &str = "glidefs key has replaced the keyring of this name. This note must stay: an old keyring that is put back is known by it.\n";
/// Precedes the next keyring's version in a marker.
const BY: &str = "by ";
const NAMES_NONE: &str = "it does not identify the next keyring; delete it to continue, but a rollback to that keyring will then go undetected";

/// The state of the stored keyring.
#[derive(Debug)]
pub(crate) enum Found {
    Absent,
    Newest(Keyring, ETag),
    /// The keyring was rolled back to a replaced version.
    PutBack(Keyring, ETag),
}

/// Reads the keyring, if any. Fails if it was rolled back.
pub(crate) async fn read<W: World>(
    world: &W,
    store: &impl Store,
) -> Result<Option<(Keyring, ETag)>, VolumeError> {
    match look(world, store).await? {
        Found::Absent => Ok(None),
        Found::Newest(keyring, etag) => Ok(Some((keyring, etag))),
        Found::PutBack(keyring, _) => Err(put_back(keyring.version())),
    }
}

/// Reads the keyring and reports whether it was rolled back.
pub(crate) async fn look<W: World>(world: &W, store: &impl Store) -> Result<Found, VolumeError> {
    let mut replaced = None;
    for _ in 0..LOOKS_MAX {
        let object = match retry::get(world, store, KEYRING, Part::All).await {
            Ok(object) => object,
            Err(error) if error.kind == StoreErrorKind::NotFound => return Ok(Found::Absent),
            Err(error) => return Err(error.into()),
        };
        let keyring = Keyring::decode(&object.bytes)?;
        if matches!(keyring, Keyring::Plain { .. }) {
            // Never replaced.
            return Ok(Found::Newest(keyring, object.etag));
        }
        let version = keyring.version();
        if replaced == Some(version) {
            return Ok(Found::PutBack(keyring, object.etag));
        }
        match retry::get(world, store, &note_key(version), Part::All).await {
            Err(error) if error.kind == StoreErrorKind::NotFound => {
                return Ok(Found::Newest(keyring, object.etag));
            }
            Err(error) => return Err(error.into()),
            // The keyring may have been replaced between the two reads, so read it again.
            Ok(_note) => replaced = Some(version),
        }
    }
    Err(VolumeError::Invalid(format!(
        "object `{KEYRING}` was changed {LOOKS_MAX} times while it was read: try again when no \
         key change is in progress"
    )))
}

fn put_back(version: Id) -> VolumeError {
    VolumeError::Key(format!(
        "object `{KEYRING}` is an older version that `glidefs key` has replaced: it was rolled \
         back, so removed passwords would work again; restore the newest version of `{KEYRING}`, \
         or, if that is lost, run `glidefs key accept-older {version}` and rotate the password"
    ))
}

/// Ensures that the predecessor of `keyring` has a marker. `keyring` must have been read from the store, which proves
/// that the swap succeeded. Idempotent.
pub(crate) async fn catch_up<W: World>(
    world: &W,
    store: &impl Store,
    keyring: &Keyring,
) -> Result<(), StoreError> {
    let Some(old) = keyring.replaces() else {
        return Ok(());
    };
    match retry::get(world, store, &note_key(old), Part::All).await {
        Err(error) if error.kind == StoreErrorKind::NotFound => {
            note(world, store, old, keyring.version()).await
        }
        outcome => outcome.map(|_note| ()),
    }
}

/// Marks `old` as replaced by `by`. Idempotent: an existing marker is kept even if its successor differs.
pub(crate) async fn note<W: World>(
    world: &W,
    store: &impl Store,
    old: Id,
    by: Id,
) -> Result<(), StoreError> {
    let (key, text) = (note_key(old), Bytes::from(format!("{TEXT}{BY}{by}\n")));
    match retry::create(world, store, &key, text).await {
        Err(error) if error.kind == StoreErrorKind::Conflict => {
            let there = retry::get(world, store, &key, Part::All).await;
            there.map(|_note| ())
        }
        outcome => outcome,
    }
}

/// Follows the markers from `old` and marks the last version as replaced by `by`, which is about to replace `old`.
/// Concurrent callers mark each other's pending versions, so none is missed.
pub(crate) async fn note_lost<W: World>(
    world: &W,
    store: &impl Store,
    old: Id,
    by: Id,
) -> Result<(), VolumeError> {
    let mut at = old;
    for _ in 0..CHANGES_MAX {
        let key = note_key(at);
        match retry::get(world, store, &key, Part::All).await {
            Err(error) if error.kind == StoreErrorKind::NotFound => {
                note(world, store, at, by).await?;
            }
            Err(error) => return Err(error.into()),
            Ok(note) => match named(&note.bytes) {
                Some(next) if next == by => return Ok(()),
                Some(next) => at = next,
                None => return Err(VolumeError::damaged(&key, NAMES_NONE)),
            },
        }
    }
    Err(VolumeError::Invalid(format!(
        "this keyring is more than {CHANGES_MAX} key changes old: restore a newer version of \
         `{KEYRING}`"
    )))
}

/// Parses the next keyring's version from a marker.
fn named(note: &[u8]) -> Option<Id> {
    let text = std::str::from_utf8(note).ok()?;
    let hex = text.lines().find_map(|line| line.strip_prefix(BY))?;
    let is_id = hex.len() == 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    let number = u128::from_str_radix(hex, 16).ok().filter(|_| is_id)?;
    Some(Id(number.to_be_bytes()))
}

fn note_key(version: Id) -> String {
    format!("{REPLACED}{version}")
}
