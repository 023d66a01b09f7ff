//! Serializes a volume's index for a checkpoint ("image", `docs/format/index.md`). Pure.

use super::{Overlay, Position, REGION_SLOTS, Region, Slots, VolumeIndex, ZeroedAt, short};
use crate::format::codec::{Put, Take};
use crate::{PageRange, Seq};

const LIST: u8 = 0;
const TABLE: u8 = 1;

impl VolumeIndex {
    /// Approximate size of the output of [`VolumeIndex::put`].
    pub(crate) fn image_bytes(&self) -> usize {
        let regions = usize::try_from(self.totals.memory_bytes).unwrap_or(usize::MAX);
        regions + 64 * self.partials.len() + 24 * self.zeros.len() + 16
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let count = |count: usize| u32::try_from(count).expect("an image is short");
        out.put_u32(count(self.regions.len()));
        for (key, region) in &self.regions {
            out.put_u64(*key);
            match &region.slots {
                Slots::List(list) => {
                    out.put_u8(LIST);
                    out.put_u16(region.used);
                    for (slot, at) in list {
                        out.put_u16(*slot);
                        out.put_u32(*at);
                    }
                }
                Slots::Table(table) => {
                    out.put_u8(TABLE);
                    out.put_u32s(&table[..]);
                }
            }
        }
        out.put_u32(count(self.partials.len()));
        for (page, overlays) in &self.partials {
            out.put_u64(*page);
            out.put_u8(u8::try_from(overlays.len()).expect("at most eight"));
            for overlay in overlays {
                out.put_u32(short(overlay.at.0));
                out.put_u8(overlay.mask);
            }
        }
        out.put_u32(count(self.zeros.len()));
        for (pages, zero) in self.zeros.overlapping(PageRange::new(0, u64::MAX)) {
            out.put_u64(pages.start.0);
            out.put_u64(pages.end.0);
            out.put_u64(zero.0.0);
        }
    }

    /// Decodes an index. Returns `None` if it is malformed or points past the end of the log.
    pub(crate) fn take(take: &mut Take<'_>, end: Position) -> Option<Self> {
        let mut index = Self::default();
        let is_within = |at: u32| Position(at.into()) < end;
        for _ in 0..take.u32()? {
            let (key, slots) = (take.u64()?, take_slots(take)?);
            let used = match &slots {
                Slots::List(list) => list.iter().filter(|(_, at)| is_within(*at)).count(),
                Slots::Table(table) => {
                    let used = table.iter().filter(|at| **at != 0).count();
                    if table.iter().all(|at| is_within(*at)) {
                        used
                    } else {
                        0
                    }
                }
            };
            let used = u16::try_from(used).ok().filter(|used| *used > 0)?;
            let region = Region { slots, used };
            index.totals.add(&region);
            index.regions.insert(key, region);
        }
        for _ in 0..take.u32()? {
            let page = take.u64()?;
            let overlays = (0..take.u8()?).map(|_| {
                let (at, mask) = (Position(take.u32()?.into()), take.u8()?);
                (at < end).then_some(Overlay { at, mask })
            });
            let overlays = overlays.collect::<Option<Vec<_>>>()?;
            index.partials.insert(page, overlays);
        }
        for _ in 0..take.u32()? {
            let (start, end, seq) = (take.u64()?, take.u64()?, take.u64()?);
            let pages = (start < end).then(|| PageRange::new(start, end))?;
            index.zeros.insert(pages, ZeroedAt(Seq(seq)));
        }
        Some(index)
    }
}

fn take_slots(take: &mut Take<'_>) -> Option<Slots> {
    match take.u8()? {
        LIST => {
            let list = (0..take.u16()?).map(|_| {
                let (slot, at) = (take.u16()?, take.u32()?);
                (usize::from(slot) < REGION_SLOTS).then_some((slot, at))
            });
            list.collect::<Option<Vec<_>>>().map(Slots::List)
        }
        TABLE => {
            let bytes = take.bytes(REGION_SLOTS * 4)?;
            let mut table = Box::new([0; REGION_SLOTS]);
            for (slot, at) in table.iter_mut().zip(bytes.as_chunks::<4>().0) {
                *slot = u32::from_le_bytes(*at);
            }
            Some(Slots::Table(table))
        }
        _ => None,
    }
}
