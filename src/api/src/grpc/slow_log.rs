//! The most recent slow RPCs of this process, for the web UI.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
    time::Duration,
};

const CAPACITY: usize = 10;

/// Maximum characters retained per request.
const CONTENT_MAX: usize = 160;

static RECENT: Mutex<VecDeque<SlowCall>> = Mutex::new(VecDeque::new());

/// An RPC that took long enough to be logged.
#[derive(Clone)]
pub struct SlowCall {
    /// When it ended.
    pub unix_ms: i64,
    pub method: &'static str,
    pub took: Duration,
    /// The request as logged: keys and value sizes.
    pub content: String,
}

pub(super) fn record(method: &'static str, took: Duration, content: &str) {
    let unix_ms = orrery_proto::mark::now_ms();
    let content = content.chars().take(CONTENT_MAX).collect();
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    recent.push_front(SlowCall { unix_ms, method, took, content });
    recent.truncate(CAPACITY);
}

/// Returns the recent slow RPCs, newest first.
pub fn slow_calls() -> Vec<SlowCall> {
    RECENT.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
}
