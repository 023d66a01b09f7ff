//! The layout of a memory image on its volume; see `docs/format/memory.md`. Pure.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Capture, PAGE_BYTES, Writes, offset_of};

pub const STATE_AT: u64 = PAGE_BYTES as u64;
pub const INDEX_AT: u64 = 16 << 20;
/// One page that lists the windows to prefetch. An incremental save keeps it.
pub(crate) const HINTS_AT: u64 = INDEX_AT + (32 << 10);
/// Faults cluster, so GlideFS fetches this much around a page in one round trip to the store.
pub const WINDOW_BYTES: u32 = 512 << 10;
pub const HINTS_MAX: usize = 256;
pub(crate) const WORKING_SET_AT: u64 = INDEX_AT + (64 << 10);
pub const RAM_AT: u64 = 64 << 20;
pub(crate) const WORKING_SET_PAGES_MAX: u32 = 6144;
pub const SNAPSHOT_PREFIX: &str = "ram.";

const MAGIC: &[u8] = b"BLIXMEM1";
const WRITE_PAGES_MAX: u32 = 256;
const HINTED_RANGE_BYTES_MAX: u32 = 4 << 20;
const ZERO_BYTES_MAX: u32 = 1 << 30;

type Write = (u64, u32, Option<Vec<u8>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub id: u128,
    pub ram_bytes: u64,
    pub state_bytes: u64,
    pub working_set_pages: u32,
}

enum Part {
    Ram(Range<u32>),
    WorkingSet(u32, Vec<u32>),
    Ready(Vec<Write>),
}

impl Header {
    pub fn new(id: u128, capture: &Capture) -> io::Result<Self> {
        let working_set_pages = capture
            .working_set
            .len()
            .try_into()
            .map_err(io::Error::other)?;
        Self {
            id,
            ram_bytes: capture.ram_bytes,
            state_bytes: capture.state.len() as u64,
            working_set_pages,
        }
        .checked()
    }

    /// `None` if the volume holds a hypervisor's own stream.
    pub fn parse(page: &[u8]) -> io::Result<Option<Self>> {
        let json = page
            .strip_prefix(MAGIC)
            .and_then(|it| it.split(|it| *it == 0).next());
        json.map(|it| serde_json::from_slice::<Self>(it)?.checked())
            .transpose()
    }

    /// Every volume that holds the image gives its snapshot this name.
    pub fn snapshot(&self) -> String {
        format!("{SNAPSHOT_PREFIX}{:032x}", self.id)
    }

    fn checked(self) -> io::Result<Self> {
        let fits = self.state_bytes <= INDEX_AT - STATE_AT
            && self.working_set_pages <= WORKING_SET_PAGES_MAX;
        fits.then_some(self).ok_or_else(|| {
            io::Error::other("the device state exceeds 16 MiB, or the working set 24 MiB")
        })
    }
}

/// With `is_incremental`, the volume already has every page that is not dirty.
///
/// The old header goes first and the new one comes last, so no cut in between looks like an image.
/// Otherwise `hot` is the guest's own estimate for [`hints`].
pub fn writes(header: Header, mut capture: Capture, is_incremental: bool, hot: &[u32]) -> Writes {
    let erased: Writes = match is_incremental {
        true => Box::new(zero_range(0..HINTS_AT).chain(zero_range(WORKING_SET_AT..RAM_AT))),
        false => {
            let windows = hints(&capture.dirty, hot)
                .into_iter()
                .flat_map(|it| (it + 1).to_le_bytes());
            let listed = Some(data(HINTS_AT, windows.collect())).filter(|it| it.1 > 0);
            Box::new(zeros(RAM_AT + header.ram_bytes).chain(listed.map(Ok)))
        }
    };
    let runs = capture.dirty.iter().flat_map(|run| {
        run.clone()
            .step_by(WRITE_PAGES_MAX as usize)
            .map(|at| Part::Ram(at..run.end.min(at + WRITE_PAGES_MAX)))
    });
    let copies = capture
        .working_set
        .chunks(WRITE_PAGES_MAX as usize)
        .zip(0..)
        .map(|(pages, n)| Part::WorkingSet(n * WRITE_PAGES_MAX, pages.to_vec()));
    let mut parts = Vec::from_iter(runs.chain(copies));
    let json = serde_json::to_vec(&header).expect("the header has only numbers");
    let last = [
        data(
            INDEX_AT,
            capture
                .working_set
                .iter()
                .flat_map(|it| it.to_le_bytes())
                .collect(),
        ),
        data(STATE_AT, std::mem::take(&mut capture.state)),
        data(0, [MAGIC, &json].concat()),
    ];
    parts.push(Part::Ready(
        last.into_iter().filter(|it| it.1 > 0).collect(),
    ));
    let pages = parts
        .into_iter()
        .flat_map(move |part| match part.read(&capture) {
            Ok(writes) => Vec::from_iter(
                writes
                    .into_iter()
                    .filter(|it| is_incremental || it.2.is_some())
                    .map(Ok),
            ),
            Err(error) => vec![Err(error)],
        });
    Box::new(erased.chain(pages))
}

