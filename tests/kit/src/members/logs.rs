//! The logs of a test cluster's members.
//!
//! A member writes its log from a queue, so a line can appear after the response to the request
//! that caused it. The log of a running member is therefore read only by waiting for a line.

use super::{Cluster, READY};
use crate::wait::until;

impl Cluster {
    /// Returns the log of a stopped member, across all of its starts.
    ///
    /// # Panics
    /// Panics if the member is running.
    #[track_caller]
    pub fn log(&self, i: usize) -> String {
        assert!(self.members[i].process.is_none(), "m{i} is running; wait for a line of its log");
        self.members[i].log_from(0)
    }

    /// Waits until a member's log, across all of its starts, contains `text`.
    pub async fn wait_log(&self, i: usize, text: &str) {
        self.wait_log_until(i, text, |log| log.contains(text)).await;
    }

    /// Waits until a member's log, across all of its starts, satisfies `is_done`. Returns that log.
    pub async fn wait_log_until(
        &self,
        i: usize,
        what: &str,
        is_done: impl Fn(&str) -> bool,
    ) -> String {
        self.wait_log_from(i, 0, what, is_done).await
    }

    /// Like [`Cluster::wait_log_until`], for the log of the member's latest process.
    pub async fn wait_process_log_until(
        &self,
        i: usize,
        what: &str,
        is_done: impl Fn(&str) -> bool,
    ) -> String {
        self.wait_log_from(i, self.members[i].log_offset, what, is_done).await
    }

    /// Waits until the member's latest process has logged `text`. Returns its log before that text,
    /// which is complete.
    pub async fn wait_process_log(&self, i: usize, text: &str) -> String {
        let mut log = self.wait_process_log_until(i, text, |log| log.contains(text)).await;
        log.truncate(log.find(text).expect("the wait has found it"));
        log
    }

    /// Returns what the member's latest process has logged before it became ready.
    pub async fn startup_log(&self, i: usize) -> String {
        self.wait_process_log(i, READY).await
    }

    /// Waits until the member has logged `text` once more.
    pub async fn wait_log_again(&self, i: usize, text: &str) {
        let offset = self.members[i].log_length();
        self.wait_log_from(i, offset, text, |log| log.contains(text)).await;
    }

    async fn wait_log_from(
        &self,
        i: usize,
        offset: usize,
        what: &str,
        is_done: impl Fn(&str) -> bool,
    ) -> String {
        until(&format!("m{i} to log {what:?}"), async || {
            let log = self.members[i].log_from(offset);
            if is_done(&log) { Ok(log) } else { Err(log) }
        })
        .await
    }
}
