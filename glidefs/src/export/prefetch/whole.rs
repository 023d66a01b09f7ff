//! Reserves cache space for the volumes that are cached whole.
//!
//! A volume reserves its full size while it is open, because its client may fill it at any time. All such volumes
//! together get the space that neither unpublished writes nor eviction can ever need.

#![expect(
    clippy::disallowed_types,
    reason = "shards are threads; locked when a volume opens, grows or closes"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use blockcache::Id;

/// The reservations of a server, by volume.
#[derive(Debug, Default)]
pub(crate) struct Reservations(Mutex<BTreeMap<Id, Weak<u64>>>);

/// Holds this many bytes until it is dropped or replaced.
#[derive(Debug)]
pub(crate) struct Reservation {
    _bytes: Arc<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot be cached whole: it needs {} MiB, and this node has {} MiB left for such volumes; raise `cache.disk_size_gb`, lower `cache.dirty_max_gb`, or use another node",
    needed.div_ceil(1 << 20),
    left >> 20
)]
pub(crate) struct NoRoom {
    needed: u64,
    left: u64,
}

impl Reservations {
    /// On success, the volume's earlier reservation no longer counts.
    pub(crate) fn reserve(
        &self,
        volume: Id,
        needed: u64,
        room_bytes: u64,
    ) -> Result<Reservation, NoRoom> {
        // A panic on any shard ends the process.
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, bytes| bytes.strong_count() > 0);
        let others = all.iter().filter(|(id, _)| **id != volume);
        let taken: u64 = others
            .filter_map(|(_, it)| it.upgrade())
            .map(|it| *it)
            .sum();
        let left = room_bytes.saturating_sub(taken);
        if needed > left {
            return Err(NoRoom { needed, left });
        }
        let bytes = Arc::new(needed);
        all.insert(volume, Arc::downgrade(&bytes));
        Ok(Reservation { _bytes: bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_share_the_room_until_they_close() {
        let all = Reservations::default();
        let reserve = |volume, bytes| all.reserve(Id([volume; 16]), bytes, 100);
        let (_small, grown) = (reserve(1, 40).unwrap(), reserve(1, 70).unwrap());
        let (needed, left) = (31, 30);
        assert_eq!(reserve(2, needed).unwrap_err(), NoRoom { needed, left });
        drop(grown);
        assert!(reserve(2, 100).is_ok());
    }
}
