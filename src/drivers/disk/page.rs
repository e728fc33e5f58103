//! The page size of Linux: 4 KiB on x86, and 4, 16 or 64 KiB on ARM.

/// Bytes in a page of memory, which is also the smallest unit of the page cache.
pub(crate) fn page_bytes() -> usize {
    #[expect(unsafe_code, reason = "rustix has the page size only behind a feature that nothing else needs")]
    // SAFETY: the call takes no pointers and has no side effects.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(bytes).unwrap_or(4096)
}
