//! Data key rotation for one volume. New objects use the new key, and existing objects stay readable with the old keys.
//!
//! ```text
//! open:      the owner's next publish lists the key  -> used from then on, within the epoch
//! detached:  any server swaps the root               -> used from the next open
//! ```
//!
//! Each key records its first epoch. An object uses a key added in the object's epoch, or the last key before those.
//! Readers try the candidates newest first, and there is rarely more than one (docs/internals/volumes.md). A key is
//! used only after a stored root lists it, and roots never drop keys, so a root has the key of every object it
//! references. Forks inherit the list.
//!
//! Existing objects are deliberately not re-encrypted.

use blockcache::{Epoch, Id};
use world::World;

use super::keys::{Secret, Wrapped};
use crate::format::root::{DataKey, KEYS_MAX, Root, State};
use crate::lineage::restore::{in_use, outrun};
use crate::store::bucket::Bucket;
use crate::store::root_swap::Swapped;
use crate::{Volume, VolumeError, VolumeName, VolumeState};

/// Leading bytes of a key id taken from the request id, so that a retry finds the key. The rest are random: one request
/// may generate two keys, of which only one gets listed, and they must not be wrapped under the same id.
const REQUEST_BYTES: usize = 8;

/// A data key that no root lists yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewDataKey {
    id: [u8; 16],
    wrapped: Wrapped,
}

/// A data key that the root lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataKeyView {
    pub id: Id,
    /// The epoch in which the key was added.
    pub from_epoch: Epoch,
    /// The number of listed keys. `left` more can be added.
    pub keys: usize,
    pub left: usize,
}

/// The result of requesting a new data key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// An earlier attempt of the same request already added the key.
    Done(DataKeyView),
    /// The key still has to be published.
    New(NewDataKey),
}

impl NewDataKey {
    /// Whether both were made for the same request.
    pub fn is_same(&self, other: &Self) -> bool {
        request_of(&self.id) == request_of(&other.id)
    }
}

impl<W: World> Volume<W> {
    /// Generates a data key, unless this request already added one. The key is not used until it is published.
    pub fn new_data_key(&self, request: Id) -> Result<Renewal, VolumeError> {
        let state = self.inner.state.borrow();
        self.inner.bucket.new_data_key(&state.stored.root, request)
    }
}

impl<W: World> Bucket<W> {
    /// Adds a data key to a detached volume. Fails for an open volume, where only the owner may add one.
    ///
    /// Like every change to an unowned root, this raises the epoch, so that no log mistakes the root for its own.
    pub async fn renew_data_key(
        &self,
        name: &str,
        request: Id,
    ) -> Result<DataKeyView, VolumeError> {
        let name = VolumeName::parse(name)?;
        let Some(base) = self.read_root(&name).await? else {
            return Err(VolumeError::Invalid(format!(
                "there is no volume `{name}` in this prefix: check the name, and `storage.url`"
            )));
        };
        let key = match self.new_data_key(&base.root, request)? {
            Renewal::Done(there) => return Ok(there),
            Renewal::New(key) => key,
        };
        let root = renewed(&base.root, &key, Id(self.world().random_id()))?;
        let now = match Box::pin(self.swap(&name, &base, root)).await? {
            Swapped::Landed(now) | Swapped::Lost(now) => now,
        };
        match listed(&now.root, &key.id) {
            Some(there) => Ok(there),
            None => Err(outrun(&now.root)),
        }
    }

    fn new_data_key(&self, root: &Root, request: Id) -> Result<Renewal, VolumeError> {
        let Some(keys) = self.prefix_keys() else {
            return Err(VolumeError::Invalid(format!(
                "volume `{}` has no data key: this prefix is not encrypted",
                root.name
            )));
        };
        if let Some(there) = listed(root, &request.0) {
            return Ok(Renewal::Done(there));
        }
        let own = root.volumes.first().map_or(0, |own| own.keys.len());
        if own >= KEYS_MAX {
            return Err(VolumeError::Invalid(format!(
                "volume `{0}` has reached the limit of {KEYS_MAX} data keys. A fork starts with \
                 one key: create a fork (`glidefs fork {0} NEW`), flatten it (`glidefs gc run NEW \
                 --flatten`), and use it instead",
                root.name
            )));
        }
        let mut secret = [0; 32];
        self.world().fill_random(&mut secret);
        let mut id = request.0;
        self.world().fill_random(&mut id[REQUEST_BYTES..]);
        Ok(Renewal::New(NewDataKey {
            id,
            wrapped: keys.wrap(root.volume, id, &Secret::new(secret)),
        }))
    }
}

/// Adds the key to the root, effective in the current epoch. Does nothing if the request already added a key or the
/// list is full, so the requester must check the result.
pub(crate) fn add(root: &mut Root, key: &NewDataKey) {
    let is_there = listed(root, &key.id).is_some();
    let from_epoch = root.epoch;
    let Some(own) = root.volumes.first_mut() else {
        return;
    };
    // An unencrypted volume has no keys and stays unencrypted.
    if is_there || own.keys.is_empty() || own.keys.len() >= KEYS_MAX {
        return;
    }
    own.keys.push(DataKey {
        id: key.id,
        from_epoch,
        wrapped: key.wrapped,
    });
}

fn request_of(id: &[u8; 16]) -> Option<&[u8; REQUEST_BYTES]> {
    id.first_chunk()
}

/// The volume's own key that was made for a request.
fn listed(root: &Root, request: &[u8; 16]) -> Option<DataKeyView> {
    let keys = &root.volumes.first()?.keys;
    let found = keys
        .iter()
        .find(|key| request_of(&key.id) == request_of(request))?;
    Some(DataKeyView {
        id: Id(found.id),
        from_epoch: Epoch(found.from_epoch),
        keys: keys.len(),
        left: KEYS_MAX.saturating_sub(keys.len()),
    })
}

fn renewed(base: &Root, key: &NewDataKey, nonce: Id) -> Result<Root, VolumeError> {
    match base.state {
        State::Detached => {}
        State::Open => return Err(in_use(base)),
        State::Pending | State::Suspended | State::Deleted => {
            let state = VolumeState::from(base.state);
            return Err(VolumeError::Invalid(format!(
                "volume `{}` cannot be given a new data key: it is {state:?}",
                base.name
            )));
        }
    }
    let mut root = base.clone();
    root.predecessor = Some(base.as_predecessor());
    root.epoch += 1;
    root.nonce = nonce.0;
    add(&mut root, key);
    Ok(root)
}
