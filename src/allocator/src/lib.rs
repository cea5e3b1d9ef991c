//! Returns the allocator's free pages to the kernel. No library has a safe binding for that.

/// Returns the free pages of all arenas at once. Otherwise jemalloc takes ten seconds.
#[cfg(feature = "jemalloc")]
pub fn release_free_pages() {
    // 4096 is `MALLCTL_ARENAS_ALL`.
    let name = c"arena.4096.purge";
    let none: *mut nix::libc::c_void = std::ptr::null_mut();
    // SAFETY: the name is a C string, and this operation neither reads nor writes a value.
    unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), none, none.cast(), none, 0) };
}

/// Returns the free pages of all arenas at once. Otherwise glibc keeps most of them.
#[cfg(not(feature = "jemalloc"))]
pub fn release_free_pages() {
    // SAFETY: `malloc_trim` has no preconditions.
    unsafe { nix::libc::malloc_trim(0) };
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    #[test]
    fn releases_freed_memory_between_live_blocks() {
        let resident_bytes = || {
            let process = procfs::process::Process::myself().unwrap();
            process.statm().unwrap().resident * procfs::page_size()
        };
        let mut blocks = black_box(vec![vec![1_u8; 64 << 10]; 1024]);
        blocks
            .iter_mut()
            .enumerate()
            .filter(|(i, _)| i % 16 != 0)
            .for_each(|it| *it.1 = Vec::new());
        let before = resident_bytes();
        super::release_free_pages();
        assert!(resident_bytes() + (32 << 20) < before);
    }
}
