//! Calls to a member's Raft that no client can make.

use std::time::Duration;

use orrery_types::Timing;

use super::Machine;

impl Machine {
    /// Restarts Raft in-process. Returns `false` if the member is not running.
    pub(crate) fn restart_raft(&self, heartbeat: Duration) -> bool {
        self.restart_raft_with_timeout(heartbeat, Duration::MAX)
    }

    /// Like `restart_raft`, but drops the call after `timeout`.
    pub(crate) fn restart_raft_with_timeout(&self, heartbeat: Duration, timeout: Duration) -> bool {
        let Some(process) = &self.process else { return false };
        let running = process.state.lock().unwrap().running.clone();
        let Some(running) = running else { return false };
        let timing = Timing { heartbeat, election: heartbeat * 10 };
        process.runtime.spawn(async move {
            let _ = tokio::time::timeout(timeout, running.restart_raft(timing)).await;
        });
        true
    }

    /// Has the leader hold an election for `term`, as a migration does.
    pub(crate) fn raise_term(&self, term: u64) {
        let process = self.process.as_ref().expect("the member is up");
        let running = process.state.lock().unwrap().running.clone().expect("the member runs");
        process.runtime.spawn(async move { running.raise_term(term).await });
    }
}
