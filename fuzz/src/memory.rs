//! Allocation limit for decoders. Exceeding it aborts the run, which the fuzzer reports as a crash.

use std::{alloc::System, panic};

use cap::Cap;

#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

/// Runs `decode`, limiting its peak additional allocation to `bytes_max`.
pub(crate) fn bounded<T>(bytes_max: usize, decode: impl FnOnce() -> T) -> T {
    let limit = ALLOCATOR.allocated() + bytes_max;
    ALLOCATOR.set_limit(limit).expect("limit exceeds current usage");
    let result = decode();
    ALLOCATOR.set_limit(usize::MAX).expect("limit exceeds current usage");
    result
}

/// Lifts the limit on panic, so that the panic handler can allocate.
pub fn lift_on_panic() {
    let prev_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        ALLOCATOR.set_limit(usize::MAX).expect("limit exceeds current usage");
        prev_hook(info);
    }));
}
