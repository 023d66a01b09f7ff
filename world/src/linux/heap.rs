//! Allocator tuning: large buffers return to the kernel when freed, and other free memory on request.
#![expect(
    unsafe_code,
    reason = "the heap of the C library and advice on its pages, which no crate offers as a safe call"
)]

use bytes::{Buf as _, BytesMut};

/// The huge page size with 4 KiB base pages.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The mmap threshold. It is above the largest frame (128 KiB), which is allocated for each read and each part of a
/// segment, and below the size of a segment.
#[cfg(target_env = "gnu")]
const MAPPED_BYTES_MIN: i32 = 256 * 1024;
/// The trim threshold. Setting the mmap threshold fixes it at 128 KiB, and the heap would then shrink and grow for
/// every frame, which costs a sixth of the CPU time of a cold read.
#[cfg(target_env = "gnu")]
const FREE_BYTES_MAX: i32 = 4 << 20;

/// Makes glibc `mmap` every allocation of 256 KiB or more. Call this before starting threads.
///
/// By default glibc raises that threshold to the largest buffer ever freed, and then retains multi-MiB segments in
/// several arenas, which can make up half of all memory use (`docs/internals/data-path.md`). Other C libraries do not
/// do this.
///
/// Also allows one arena per CPU instead of eight. Compute threads come and go, and free memory in one arena is of no
/// use to the others.
pub fn return_large_buffers() {
    #[cfg(target_env = "gnu")]
    for (setting, value) in [
        (libc::M_MMAP_THRESHOLD, MAPPED_BYTES_MIN),
        (libc::M_TRIM_THRESHOLD, FREE_BYTES_MAX),
        (libc::M_ARENA_MAX, cores()),
    ] {
        // SAFETY: `mallopt` only sets a parameter, under the C library's own lock, and touches no other memory.
        let done = unsafe { libc::mallopt(setting, value) };
        debug_assert_eq!(done, 1, "the C library takes bounds up to 32 MiB");
    }
}

/// Returns free pages from the middle of the heaps to the kernel. By itself glibc only trims the top of a heap, so the
/// process stays at its peak size. Call this rarely: it blocks allocation for a few milliseconds per 10 MB.
pub fn return_free_pages() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` takes the arena locks and touches only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Allocates `len` page-aligned zero bytes, in huge pages if available. The device then needs one scatter-gather entry
/// per huge page instead of one per 4 KiB (`docs/internals/data-path.md`). Writes fault the memory in 2 MiB at a time.
pub(crate) fn contiguous(len: usize) -> BytesMut {
    let whole = len.next_multiple_of(HUGE_PAGE_BYTES);
    let mut memory = BytesMut::zeroed(whole + HUGE_PAGE_BYTES);
    memory.advance(memory.as_ptr().addr().wrapping_neg() % HUGE_PAGE_BYTES);
    let advice = rustix::mm::Advice::LinuxHugepage;
    // SAFETY: the range is within `memory`, and this advice does not change its contents. A failure only costs speed.
    let _advised = unsafe { rustix::mm::madvise(memory.as_mut_ptr().cast(), whole, advice) };
    memory.truncate(len);
    memory
}

#[cfg(target_env = "gnu")]
fn cores() -> i32 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    i32::try_from(cores).unwrap_or(i32::MAX)
}
