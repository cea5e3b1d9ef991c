//! Captures task panics, which runtimes would otherwise swallow, so that they fail the run.

use std::{
    cell::RefCell,
    panic::{set_hook, take_hook},
    sync::Once,
};

thread_local! {
    static NEWEST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Starts recording panics. Each run is single-threaded, so they are tracked per thread.
pub(crate) fn watch() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let usual = take_hook();
        set_hook(Box::new(move |panic| {
            NEWEST.with(|newest| *newest.borrow_mut() = Some(panic.to_string()));
            usual(panic);
        }));
    });
    take();
}

/// Returns this thread's latest panic since the previous call.
pub(crate) fn take() -> Option<String> {
    NEWEST.with(RefCell::take)
}
