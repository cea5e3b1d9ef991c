//! The last calls that this process has logged as slow, for people who look at its page.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
    time::Duration,
};

const KEPT: usize = 10;

/// Characters of a request that are kept.
const CONTENT_MAX: usize = 160;

static LAST: Mutex<VecDeque<SlowCall>> = Mutex::new(VecDeque::new());

#[derive(Clone)]
pub(crate) struct SlowCall {
    pub(crate) unix_ms: i64,
    pub(crate) method: &'static str,
    pub(crate) took: Duration,
    /// As in the log: keys, and the sizes of values.
    pub(crate) content: String,
}

pub(super) fn note(method: &'static str, took: Duration, content: &str) {
    let (unix_ms, content) =
        (base::proto::mark::now_ms(), content.chars().take(CONTENT_MAX).collect());
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    last.push_front(SlowCall { unix_ms, method, took, content });
    last.truncate(KEPT);
}

/// The newest first.
pub(crate) fn slow_calls() -> Vec<SlowCall> {
    LAST.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
}