/// The windows that a guest without a recorded working set is likely to need. If its RAM has more data than that, and it has
/// no estimate, these are the ends of its RAM, where Linux keeps its image and its first allocations.
fn hints(dirty: &[Range<u32>], hot: &[u32]) -> Vec<u32> {
    const PAGES: u32 = WINDOW_BYTES / PAGE_BYTES;
    let written = BTreeSet::from_iter(
        dirty
            .iter()
            .flat_map(|it| it.start / PAGES..it.end.div_ceil(PAGES)),
    );
    let ends = written
        .iter()
        .zip(written.iter().rev())
        .flat_map(<[&u32; 2]>::from);
    let others = ends.take(if hot.is_empty() || written.len() <= HINTS_MAX {
        usize::MAX
    } else {
        0
    });
    let mut seen = BTreeSet::new();
    let wanted = hot
        .iter()
        .chain(others)
        .copied()
        .filter(|it| written.contains(it) && seen.insert(*it));
    wanted.take(HINTS_MAX).collect()
}

/// Returns the ranges of the RAM to prefetch, given the page at [`HINTS_AT`]. Neighbors are merged, to save requests.
pub(crate) fn hinted_ranges(page: &[u8], ram_bytes: u64) -> Vec<(u64, u32)> {
    let windows = page
        .as_chunks()
        .0
        .iter()
        .map_while(|it| u32::from_le_bytes(*it).checked_sub(1));
    let starts = BTreeSet::from_iter(windows.map(|it| u64::from(it) * u64::from(WINDOW_BYTES)));
    let mut ranges = Vec::<(u64, u32)>::new();
    for at in starts
        .into_iter()
        .filter(|at| at + u64::from(WINDOW_BYTES) <= ram_bytes)
    {
        match ranges
            .last_mut()
            .filter(|it| it.0 + u64::from(it.1) == at && it.1 < HINTED_RANGE_BYTES_MAX)
        {
            Some(last) => last.1 += WINDOW_BYTES,
            None => ranges.push((at, WINDOW_BYTES)),
        }
    }
    ranges
}

/// Zeroes the first `bytes` of a volume.
pub fn zeros(bytes: u64) -> Writes {
    zero_range(0..bytes)
}

fn zero_range(range: Range<u64>) -> Writes {
    let end = range.end;
    Box::new(range.step_by(ZERO_BYTES_MAX as usize).map(move |at| {
        Ok((
            at,
            u32::try_from(end - at)
                .unwrap_or(u32::MAX)
                .min(ZERO_BYTES_MAX),
            None,
        ))
    }))
}

impl Part {
    fn read(self, capture: &Capture) -> io::Result<Vec<Write>> {
        match self {
            Self::Ready(writes) => Ok(writes),
            Self::Ram(pages) => Ok(sparse(
                RAM_AT + offset_of(pages.start),
                &(capture.read)(pages)?,
            )),
            Self::WorkingSet(slot, pages) => {
                let pages: io::Result<Vec<_>> = pages
                    .into_iter()
                    .map(|it| (capture.read)(it..it + 1))
                    .collect();
                Ok(vec![data(
                    WORKING_SET_AT + offset_of(slot),
                    pages?.concat(),
                )])
            }
        }
    }
}

