//! The heap of the process: large buffers go back to the kernel when they are freed, small ones when it is asked for.
#![expect(
    unsafe_code,
    reason = "the heap of the C library and advice on its pages, which no crate offers as a safe call"
)]

use bytes::{Buf as _, BytesMut};

/// A huge page, where pages are of 4 KiB.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Smaller buffers come from the heap. Above the largest frame of a volume (128 KiB), of which one is
/// made for each read and each part of a segment; below a segment.
#[cfg(target_env = "gnu")]
const MAPPED_BYTES_MIN: i32 = 256 * 1024;
/// So much may be free at the end of a heap. With the 128 KiB that glibc keeps once the bound above is set, the heap
/// shrinks and grows again for each frame: a sixth of the processor time of a cold read.
#[cfg(target_env = "gnu")]
const FREE_BYTES_MAX: i32 = 4 << 20;

/// Gives every buffer of 256 KiB or more a mapping of its own from now on. To be called before there are
/// threads.
///
/// By itself glibc raises that bound to the largest buffer that was ever freed, and then keeps segments
/// of some MiB on the heaps of several threads: that was half of all memory
/// (`docs/internals/data-path.md`). Other C libraries do no such thing.
///
/// There is a heap for each core, where glibc allows eight: threads that compute come and go, and what is free on the
/// heap of one is of no use to the others.
pub fn return_large_buffers() {
    #[cfg(target_env = "gnu")]
    for (setting, value) in [
        (libc::M_MMAP_THRESHOLD, MAPPED_BYTES_MIN),
        (libc::M_TRIM_THRESHOLD, FREE_BYTES_MAX),
        (libc::M_ARENA_MAX, cores()),
    ] {
        // SAFETY: sets a number inside the C library, which takes its own lock; no memory is touched.
        let done = unsafe { libc::mallopt(setting, value) };
        debug_assert_eq!(done, 1, "the C library takes bounds up to 32 MiB");
    }
}

/// Gives the free pages in the middle of the heaps back to the kernel: by itself glibc only shortens a heap, so a process
/// keeps what its busiest moment took. Who allocates meanwhile waits, some milliseconds for each 10 MB: to be called seldom.
pub fn return_free_pages() {
    #[cfg(target_env = "gnu")]
    // SAFETY: takes the locks of the heaps, and touches only memory that is free.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// So many zeros, from the beginning of a page, that lie together in the machine's memory if the kernel has huge pages to give. A
/// device takes them as one piece, where it has a piece for each 4 KiB of other memory (`docs/internals/data-path.md`).
/// They take memory 2 MiB at a time, as they are written to.
pub(crate) fn contiguous(len: usize) -> BytesMut {
    let whole = len.next_multiple_of(HUGE_PAGE_BYTES);
    let mut memory = BytesMut::zeroed(whole + HUGE_PAGE_BYTES);
    memory.advance(memory.as_ptr().addr().wrapping_neg() % HUGE_PAGE_BYTES);
    let advice = rustix::mm::Advice::LinuxHugepage;
    // SAFETY: the range is within `memory`, and this advice changes no byte of it. Without it all is right and slower.
    let _advised = unsafe { rustix::mm::madvise(memory.as_mut_ptr().cast(), whole, advice) };
    memory.truncate(len);
    memory
}

#[cfg(target_env = "gnu")]
fn cores() -> i32 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    i32::try_from(cores).unwrap_or(i32::MAX)
}
