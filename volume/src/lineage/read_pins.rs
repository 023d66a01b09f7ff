//! Read pins: a reader of a snapshot, or of a volume that another node owns, pins its cut. The owner then keeps that
//! cut's data (rule 23), even if the snapshot is deleted.
//!
//! ```text
//! read the root, load the map -> pin its cut -> reread the root and check that it still references that data
//! ```
//!
//! For a group, the reader pins every member and then rereads the group root once (`docs/internals/model.md`, mistakes
//! `reads-apart`, `reader-trusts-first-look`).
//!
//! A pin protects only data that the root still referenced after the pin was written. Publishes that only append tail
//! segments do not force a retry. A crashed reader's pin expires. Expiring a live reader's pin can cause a read error,
//! but never data loss.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use world::{UnixTime, World};

use crate::format::pin::{Pin, Reader};
use crate::format::root::{Content, Root};
use crate::store::bucket::Bucket;
use crate::store::retry;
use crate::{Members, Volume, VolumeError, VolumeName};

/// Age after which a pin's reader is presumed dead.
const AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Interval at which a reader renews its pin.
pub const RENEW_AFTER: Duration = Duration::from_secs(24 * 3600);

/// Pins that protect the cuts being read, one per volume.
#[derive(Debug)]
pub struct ReadPin<W: World> {
    bucket: Bucket<W>,
    held: Vec<Held>,
}

/// One pin.
#[derive(Debug)]
struct Held {
    key: String,
    /// The previous pin, kept until the next renewal. Otherwise a concurrent paginated listing could miss both.
    before: Option<String>,
}

impl<W: World> Volume<W> {
    /// Pins this handle's cut. `None` if the root no longer references all its data, which may be deleted: reopen the
    /// volume or snapshot.
    pub async fn pin_to_read(&self, host: &str) -> Result<Option<ReadPin<W>>, VolumeError> {
        Box::pin(self.alone().pin_to_read(host)).await
    }

    /// Like [`Self::pin_to_read`], without rereading the root. `owner` is the handle that publishes it, and so knows of each
    /// change before its collector lists the pins.
    pub async fn pin_beside(
        &self,
        owner: &Self,
        host: &str,
    ) -> Result<Option<ReadPin<W>>, VolumeError> {
        let pin = ReadPin {
            bucket: self.inner.bucket.clone(),
            held: vec![Held {
                key: self.put_read_pin(host).await?,
                before: None,
            }],
        };
        if self.is_held(&owner.inner.state.borrow().stored.root) {
            return Ok(Some(pin));
        }
        pin.release().await.map(|()| None)
    }

    /// Pins a snapshot that may have been repacked since it was opened. With `owner`, as [`Self::pin_beside`] does.
    pub async fn pin_snapshot(
        &self,
        owner: Option<&Self>,
        host: &str,
    ) -> Result<Option<ReadPin<W>>, VolumeError> {
        let pin = match owner {
            Some(owner) => Box::pin(self.pin_beside(owner, host)).await?,
            None => self.pin_to_read(host).await?,
        };
        match pin.is_none() && Box::pin(self.follow_snapshot()).await? {
            true => self.pin_to_read(host).await,
            false => Ok(pin),
        }
    }

    /// Writes a new pin to reset the expiry. The old pin protects the cut in the meantime.
    pub async fn renew_read_pin(
        &self,
        pin: &mut ReadPin<W>,
        host: &str,
    ) -> Result<(), VolumeError> {
        Box::pin(self.alone().renew_read_pin(pin, host)).await
    }

    /// Whether a pin written before `now` was read protects this handle's cut.
    fn is_held(&self, now: &Root) -> bool {
        let seen = &self.inner.state.borrow().stored.root;
        let mut contents = now.readable_snapshots().iter().map(|it| &it.content);
        let names_all = |it: &Content| {
            it.map == seen.content.map && it.tail.starts_with(seen.content.stored_tail())
        };
        let is_named = names_all(&now.content) || contents.any(names_all);
        now.volume == seen.volume && is_named
    }

