//! In-memory entries for unpublished records. They are compact because a busy volume has a million.

use world::Instant;

use super::ChunkNo;
use crate::index::{Overlay, Position, VolumeIndex};
use crate::{PAGE_BYTES, PageNo, PageRange, Seq};

/// A record that the store does not hold yet.
#[derive(Clone, Debug)]
pub(crate) struct Dirty {
    pub(crate) seq: Seq,
    pub(crate) packed: Packed,
    pub(crate) chunk: ChunkNo,
    pub(crate) log_pages: u16,
    /// The write's unique timestamp ([`super::Log::moment`]). Recovered writes may share one.
    pub(crate) since: Instant,
    /// The record was relocated, so newer writes may precede it in the log.
    pub(crate) moved: bool,
}

// `docs/reference/performance.md` quotes this size.
const _: () = assert!(size_of::<Dirty>() == 40);

/// What a record wrote, and where the bytes are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Written {
    Pages { pages: PageRange, at: Position },
    Sectors { page: PageNo, overlay: Overlay },
    Zeros { pages: PageRange },
}

/// [`Written`] in half the memory: byte arrays need no padding.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Packed {
    Pages {
        start: [u8; 8],
        count: [u8; 4],
        at: [u8; 4],
    },
    Sectors {
        page: [u8; 8],
        at: [u8; 4],
        mask: u8,
    },
    Zeros {
        start: [u8; 8],
        end: [u8; 8],
    },
}

impl Dirty {
    pub(crate) fn what(&self) -> Written {
        let (long, short) = (u64::from_le_bytes, |it| u64::from(u32::from_le_bytes(it)));
        match self.packed {
            Packed::Pages { start, count, at } => Written::Pages {
                pages: PageRange::new(long(start), long(start) + short(count)),
                at: Position(short(at)),
            },
            Packed::Sectors { page, at, mask } => Written::Sectors {
                page: PageNo(long(page)),
                overlay: Overlay {
                    at: Position(short(at)),
                    mask,
                },
            },
            Packed::Zeros { start, end } => Written::Zeros {
                pages: PageRange::new(long(start), long(end)),
            },
        }
    }

    /// The bytes charged against the dirty limit.
    pub(crate) fn log_bytes(&self) -> u64 {
        u64::from(self.log_pages) * PAGE_BYTES
    }
}

impl Written {
    pub(crate) fn pages(&self) -> PageRange {
        match *self {
            Self::Pages { pages, .. } | Self::Zeros { pages } => pages,
            Self::Sectors { page, .. } => PageRange::new(page.0, page.0 + 1),
        }
    }

    /// Applies the record to an index as its newest write.
    pub(crate) fn apply(self, index: &mut VolumeIndex, seq: Seq) {
        match self {
            Self::Pages { pages, at } => index.write(pages, at),
            Self::Sectors { page, overlay } => index.write_partial(page, overlay),
            Self::Zeros { pages } => index.zero(pages, seq),
        }
    }

    pub(crate) fn pack(self) -> Packed {
        let short = |number: u64| {
            u32::try_from(number)
                .expect("no log is longer than LOG_PAGES_MAX")
                .to_le_bytes()
        };
        match self {
            Self::Pages { pages, at } => Packed::Pages {
                start: pages.start.0.to_le_bytes(),
                count: short(pages.pages()),
                at: short(at.0),
            },
            Self::Sectors { page, overlay } => Packed::Sectors {
                page: page.0.to_le_bytes(),
                at: short(overlay.at.0),
                mask: overlay.mask,
            },
            Self::Zeros { pages } => Packed::Zeros {
                start: pages.start.0.to_le_bytes(),
                end: pages.end.0.to_le_bytes(),
            },
        }
    }
}
