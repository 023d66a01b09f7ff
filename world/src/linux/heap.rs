//! The heap of the process: large buffers go back to the kernel when they are freed, small ones when it is asked for.
#![cfg_attr(
    target_env = "gnu",
    expect(
        unsafe_code,
        reason = "the heap of the C library, which no crate offers as a safe call"
    )
)]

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
/// (`docs/decisions/0014-large-buffers.md`). Other C libraries do no such thing.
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

#[cfg(target_env = "gnu")]
fn cores() -> i32 {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    i32::try_from(cores).unwrap_or(i32::MAX)
}
