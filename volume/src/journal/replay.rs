//! Turns journal entries into segments on top of the published cut.

use std::collections::BTreeMap;

use blockcache::{Id, PAGE_BYTES, PageRange};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use world::World;

use super::{Content, Entry};
use crate::{FRAME_PAGES_MAX, FrameContent, PlainFrame, Publish, Source, Volume, VolumeError};

const SEGMENT_PAGES_MAX: usize = 2048;
const SEGMENT_ZERO_RANGES_MAX: usize = 1 << 16;
const UPLOADS_MAX: usize = 4;

/// Uploads one volume's entries that follow its cut, and returns the change that publishes them.
pub async fn replay<W: World>(
    volume: &Volume<W>,
    mut entries: Vec<Entry>,
    nonce: Id,
) -> Result<Publish, VolumeError> {
    let root = volume.root();
    let damaged = |what: String| VolumeError::damaged(&format!("journal of {}", root.name), what);
    entries.retain(|entry| entry.seq > root.cut);
    entries.sort_by_key(|entry| entry.seq);
    let (mut cut, mut overlay) = (root.cut, Overlay::default());
    for entry in entries {
        if entry.previous > cut {
            return Err(damaged(format!(
                "writes {} to {} are missing",
                cut.next(),
                entry.previous
            )));
        }
        if entry.offset.saturating_add(entry.content.bytes()) > root.size_bytes {
            return Err(damaged(format!(
                "write {} is beyond the end of the volume",
                entry.seq
            )));
        }
        Box::pin(overlay.apply(volume, &entry)).await?;
        cut = entry.seq;
    }
    // Later segments win, so the zeros go first.
    let zeros: Vec<_> = overlay.zeros.into_iter().collect();
    let zero_frame = |(start, end): &(u64, u64)| PlainFrame {
        pages: PageRange::new(*start, *end),
        content: FrameContent::Zero,
    };
    let zeros = zeros
        .chunks(SEGMENT_ZERO_RANGES_MAX)
        .map(|it| it.iter().map(zero_frame).collect());
    let pages: Vec<_> = overlay.pages.into_iter().collect();
    let segments = stream::iter(zeros.chain(pages.chunks(SEGMENT_PAGES_MAX).map(frames)));
    let segments = segments
        .map(|frames| Box::pin(volume.upload(frames)))
        .buffered(UPLOADS_MAX)
        .try_collect()
        .await?;
    Ok(Publish {
        nonce,
        ours: vec![nonce],
        cut,
        segments,
        size_bytes: None,
        state: None,
        limits: None,
        generation: None,
        snapshots: Vec::new(),
        data_key: None,
        boot: None,
    })
}

/// The net effect of the entries. `pages` take precedence over `zeros`.
#[derive(Default)]
struct Overlay {
    pages: BTreeMap<u64, Bytes>,
    /// Disjoint page ranges, start to end.
    zeros: BTreeMap<u64, u64>,
}

impl Overlay {
    async fn apply<W: World>(
        &mut self,
        volume: &Volume<W>,
        entry: &Entry,
    ) -> Result<(), VolumeError> {
        let (mut at, end) = (entry.offset, entry.offset + entry.content.bytes());
        while at < end {
            let (page, skip) = (at / PAGE_BYTES, at % PAGE_BYTES);
            let len = (PAGE_BYTES - skip).min(end - at);
            let mut bytes = match &entry.content {
                Content::Zeros(_) if len == PAGE_BYTES => {
                    self.zero(page, end / PAGE_BYTES);
                    at = end - end % PAGE_BYTES;
                    continue;
                }
                Content::Zeros(_) => vec![0; index(len)].into(),
                Content::Data(data) => {
                    data.slice(index(at - entry.offset)..index(at - entry.offset + len))
                }
            };
            if len < PAGE_BYTES {
                let mut whole = Box::pin(self.page(volume, page)).await?;
                whole[index(skip)..index(skip + len)].copy_from_slice(&bytes);
                bytes = whole.into();
            }
            self.pages.insert(page, bytes);
            at += len;
        }
        Ok(())
    }

    fn zero(&mut self, mut start: u64, mut end: u64) {
        self.pages
            .extract_if(start..end, |_, _| true)
            .for_each(drop);
        while let Some((&from, &to)) = self.zeros.range(..=end).next_back()
            && to >= start
        {
            self.zeros.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.zeros.insert(start, end);
    }

    async fn page<W: World>(&self, volume: &Volume<W>, page: u64) -> Result<Vec<u8>, VolumeError> {
        if let Some(bytes) = self.pages.get(&page) {
            return Ok(bytes.to_vec());
        }
        let is_zeroed = self
            .zeros
            .range(..=page)
            .next_back()
            .is_some_and(|(_, end)| *end > page);
        if !is_zeroed
            && let Some((_, Source::Frame { frame, skip })) =
                volume.lookup(PageRange::new(page, page + 1)).await?.pop()
        {
            let start = index(u64::from(skip) * PAGE_BYTES);
            return Ok(volume.fetch(&frame).await?[start..start + index(PAGE_BYTES)].to_vec());
        }
        Ok(vec![0; index(PAGE_BYTES)])
    }
}

fn frames(pages: &[(u64, Bytes)]) -> Vec<PlainFrame> {
    let runs = pages.chunk_by(|a, b| a.0 + 1 == b.0 && !b.0.is_multiple_of(FRAME_PAGES_MAX));
    runs.map(|run| PlainFrame {
        pages: PageRange::new(run[0].0, run[0].0 + run.len() as u64),
        content: FrameContent::Data(
            run.iter()
                .map(|it| &it.1[..])
                .collect::<Vec<_>>()
                .concat()
                .into(),
        ),
    })
    .collect()
}

fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("within one write")
}