    async fn put_read_pin(&self, host: &str) -> Result<String, VolumeError> {
        let pin = {
            let root = &self.inner.state.borrow().stored.root;
            self.inner.bucket.read_pin(root, host)
        };
        self.inner.bucket.store_read_pin(&pin).await
    }
}

impl<W: World> Bucket<W> {
    /// Pins the cut of a root. That protects those of its objects that the newest root still references, so the caller
    /// must cope with the others being deleted.
    pub(crate) async fn pin_cut(&self, root: &Root, host: &str) -> Result<ReadPin<W>, VolumeError> {
        let key = self.store_read_pin(&self.read_pin(root, host)).await?;
        Ok(ReadPin {
            bucket: self.clone(),
            held: vec![Held { key, before: None }],
        })
    }

    fn read_pin(&self, root: &Root, host: &str) -> Pin {
        Pin {
            child: self.world().random_id(),
            name: root.name.clone(),
            cut: Some((root.content.cut_epoch, root.content.cut_seq)),
            over: None,
            reader: Some(Reader::new(host, self.world().unix_time().0)),
        }
    }

    async fn store_read_pin(&self, pin: &Pin) -> Result<String, VolumeError> {
        let (key, body) = (pin.key(&pin.name), pin.encode(self.root_mac()));
        retry::create(self.world(), self.store(), &key, Bytes::from(body)).await?;
        Ok(key)
    }
}

impl<W: World> Members<W> {
    /// Pins every member's cut, then rereads the roots. `None` if they no longer reference all the pinned data.
    pub async fn pin_to_read(&self, host: &str) -> Result<Option<ReadPin<W>>, VolumeError> {
        let bucket = self.asked().inner.bucket.clone();
        if bucket.is_read_only() {
            let held = Vec::new();
            return Ok(Some(ReadPin { bucket, held }));
        }
        let pins = self
            .volumes()
            .iter()
            .map(|it| Box::pin(it.put_read_pin(host)));
        let keys = try_join_all(pins).await?.into_iter();
        let held = keys.map(|key| Held { key, before: None }).collect();
        let names: Vec<VolumeName> = {
            let names = self.volumes().iter().map(|it| it.inner.name.clone());
            names.collect()
        };
        let now = Box::pin(bucket.read_roots(&names)).await?;
        #[cfg(feature = "planted")]
        let is_blind = names.len() > 1 && bucket.is_planted(crate::Planted::ReadsApart);
        #[cfg(not(feature = "planted"))]
        let is_blind = false;
        let pin = ReadPin { bucket, held };
        let mut both = self.volumes().iter().zip(&now);
        if is_blind || both.all(|(volume, now)| volume.is_held(&now.root)) {
            return Ok(Some(pin));
        }
        pin.release().await?;
        Ok(None)
    }

    /// Renews every member's pin.
    pub async fn renew_read_pin(
        &self,
        pin: &mut ReadPin<W>,
        host: &str,
    ) -> Result<(), VolumeError> {
        for (volume, held) in self.volumes().iter().zip(&mut pin.held) {
            let new = volume.put_read_pin(host).await?;
            if let Some(oldest) = held.before.take() {
                let bucket = &pin.bucket;
                retry::delete(bucket.world(), bucket.store(), &oldest).await?;
            }
            held.before = Some(std::mem::replace(&mut held.key, new));
        }
        Ok(())
    }
}

impl<W: World> ReadPin<W> {
    /// Deletes the pins. Call after all reads have finished.
    pub async fn release(self) -> Result<(), VolumeError> {
        let bucket = &self.bucket;
        let keys = self
            .held
            .iter()
            .flat_map(|it| it.before.iter().chain([&it.key]));
        try_join_all(keys.map(|key| retry::delete(bucket.world(), bucket.store(), key))).await?;
        Ok(())
    }
}

impl Reader {
    /// Whether the pin has expired by the caller's clock. Assumes that clock skew is less than days.
    pub(crate) fn is_gone(&self, now: UnixTime) -> bool {
        let age = Duration::from_millis(now.0.saturating_sub(self.since_ms));
        age > AGE_MAX
    }
}