fn data(at: u64, mut bytes: Vec<u8>) -> Write {
    bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES as usize), 0);
    (
        at,
        bytes.len().try_into().expect("at most 16 MiB"),
        Some(bytes),
    )
}

/// Splits whole pages into runs of data and runs of zeros.
pub(crate) fn sparse(at: u64, bytes: &[u8]) -> Vec<Write> {
    let mut runs: Vec<Write> = Vec::new();
    for (page, number) in bytes.chunks(PAGE_BYTES as usize).zip(0..) {
        let has_data = page != [0; PAGE_BYTES as usize];
        match runs.last_mut().filter(|it| it.2.is_some() == has_data) {
            Some((_, len, data)) => {
                *len += PAGE_BYTES;
                data.iter_mut().for_each(|it| it.extend_from_slice(page));
            }
            None => runs.push((
                at + offset_of(number),
                PAGE_BYTES,
                has_data.then(|| page.to_vec()),
            )),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Page 2 is zero, and every other page is filled with its number.
    fn saved(is_incremental: bool) -> Vec<Write> {
        let capture = Capture {
            ram_bytes: offset_of(8),
            state: b"state".to_vec(),
            dirty: vec![1..5, 7..8],
            working_set: vec![6],
            read: Box::new(|pages| {
                Ok(pages
                    .flat_map(|it| [if it == 2 { 0 } else { it.to_le_bytes()[0] }; 4096])
                    .collect())
            }),
        };
        writes(
            Header::new(9, &capture).unwrap(),
            capture,
            is_incremental,
            &[],
        )
        .map(Result::unwrap)
        .collect()
    }

    #[test]
    fn an_incremental_save_writes_only_dirty_pages_and_its_header_last() {
        let summary = Vec::from_iter(
            saved(true)
                .into_iter()
                .map(|(at, len, data)| (at / 4096, len / 4096, data.map(|it| it[0]))),
        );
        assert_eq!(
            summary,
            [
                (0, 4104, None),
                (4112, 12272, None),
                (16385, 1, Some(1)),
                (16386, 1, None),
                (16387, 2, Some(3)),
                (16391, 1, Some(7)),
                (4112, 1, Some(6)),
                (4096, 1, Some(6)),
                (1, 1, Some(b's')),
                (0, 1, Some(b'B'))
            ]
        );
    }

    #[test]
    fn a_full_save_erases_the_old_ram() {
        assert_eq!(saved(false)[0], (0, (64 << 20) + 8 * 4096, None));
    }

    #[test]
    fn hints_name_written_windows_and_prefer_the_guests_estimate() {
        let (small, large) = ([0..1, 256..384], [0..1 << 20, 1 << 21..1 << 22]);
        assert_eq!(hints(&small, &[2, 1]), [2, 0]);
        assert_eq!(hints(&large, &[7, 9000, 7, 3]), [7, 3]);
        assert_eq!(hints(&large, &[])[..4], [0, 32767, 1, 32766]);
        assert_eq!(hints(&large, &[]).len(), HINTS_MAX);

        let page = [4_u32, 1, 2, 99, 0, 3].map(u32::to_le_bytes).concat();
        assert_eq!(
            hinted_ranges(&page, 8 << 20),
            [(0, 1 << 20), (3 << 19, 1 << 19)]
        );
        assert_eq!(saved(false)[1].0, HINTS_AT);
    }

    #[test]
    fn the_header_keeps_its_format_and_differs_from_a_stream() {
        let page = saved(true).pop().unwrap().2.unwrap();
        assert!(page.starts_with(
            br#"BLIXMEM1{"id":9,"ram_bytes":32768,"state_bytes":5,"working_set_pages":1}"#
        ));
        assert_eq!(
            Header::parse(&page).unwrap().unwrap().snapshot(),
            "ram.00000000000000000000000000000009"
        );
        assert_eq!(Header::parse(b"QEVM\0\0\0\x03").unwrap(), None);
        Header::parse(b"BLIXMEM1{").unwrap_err();
    }
}
