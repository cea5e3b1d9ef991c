//! The leader's side of a proposal: backpressure, fencing, and the submission to Raft.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

use super::epoch_fence::EpochFence;
use orrery_proto::peer::{Propose, ProposeOnce, ProposeReply, Trace, reply::Reply};
use orrery_raft::{ApplyProgress, ProposeError, Raft};
use orrery_types::{MemberId, TraceContext};

/// Maximum number of committed but unapplied entries before new proposals must wait.
const APPLY_GAP_MAX: u64 = 5000;

/// Time that proposals wait for apply to catch up before being rejected; etcd rejects them
/// immediately. Shorter than the request timeout, so the client learns that nothing was written.
const APPLY_GAP_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum command bytes in flight at the leader, from all members: twice the per-member limit.
/// Bounds the log's memory use while its disk is slow.
const BYTES_PROPOSED_MAX: usize = 128 << 20;

/// Maximum bytes that wait for the leader's log writer. Followers commit without the leader's disk,
/// so the bytes in flight do not bound that queue.
const LOG_QUEUE_BYTES_MAX: usize = BYTES_PROPOSED_MAX;

/// Interval between checks of a full log queue.
const LOG_QUEUE_POLL: Duration = Duration::from_millis(20);

/// Handles the batches of proposals from all members, including this one.
pub struct ProposalHandler {
    raft: Raft,
    in_flight: Semaphore,
    fence: EpochFence,
}

impl ProposalHandler {
    /// Creates the handler of a member, which rejects proposals unless that member leads.
    pub fn new(raft: Raft) -> ProposalHandler {
        let in_flight = Semaphore::new(BYTES_PROPOSED_MAX);
        ProposalHandler { raft, in_flight, fence: EpochFence::default() }
    }

    /// Proposes a batch of the member `from`, and replies once its outcome is known.
    pub fn on_propose_once(
        self: Arc<Self>,
        from: MemberId,
        req: ProposeOnce,
    ) -> BoxFuture<'static, Reply> {
        Box::pin(async move { Reply::ProposeOnce(self.propose_once(from, req).await) })
    }

    /// Rejects the whole batch unless this member leads the requested term,
    /// the connection epoch is the latest, and the sender needs no snapshot.
    async fn propose_once(&self, from: MemberId, req: ProposeOnce) -> ProposeReply {
        if !self.wait_for_storage().await {
            return ProposeReply { overloaded: true, ..Default::default() };
        }
        let propose = req.propose.unwrap_or_default();
        let _permit = self.admit(&propose).await;
        let count = u32::try_from(propose.commands.len()).unwrap_or(u32::MAX);
        let needs_snapshot = req.applied.is_some() && req.applied < self.raft.retention().purged();
        let conn_epoch = self.fence.get(from, req.epoch);
        let results = {
            let mut latest = conn_epoch.lock().await;
            if req.connection < *latest || needs_snapshot {
                return ProposeReply { refused: (0..count).collect(), ..Default::default() };
            }
            *latest = req.connection;
            self.raft
                .proposals()
                .submit_batched(req.term, propose.commands, traces(&propose.traces))
                .await
        };
        propose_reply(results.await)
    }

    /// Waits while the log or apply lags far behind, and returns whether both caught up in time.
    async fn wait_for_storage(&self) -> bool {
        wait_for_log(|| self.raft.queued_log_bytes()).await
            && wait_for_apply(self.raft.applied(), self.raft.committed_index()).await
    }

    /// Waits for in-flight capacity for these commands. The wait needs no bound here, because the
    /// proposing member has its own timeout and in-flight limit.
    async fn admit(&self, propose: &Propose) -> Option<SemaphorePermit<'_>> {
        let bytes: usize = propose.commands.iter().map(Bytes::len).sum();
        let bytes = u32::try_from(bytes.min(BYTES_PROPOSED_MAX)).unwrap_or(u32::MAX);
        self.in_flight.acquire_many(bytes).await.ok()
    }
}

/// Waits while the log's queue is full, and returns whether it drained in time.
async fn wait_for_log(queued_bytes: impl Fn() -> usize) -> bool {
    let has_room = || queued_bytes() <= LOG_QUEUE_BYTES_MAX;
    let drained = async {
        while !has_room() {
            sleep(LOG_QUEUE_POLL).await;
        }
    };
    has_room() || timeout(APPLY_GAP_TIMEOUT, drained).await.is_ok()
}

/// Waits while apply lags far behind commit, and returns whether it caught up in time. Followers
/// respond to clients as they apply, so this is the only backpressure on those clients.
async fn wait_for_apply(applied: &ApplyProgress, committed: u64) -> bool {
    let target = committed.saturating_sub(APPLY_GAP_MAX);
    applied.index() >= target
        || matches!(timeout(APPLY_GAP_TIMEOUT, applied.wait(target)).await, Ok(Ok(())))
}

/// Converts per-command results into the response to the proposing member.
fn propose_reply(results: Vec<Result<(), ProposeError>>) -> ProposeReply {
    let mut reply = ProposeReply::default();
    for (position, result) in (0u32..).zip(results) {
        match result {
            // The proposing member either applies the entry or times out.
            Ok(()) | Err(ProposeError::Restarted) => (),
            Err(ProposeError::NotLeader) => reply.refused.push(position),
            Err(ProposeError::Unknown) => reply.unknown.push(position),
        }
    }
    reply
}

/// Returns the positions of traced commands, with their parent spans in this process.
fn traces(traces: &[Trace]) -> Vec<(usize, TraceContext)> {
    let decode = |trace: &Trace| {
        let position = usize::try_from(trace.position).ok()?;
        Some((position, TraceContext::decode(&trace.context)?.as_local()))
    };
    traces.iter().filter_map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn full_log_queue_delays_then_rejects_proposals() {
        let start = tokio::time::Instant::now();
        let draining = || LOG_QUEUE_BYTES_MAX + usize::from(start.elapsed().as_secs() < 1);
        assert!(wait_for_log(draining).await);
        assert_eq!(start.elapsed().as_secs(), 1);
        assert!(!wait_for_log(|| LOG_QUEUE_BYTES_MAX + 1).await);
    }

    #[tokio::test(start_paused = true)]
    async fn apply_lag_delays_then_rejects_proposals() {
        let applied = ApplyProgress::default();
        assert!(wait_for_apply(&applied, APPLY_GAP_MAX).await);
        let applying = async {
            tokio::time::sleep(APPLY_GAP_TIMEOUT / 2).await;
            applied.advance(100);
        };
        assert!(tokio::join!(wait_for_apply(&applied, APPLY_GAP_MAX + 100), applying).0);
        assert!(!wait_for_apply(&applied, APPLY_GAP_MAX + 101).await);
    }
}
