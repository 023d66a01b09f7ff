//! The unused end of a batch header lists the volumes that had records in the preceding batches. If one of those
//! batches is lost, recovery can then clear the other volumes. `record.rs` has the layout.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use crate::Id;

const BATCHES_MAX: u64 = 16;
const ENTRY_BYTES: usize = 5;
const COUNTS_BYTES: usize = 3;

/// The first bytes of a volume's random ID.
pub(crate) type Tag = [u8; 4];

pub(crate) fn tag(volume: Id) -> Tag {
    *volume.0.first_chunk().expect("4 of 16")
}

/// The volumes of this process's latest batches, with their LSNs, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Predecessors(VecDeque<(u64, Tag)>);

impl Predecessors {
    pub(crate) fn note(&mut self, lsn: u64, volume: Id) {
        if !self
            .0
            .iter()
            .rev()
            .take_while(|it| it.0 == lsn)
            .any(|it| it.1 == tag(volume))
        {
            self.0.push_back((lsn, tag(volume)));
        }
        while self.0.pop_front_if(|it| it.0 + BATCHES_MAX < lsn).is_some() {}
    }

    /// Describes as many whole batches before `lsn` as fit into `spare`, which is zeroed.
    pub(crate) fn encode(&self, lsn: u64, spare: &mut [u8]) {
        let Some((room, counts)) = spare.split_last_chunk_mut::<COUNTS_BYTES>() else {
            return;
        };
        let (mut slots, mut entries, mut batches) = (room.rchunks_exact_mut(ENTRY_BYTES), 0_u16, 0);
        for (earlier, tag) in self
            .0
            .iter()
            .rev()
            .filter(|it| it.0 < lsn && it.0 + BATCHES_MAX >= lsn)
        {
            batches = u8::try_from(lsn - earlier).expect("at most BATCHES_MAX");
            let Some(slot) = slots.next() else {
                batches -= 1;
                break;
            };
            slot[0] = batches;
            slot[1..].copy_from_slice(tag);
            entries += 1;
        }
        let [low, high] = entries.to_le_bytes();
        *counts = [low, high, batches];
    }
}

/// The volumes with records in the `lost` batches, if the header of batch `lsn` describes them all.
pub(crate) fn volumes_of(lost: &Range<u64>, lsn: u64, spare: &[u8]) -> Option<BTreeSet<Tag>> {
    let (room, &[low, high, batches]) = spare.split_last_chunk::<COUNTS_BYTES>()?;
    if lost.end > lsn || lost.start < lsn.checked_sub(batches.into())? {
        return None;
    }
    let entries = room
        .rchunks_exact(ENTRY_BYTES)
        .take(u16::from_le_bytes([low, high]).into());
    entries
        .filter(|it| lost.contains(&lsn.wrapping_sub(it[0].into())))
        .map(|it| it.last_chunk().copied())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_names_all_volumes_of_a_batch_or_none() {
        let mut recent = Predecessors::default();
        for (lsn, volume) in [(7, 1), (7, 2), (7, 1), (8, 3), (9, 4)] {
            recent.note(lsn, Id([volume; 16]));
        }
        for len in 0..40 {
            let mut spare = vec![0; len];
            assert_eq!(
                volumes_of(&(8..9), 9, &spare),
                None,
                "an earlier release leaves zeros"
            );
            recent.encode(9, &mut spare);
            assert_eq!(
                volumes_of(&(8..9), 9, &spare),
                (len >= 8).then(|| [[3; 4]].into())
            );
            assert_eq!(
                volumes_of(&(7..8), 9, &spare),
                (len >= 18).then(|| [[1; 4], [2; 4]].into())
            );
            assert_eq!(volumes_of(&(6..8), 9, &spare), None);
            assert!(len != 18 || spare == [2, 1, 1, 1, 1, 2, 2, 2, 2, 2, 1, 3, 3, 3, 3, 3, 0, 2]);
        }
    }
}
