//! Captures task panics, which runtimes would otherwise swallow, so that they fail the run.

use std::{
    cell::RefCell,
    panic::{set_hook, take_hook},
    sync::Once,
};

thread_local! {
    static LAST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Starts recording panics. Each run is single-threaded, so they are tracked per thread.
pub(crate) fn install_hook() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let prev_hook = take_hook();
        set_hook(Box::new(move |panic| {
            LAST_PANIC.with(|last| *last.borrow_mut() = Some(panic.to_string()));
            prev_hook(panic);
        }));
    });
    take();
}

/// Returns this thread's latest panic since the previous call.
pub(crate) fn take() -> Option<String> {
    LAST_PANIC.with(RefCell::take)
}
