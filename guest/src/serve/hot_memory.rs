//! Estimates which parts of its RAM the guest needs first after a resume, from the kernel's flags for each page.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};

const PAGE_BYTES: u64 = 4096;
const FLAGS_BYTES: u64 = 8;
/// RAM that does not fit below the devices continues here.
const HIGH_MEMORY: u64 = 1 << 32;

// From the kernel's pagemap documentation.
const REFERENCED: u64 = 1 << 2;
const LRU: u64 = 1 << 5;
const ACTIVE: u64 = 1 << 6;
const SLAB: u64 = 1 << 7;
const BUDDY: u64 = 1 << 10;
const MAPPED: u64 = 1 << 11;
const ANONYMOUS: u64 = 1 << 12;
const SWAP_BACKED: u64 = 1 << 14;
const NO_PAGE: u64 = 1 << 20;
const PAGE_TABLE: u64 = 1 << 26;
const RESERVED: u64 = 1 << 32;

/// The likeliest to be needed comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Use {
    /// Programs, and what the kernel allocates for its objects.
    Running,
    /// The kernel's image and its tables of pages.
    Reserved,
    /// The memory of processes, and files that were read again.
    Recent,
    /// Other allocations, or free pages between those in use, which are handed out next.
    Mixed,
    /// Free, or a cache of data.
    Idle,
}

pub(super) fn find(ram_bytes: u64, range_bytes: u64, count: usize) -> io::Result<Vec<u64>> {
    let pages = Some(range_bytes / PAGE_BYTES)
        .filter(|it| *it > 0)
        .ok_or(io::ErrorKind::InvalidInput)?;
    let (file, mut flags, mut ranges, mut end) = (
        File::open("/proc/kpageflags")?,
        Vec::new(),
        BTreeMap::new(),
        0,
    );
    while let len @ 1.. = (&file).take(pages * FLAGS_BYTES).read_to_end(&mut flags)? as u64 {
        #[expect(
            clippy::host_endian_bytes,
            reason = "the kernel writes its own byte order"
        )]
        let pages = flags.as_chunks().0.iter().copied().map(u64::from_ne_bytes);
        ranges.insert(end, classify(pages));
        end += len / FLAGS_BYTES * PAGE_BYTES;
        flags.clear();
    }
    Ok(rank(&ranges, end, ram_bytes)
        .take(count)
        .map(|it| it / range_bytes)
        .collect())
}

fn classify(pages: impl Iterator<Item = u64>) -> Use {
    let (mut best, mut is_used, mut has_free) = (Use::Idle, false, false);
    for flags in pages.filter(|it| it & NO_PAGE == 0) {
        let has = |mask| flags & mask != 0;
        // An older kernel marks only the first page of a free block.
        let is_free = has(BUDDY) || flags == 0;
        (is_used, has_free) = (is_used || !is_free, has_free || is_free);
        best = best.min(match () {
            () if has(SLAB | PAGE_TABLE) || has(MAPPED) && !has(ANONYMOUS) => Use::Running,
            () if has(RESERVED) => Use::Reserved,
            () if has(MAPPED) || has(ACTIVE | REFERENCED) && !has(SWAP_BACKED) => Use::Recent,
            () if is_free || has(LRU | SWAP_BACKED) => Use::Idle,
            () => Use::Mixed,
        });
    }
    if is_used && has_free {
        best.min(Use::Mixed)
    } else {
        best
    }
}

/// Takes physical addresses up to `end`, and returns offsets in the RAM.
fn rank(
    ranges: &BTreeMap<u64, Use>,
    end: u64,
    ram_bytes: u64,
) -> impl Iterator<Item = u64> + use<> {
    let hole = if end > HIGH_MEMORY {
        end.saturating_sub(ram_bytes).min(HIGH_MEMORY)
    } else {
        0
    };
    let offset = |address: u64| match address < HIGH_MEMORY {
        true => Some(address).filter(|it| *it < HIGH_MEMORY - hole),
        false => Some(address - hole),
    };
    let mut hot = Vec::from_iter(
        ranges
            .iter()
            .filter(|it| *it.1 != Use::Idle)
            .filter_map(|(at, it)| Some((*it, offset(*at)?))),
    );
    hot.sort_unstable();
    hot.into_iter().map(|it| it.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_come_first_and_data_in_memory_is_left_out() {
        let (data, free, program) = (LRU | SWAP_BACKED | REFERENCED, BUDDY, LRU | MAPPED);
        let of = |pages: [u64; 2]| classify(pages.into_iter());
        assert_eq!(
            [
                of([data, data]),
                of([free, 0]),
                of([data, free]),
                of([data, program])
            ],
            [Use::Idle, Use::Idle, Use::Mixed, Use::Running]
        );
    }

    #[test]
    fn addresses_above_the_devices_follow_the_low_ram() {
        const GIB: u64 = 1 << 30;
        let ranges = [
            (0, Use::Reserved),
            (GIB, Use::Idle),
            (3 * GIB, Use::Reserved),
            (5 * GIB, Use::Running),
        ];
        assert_eq!(
            Vec::from_iter(rank(&ranges.into(), 7 * GIB, 6 * GIB)),
            [4 * GIB, 0]
        );
    }
}
