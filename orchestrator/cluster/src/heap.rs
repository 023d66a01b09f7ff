//! Returns freed memory to the kernel.
#![cfg_attr(
    target_env = "gnu",
    expect(unsafe_code, reason = "no crate offers this as a safe call")
)]

/// Each of glibc's arenas otherwise stays at its peak size, and there are up to eight for each CPU.
pub(crate) fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` takes the arena locks and touches only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}
