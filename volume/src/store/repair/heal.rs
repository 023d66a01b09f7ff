//! Heals a volume in place: with the objects of a backup copy, or with the data in its owner's cache.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use blockcache::PageRange;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use world::{Store, World};

use super::readable;
use crate::gc::repack::{PAGES_MAX, segments, walk};
use crate::map::compact::MergeInput;
use crate::store::bucket::vanished;
use crate::store::object;
use crate::store::reader::Reader;
use crate::store::verify::live_frames::PAGE;
use crate::{
    Bucket, Extent, FrameContent, Hold, MaintenanceConfig, PlainFrame, Volume, VolumeError,
    VolumeName,
};

const COPIES_MAX: usize = 8;

impl<W: World> Bucket<W> {
    /// Puts back those of a volume's objects that are intact in `copy`, and returns their number. That heals every snapshot
    /// and fork that shares them, and needs no owner.
    pub async fn heal_from(
        &self,
        copy: &impl Store,
        name: &VolumeName,
        keys: &BTreeSet<String>,
    ) -> Result<u64, VolumeError> {
        let stored = Box::pin(self.read_root(name)).await?;
        let reader = Reader::of(self, &stored.ok_or_else(|| vanished(name))?.root)?;
        let immutable = keys.iter().filter(|it| object::id_of(it).is_some());
        let copies = stream::iter(immutable).map(async |key| {
            let Some(object) = object::get(self.world(), copy, key, None).await? else {
                return Ok(0);
            };
            if readable(Box::pin(reader.check(key, &object.bytes)).await)?.is_err() {
                return Ok(0);
            }
            object::put(self.world(), self.store(), key, object.bytes).await?;
            Ok(1)
        });
        let copies = copies.buffer_unordered(COPIES_MAX);
        copies
            .try_fold(0, async |all, one: u64| Ok(all + one))
            .await
    }
}

impl<W: World> Volume<W> {
    /// Moves up to 512 MiB of the data in the segments with these keys to new segments, starting at page `from`. The next
    /// publish commits that. Returns the bytes moved, and the page at which to continue if data remains.
    ///
    /// `cached` returns an extent's data, or newer data that is published. Pages that neither it nor the store has stay
    /// where they are.
    pub async fn heal(
        &self,
        (keys, from): (&BTreeSet<String>, u64),
        config: &MaintenanceConfig,
        cached: &impl AsyncFn(&Extent) -> Option<Bytes>,
    ) -> Result<(u64, Option<u64>), VolumeError> {
        let _pass = self.inner.tidying.acquire().await;
        // Only data in the runs can be moved, so fold the tail first.
        Box::pin(self.compact_beyond(config.thorough().patience())).await?;
        let _compacting = self.inner.compacting.acquire().await;
        let (reader, runs, may_write) = {
            let state = self.inner.state.borrow();
            let runs = state.shape().0.runs;
            (self.reader(&state), runs, state.hold == Hold::Held)
        };
        let Some(_reserved) = self.inner.aside.take(&runs).filter(|_| may_write) else {
            let why = "its map is being merged, or this node no longer owns it; try again";
            return Err(VolumeError::Invalid(why.to_owned()));
        };
        let ids = BTreeSet::from_iter(keys.iter().filter_map(|it| object::id_of(it)));
        let (mut extents, mut pages, mut resume_at) = (Vec::new(), 0, None);
        walk(&reader, &runs, from, |extent| {
            if extent.spot.is_some_and(|it| ids.contains(&it.segment.id.0)) {
                if pages >= PAGES_MAX {
                    resume_at = Some(extent.start());
                    return ControlFlow::Break(());
                }
                pages += extent.pages.pages();
                extents.push(*extent);
            }
            ControlFlow::Continue(())
        })
        .await?;
        let (mut input, mut uploads) = (MergeInput::default(), Vec::new());
        for batch in segments(&extents) {
            let found = stream::iter(batch).map(|it| Box::pin(self.surviving(it, cached)));
            let frames: Vec<PlainFrame> = found.buffered(COPIES_MAX).try_concat().await?;
            if !frames.is_empty() {
                let uploaded = Box::pin(self.upload(frames.clone())).await?;
                Box::pin(self.keep(frames, &uploaded)).await;
                input.moved.extend(uploaded.extents.iter().copied());
                uploads.push(uploaded.in_tail(0));
            }
        }
        let bytes = input.moved.iter().map(|it| it.pages.bytes()).sum();
        // The merge also drops the references that newer runs hide.
        if !runs.is_empty() {
            Box::pin(self.merge_all(&reader, &runs, input, &uploads)).await?;
        }
        Ok((bytes, resume_at))
    }

    async fn surviving(
        &self,
        extent: &Extent,
        cached: &impl AsyncFn(&Extent) -> Option<Bytes>,
    ) -> Result<Vec<PlainFrame>, VolumeError> {
        let frame = |pages: PageRange, data| PlainFrame {
            pages,
            content: FrameContent::Data(data),
        };
        if let Some(data) = cached(extent).await {
            return Ok(vec![frame(extent.pages, data)]);
        }
        let reader = self.reader(&self.inner.state.borrow());
        let stored = extent.frame().expect("it is in a segment");
        if let Ok(plain) = readable(reader.frame(stored).await)? {
            let byte = |page: u32| page as usize * PAGE;
            let pages = extent.in_frame();
            let data = Bytes::from(plain).slice(byte(pages.start)..byte(pages.end));
            return Ok(vec![frame(extent.pages, data)]);
        }
        let mut frames = Vec::new();
        for page in (extent.start()..extent.end()).map(|it| extent.part(it, it + 1)) {
            frames.extend(cached(&page).await.map(|it| frame(page.pages, it)));
        }
        Ok(frames)
    }
}
