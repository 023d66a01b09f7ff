//! Reads and replaces a volume's hint. No root refers to it, and losing it affects only what is cached.

use blockcache::Id;
use world::store::{Part, WHOLE_BYTES_MAX};
use world::{ETag, Store, StoreErrorKind, World};

use crate::format::hint::{self, Hint};
use crate::store::retry;
use crate::{Volume, VolumeError};

/// Ancestors that are asked for a hint, one after another.
const ANCESTORS_MAX: usize = 4;

impl<W: World> Volume<W> {
    /// The volume's hint and its version. A fork without one gets the hot set of its nearest ancestor that has one.
    pub async fn read_hint(&self) -> Result<(Hint, Option<ETag>), VolumeError> {
        let mut volumes = {
            let root = &self.inner.state.borrow().stored.root;
            let parent = root.parent.iter().map(|it| (it.name.clone(), it.volume));
            let mut named = root.volumes.iter().map(|it| (it.name.clone(), it.volume));
            Vec::from_iter(named.next().into_iter().chain(parent).chain(named))
        };
        volumes.dedup();
        for (depth, (name, volume)) in volumes.iter().enumerate().take(1 + ANCESTORS_MAX) {
            match self.hint_of(name, Id(*volume)).await? {
                Some((hint, etag)) if depth == 0 => return Ok((hint, Some(etag))),
                Some((mut theirs, _)) => {
                    theirs.is_whole = false;
                    return Ok((theirs, None));
                }
                None => {}
            }
        }
        Ok((Hint::default(), None))
    }

    /// Replaces the version `seen`, and returns the new one. `None`: the store has another version.
    pub async fn write_hint(
        &self,
        hint: Hint,
        seen: Option<&ETag>,
    ) -> Result<Option<ETag>, VolumeError> {
        let (bucket, volume) = (&self.inner.bucket, self.root().volume);
        let (salt, keys) = (bucket.world().random_id(), bucket.prefix_keys().cloned());
        let encode = move || hint.encode(volume, salt, keys.as_ref());
        let body = bucket.world().compute(encode).await.into();
        let key = hint::key(self.inner.name.as_str(), volume);
        let written = match seen {
            Some(seen) => bucket.store().replace(&key, seen, body).await,
            None => bucket.store().create(&key, body).await,
        };
        match written {
            Ok(etag) => Ok(Some(etag)),
            Err(error) => match error.kind {
                StoreErrorKind::Conflict | StoreErrorKind::NotFound => Ok(None),
                _ => Err(error.into()),
            },
        }
    }

    /// An unreadable hint counts as empty, so that the next write replaces it.
    async fn hint_of(&self, name: &str, volume: Id) -> Result<Option<(Hint, ETag)>, VolumeError> {
        let (bucket, key) = (&self.inner.bucket, hint::key(name, volume));
        let part = Part::Suffix(WHOLE_BYTES_MAX);
        let object = match retry::get(bucket.world(), bucket.store(), &key, part).await {
            Ok(object) => object,
            Err(error) if error.kind == StoreErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let keys = bucket.prefix_keys().cloned();
        let decode = move || Hint::decode(&key, volume, &object.bytes, keys.as_ref());
        let hint = bucket
            .world()
            .compute(decode)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(export = name, %error, "ignoring the cache hint");
                Hint::default()
            });
        Ok(Some((hint, object.etag)))
    }
}
