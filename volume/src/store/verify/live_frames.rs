//! Collects the pages that a map uses by segment, so that each segment is read with one request. Takes four bytes of memory
//! per frame.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use blockcache::{PAGE_BYTES, PageRange};
use world::World;

use crate::format::container::{Hash, Kind, Target};
use crate::format::extent::{Extent, ObjectName};
use crate::format::segment::SEGMENT_ENTRIES_MAX;
use crate::gc::repack::walk;
use crate::map::lookup::gaps;
use crate::store::reader::{FramePart, Reader};
use crate::{FrameContent, PlainFrame, Volume, VolumeError};

pub(crate) const PAGE: usize = 4096;
const _: () = assert!(PAGE as u64 == PAGE_BYTES);

#[derive(Debug, Default)]
pub(crate) struct LiveFrames(pub(crate) BTreeMap<ObjectName, LiveSegment>);

#[derive(Debug, Default)]
pub(crate) struct LiveSegment {
    /// By frame number, a bit for each page that is used.
    masks: Vec<u32>,
    /// Combines the map's references to these frames. The segment's own index must give the same result.
    digest: u128,
}

impl<W: World> Volume<W> {
    /// Scans the map with few requests. Fails if any part of it is unreadable.
    pub(crate) async fn live_frames(&self) -> Result<LiveFrames, VolumeError> {
        let all = PageRange::touched_by(0, self.root().size_bytes);
        let (reader, runs, tail) = {
            let now = self.inner.state.borrow();
            let tail = Vec::from_iter(now.tail.within(all));
            (self.reader(&now), now.map.runs.clone(), tail)
        };
        let mut live = LiveFrames::default();
        tail.iter().for_each(|it| live.add(it));
        walk(&reader, &runs, 0, |extent| {
            let Some(pages) = extent.pages.overlap(all) else {
                return ControlFlow::Break(());
            };
            let newer = &tail[tail.partition_point(|it| it.pages.end <= pages.start)..];
            for gap in gaps(&[pages], newer) {
                live.add(&extent.part(gap.start.0, gap.end.0));
            }
            ControlFlow::Continue(())
        })
        .await?;
        Ok(live)
    }
}

impl LiveFrames {
    pub(crate) fn add(&mut self, extent: &Extent) {
        let Some(frame) = extent.frame() else {
            return;
        };
        let segment = self.0.entry(frame.object).or_default();
        // No segment has a frame with a higher number, so the digests will differ.
        let number = (frame.frame.number as usize).min(SEGMENT_ENTRIES_MAX);
        if segment.masks.len() <= number {
            segment.masks.resize(number + 1, 0);
        }
        if segment.masks[number] == 0 {
            segment.digest ^= digest(&frame);
        }
        segment.masks[number] |= extent.in_frame().fold(0, |mask, page| mask | 1 << page);
    }
}

impl LiveSegment {
    /// Returns the used pages. Damage anywhere in the object is an error, although the used
    /// frames may still be readable one by one.
    pub(crate) async fn read<W: World>(
        &self,
        reader: &Reader<W>,
        name: ObjectName,
    ) -> Result<Vec<PlainFrame>, VolumeError> {
        let key = reader.volumes.address(Kind::Segment, name)?.key;
        let (bytes, mut frames) = match reader.inline.body(name.id) {
            Some(body) => (body.clone(), Box::pin(reader.check(&key, body)).await?),
            None => reader.whole(&key).await?,
        };
        let mask = |it: &Target| self.masks.get(it.frame.number as usize).map_or(0, |it| *it);
        frames.retain(|it| mask(it) != 0);
        if frames.iter().fold(0, |all, it| all ^ digest(it)) != self.digest {
            let what = "its index does not match the map";
            return Err(VolumeError::damaged(&key, what));
        }
        let (mut parts, mut ranges) = (Vec::new(), Vec::new());
        for target in frames {
            for run in runs(mask(&target)) {
                let first = target.frame.pages.start.0;
                let page = |it| first + u64::from(it);
                ranges.push(PageRange::new(page(run.start), page(run.end)));
                parts.push(Ok(FramePart {
                    target,
                    stored: target.within(&bytes).expect("its hash was checked"),
                    wanted: run.start as usize * PAGE..run.end as usize * PAGE,
                }));
            }
        }
        let plain = ranges.into_iter().zip(reader.open_parts(parts).await);
        let plain = plain.map(|(pages, data)| {
            let content = FrameContent::Data(data?.into());
            Ok(PlainFrame { pages, content })
        });
        plain.collect()
    }
}

fn digest(target: &Target) -> u128 {
    let (mut hasher, frame) = (blake3::Hasher::new(), target.frame);
    for word in [
        frame.number,
        frame.codec.into(),
        target.offset,
        target.stored,
    ] {
        hasher.update(&word.to_le_bytes());
    }
    for page in [frame.pages.start, frame.pages.end] {
        hasher.update(&page.0.to_le_bytes());
    }
    hasher.update(match &target.hash {
        Hash::Half(hash) => hash,
        Hash::Whole(hash) => hash,
    });
    u128::from_le_bytes(
        *hasher
            .finalize()
            .as_bytes()
            .first_chunk()
            .expect("32 bytes"),
    )
}

/// The runs of set bits, from the lowest.
fn runs(mut mask: u32) -> impl Iterator<Item = std::ops::Range<u32>> {
    std::iter::from_fn(move || {
        let start = (mask != 0).then(|| mask.trailing_zeros())?;
        let end = start + (mask >> start).trailing_ones();
        mask &= u32::MAX.checked_shl(end).unwrap_or(0);
        Some(start..end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_cover_the_set_bits() {
        let of = |mask| Vec::from_iter(runs(mask).map(|it| (it.start, it.end)));
        assert_eq!(of(0), []);
        assert_eq!(of(u32::MAX), [(0, 32)]);
        assert_eq!(of(0x8000_000d), [(0, 1), (2, 4), (31, 32)]);
    }
}
