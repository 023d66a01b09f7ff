//! Reads and unlocks the keyring of a prefix, and creates it for a new one.

use bytes::Bytes;
use world::store::Part;
use world::{Store, StoreError, StoreErrorKind, World};
use zeroize::Zeroizing;

use super::bucket::first_key;
use super::retry;
use crate::VolumeError;
use crate::crypto::keyring::{Fresh, Keyring, KeyringCost, PrefixKeys, slot_id};
use crate::crypto::keys::Secret;
use crate::crypto::rollback;
use crate::format::name::{KEYRING, VOLUMES};
use crate::format::{envelope, root};

pub(super) async fn open_keyring<W: World>(
    world: &W,
    store: &impl Store,
    password: Option<Zeroizing<String>>,
    cost: KeyringCost,
) -> Result<Option<PrefixKeys>, VolumeError> {
    for attempt in 0..retry::ATTEMPTS_MAX {
        if let Some((keyring, _)) = rollback::read(world, store).await? {
            let keys = unlock(world, keyring.clone(), password).await?;
            // Not fatal: until this succeeds, only detection of a rollback to the previous keyring is lost.
            if let Err(error) = rollback::catch_up(world, store, &keyring).await {
                tracing::warn!(%error, "cannot record that `glidefs key` replaced the previous keyring; retrying at the next start");
            }
            return Ok(keys);
        }
        if let Begun::Ours(keys) = begin_prefix(world, store, password.clone(), cost).await? {
            return Ok(keys);
        }
        // Another server won the race, or the store reported a spurious conflict.
        if attempt > 0 {
            retry::back_off(world, attempt, None).await;
        }
    }
    Err(VolumeError::Store(StoreError {
        operation: "create",
        key: KEYRING.to_owned(),
        kind: StoreErrorKind::Retry,
        message: "the store reports that the object exists but never returns it".to_owned(),
        retry_after: None,
    }))
}

pub(super) async fn unlock<W: World>(
    world: &W,
    keyring: Keyring,
    password: Option<Zeroizing<String>>,
) -> Result<Option<PrefixKeys>, VolumeError> {
    let unlocking = world.compute(move || keyring.unlock(password.as_ref().map(|it| it.as_str())));
    unlocking.await
}

enum Begun {
    Ours(Option<PrefixKeys>),
    Theirs,
}

async fn begin_prefix<W: World>(
    world: &W,
    store: &impl Store,
    password: Option<Zeroizing<String>>,
    cost: KeyringCost,
) -> Result<Begun, VolumeError> {
    if let Some(found) = first_key(world, store, VOLUMES, None).await? {
        adopt_plain(world, store, &found, password.is_some()).await?;
    }
    let mut key = [0; 32];
    world.fill_random(&mut key);
    let fresh = Fresh {
        prefix: world.random_id(),
        slot: slot_id(world.random_id(), world.unix_time()),
        salt: world.random_id(),
        key: Secret::new(key),
    };
    let made = world.compute(move || {
        let (keyring, keys) = Keyring::new(&fresh, password.as_ref().map(|it| it.as_str()), cost);
        (Bytes::from(keyring.encode()), keys)
    });
    let (body, keys) = made.await;
    let mut attempt = 0;
    loop {
        match store.create(KEYRING, body.clone()).await {
            Ok(_) => return Ok(Begun::Ours(keys)),
            Err(error) if error.kind == StoreErrorKind::Conflict => return Ok(Begun::Theirs),
            Err(error) if retry::may_repeat(&error, attempt) => {
                retry::back_off(world, attempt, error.retry_after).await;
                attempt += 1;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Checks that a lost keyring can be recreated for existing volumes. That is possible only for an unencrypted prefix,
/// whose keyring holds no secret.
pub(super) async fn adopt_plain<W: World>(
    world: &W,
    store: &impl Store,
    found: &str,
    encrypt: bool,
) -> Result<(), VolumeError> {
    let lost = |why: &str| {
        Err(VolumeError::Key(format!(
            "object `{KEYRING}` is missing, but `{found}` exists: {why}; restore `{KEYRING}` from \
             a copy or an older version (docs/runbooks/keyring-lost.md)"
        )))
    };
    if encrypt {
        return lost("a new keyring cannot decrypt existing data");
    }
    let name = found.strip_prefix(VOLUMES).unwrap_or(found);
    let root = format!("{VOLUMES}{}/root", name.split('/').next().unwrap_or(name));
    let object = match retry::get(world, store, &root, Part::All).await {
        Ok(object) => object,
        Err(error) if error.kind == StoreErrorKind::NotFound => {
            return lost("its volume has no root, so it may be encrypted");
        }
        Err(error) => return Err(error.into()),
    };
    match root::ENVELOPE.check_of(&root, &object.bytes)? {
        envelope::Check::Hash => Ok(()),
        envelope::Check::Mac => lost("its volume is encrypted"),
    }
}
