//! A map entry: a page range and the location of its data.

use std::ops::Range;

use blockcache::{Epoch, FillKey, Id, PageNo, PageRange};

use super::container::{Frame, Hash, Kind, Target};
use super::segment::plain_len;

/// Maximum pages per frame (rule 27).
pub const FRAME_PAGES_MAX: u64 = 32;
/// Maximum pages per volume (2^60 bytes), so that sums cannot overflow.
pub(crate) const VOLUME_PAGES_MAX: u64 = 1 << 48;

/// An object's identity, used in its store key and in its frames' associated data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectName {
    pub volume: Id,
    pub epoch: Epoch,
    pub id: Id,
}

/// A page range that is either zero or stored in one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    pub pages: PageRange,
    /// None: the pages are zero.
    pub spot: Option<Spot>,
}

/// The frame that holds an extent, and the extent's position in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spot {
    pub segment: ObjectName,
    pub number: u32,
    pub offset: u32,
    pub stored: u32,
    pub(crate) codec: u8,
    /// Pages of the frame before the extent's first.
    pub skip: u8,
    /// Pages in the whole frame.
    pub frame_pages: u8,
    pub hash: [u8; 16],
}

impl Spot {
    /// Advances by `pages` within the same frame.
    pub(crate) fn skip_pages(self, pages: u64) -> Self {
        let more = u8::try_from(pages).expect("a frame has few pages");
        Self {
            skip: self.skip + more,
            ..self
        }
    }
}

impl Extent {
    pub fn start(&self) -> u64 {
        self.pages.start.0
    }

    pub fn end(&self) -> u64 {
        self.pages.end.0
    }

    /// The frame that holds the extent. `None` for a zero extent.
    pub(crate) fn frame(&self) -> Option<Target> {
        let spot = self.spot?;
        let pages = spot.frame_range(self.pages.start);
        Some(Target {
            kind: Kind::Segment,
            object: spot.segment,
            offset: spot.offset,
            stored: spot.stored,
            frame: Frame {
                number: spot.number,
                pages,
                codec: spot.codec,
                plain: plain_len(pages),
            },
            hash: Hash::Half(spot.hash),
        })
    }

    /// The frame's key in the fill cache. `None` for a zero extent.
    pub fn fill_key(&self) -> Option<FillKey> {
        self.spot.map(|spot| FillKey {
            object: spot.segment.id,
            frame: spot.number,
        })
    }

    /// The page range relative to the start of the frame. Empty for a zero extent.
    pub fn in_frame(&self) -> Range<u32> {
        let skip = self.spot.map_or(0, |spot| u32::from(spot.skip));
        let pages = self.spot.map_or(0, |_| self.pages.pages());
        skip..skip + u32::try_from(pages).expect("a frame has few pages")
    }

    /// The part of the extent in `start..end`, which must lie within it and hold a page.
    pub fn part(&self, start: u64, end: u64) -> Self {
        assert!(self.start() <= start, "a part begins in its extent");
        assert!(
            start < end && end <= self.end(),
            "a part ends in its extent"
        );
        let spot = self.spot.map(|spot| spot.skip_pages(start - self.start()));
        Self {
            pages: PageRange::new(start, end),
            spot,
        }
    }

    /// Merges with an adjacent `next` if both are zero or contiguous in the same frame.
    pub fn join(&self, next: &Self) -> Option<Self> {
        if self.pages.end != next.pages.start {
            return None;
        }
        let pages = PageRange::new(self.start(), next.end());
        let fits = match (&self.spot, &next.spot) {
            (None, None) => true,
            (Some(a), Some(b)) => {
                // Compare all other fields: merging rows that disagree about their frame could produce an invalid row.
                Spot { skip: b.skip, ..*a } == *b
                    && u64::from(a.skip) + self.pages.pages() == u64::from(b.skip)
            }
            (None, Some(_)) | (Some(_), None) => false,
        };
        fits.then_some(Self {
            pages,
            spot: self.spot,
        })
    }
}

impl Spot {
    /// The pages of the whole frame, given where the extent starts.
    pub(crate) fn frame_range(&self, extent_start: PageNo) -> PageRange {
        let start = extent_start.0 - u64::from(self.skip);
        PageRange::new(start, start + u64::from(self.frame_pages))
    }
}
