//! The read path: waits until the local state is as fresh as requested, then opens a view.
//!
//! Reads never enter the Raft log. A linearizable read fetches a read index from the leader and
//! waits until this member has applied it. A bounded read does so only if the local state is not
//! already known to meet its bound. With commit wait, the index is normally known locally.
//!
//! A read index costs the leader a quorum confirmation, so [`ReadIndexBatcher`] serves all queued
//! reads with one request, called a round. A round starts immediately if none is in flight, and
//! otherwise no sooner than 2 ms after the previous one. For example, on a follower that has
//! applied index 40, with rounds that take 10 ms:
//!
//! ```text
//!  0 ms  read A arrives        round 1 is sent for {A}
//!  1 ms  reads B and C arrive  queued: round 1 has already started
//!  2 ms                        round 2 is sent for {B, C}
//! 10 ms  round 1 returns 40    40 is applied: A opens its view
//! 12 ms  round 2 returns 41    B and C wait for the applier
//! 13 ms  entry 41 is applied   B and C open their views
//! ```
//!
//! B and C cannot use round 1: for all the follower knows, entry 41 was acknowledged after the
//! leader chose index 40 but before they arrived.
//!
//! Invariants:
//!
//! 1. A linearizable read uses only a round that started after the read arrived, so the read index
//!    covers every write acknowledged before the read.
//! 2. Its view is opened only after that index is applied. The view may be newer, never older.
//!    [`Reader::view_unless_stalled`] is the one exception.
//! 3. Rounds may overlap and complete in any order; each read gets the result of its own round.
//! 4. If a round fails, each of its reads retries in a later round, until its own deadline.
//! 5. Every round is reported to the [`StalenessTracker`] with its start time, so bounded reads can
//!    reuse the rounds of other reads.

pub mod coalesce;
pub(crate) mod consistency;
pub(crate) mod staleness;

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout, timeout_at},
};
use tracing::Instrument;

use crate::{
    Error,
    compaction::{Compactions, hashes::Hashes},
    peer_rpc::leader_client::{LeaderClient, LeaderError, LeaderRetry},
    queue::enqueue,
    redirect::or_redirect,
};
use consistency::Consistency;
use orrery_proto::peer::{HeldVote, ReadIndex};
use orrery_raft::{Raft, VoteReport};
use orrery_state_machine::View;
use orrery_storage::Storage;
use orrery_tables::mvcc::HashKv;
use orrery_telemetry::{METRICS, traces};
use orrery_types::{Revision, TraceContext};
use orrery_watch_hub::WatchHub;
use staleness::{StalenessBound, StalenessTracker};

/// The freshness that a read requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Sees every write acknowledged before the request began. Costs a quorum round trip.
    Linearizable,
    /// Lags by at most the bound. Costs a round trip only if the last read index is too old.
    Within(StalenessBound),
    /// Sees at least this revision, waiting for it to be applied locally.
    AtLeast(Revision),
    /// Reads the local state without waiting.
    Any,
}

/// A view and an upper bound on its staleness.
pub struct ReadView {
    pub view: View,
    /// The view includes every write acknowledged at least this long before the request arrived.
    /// `None` if unknown.
    pub staleness: Option<Duration>,
}

/// Maximum number of reads queued for the next round. Further callers block.
const QUEUE_MAX: usize = 4096;

/// Opens views of the state at a requested freshness. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    raft: Raft,
    storage: Storage,
    hub: WatchHub,
    queue: mpsc::Sender<PendingRead>,
    tracker: StalenessTracker,
    compactions: Compactions,
    hashes: Hashes,
    timeout: Duration,
}

/// Dependencies of a [`Reader`].
pub struct ReaderDeps {
    pub raft: Raft,
    pub leader: LeaderClient,
    pub storage: Storage,
    pub hub: WatchHub,
    pub compactions: Compactions,
    pub hashes: Hashes,
    /// The request timeout.
    pub timeout: Duration,
}

impl Reader {
    /// Returns the handle and the batching task, which runs until all handles are dropped.
    pub fn new(deps: ReaderDeps) -> (Reader, impl Future<Output = ()> + Send + 'static) {
        let ReaderDeps { raft, leader, storage, hub, compactions, hashes, timeout } = deps;
        let (queue, rx) = mpsc::channel(QUEUE_MAX);
        let tracker = StalenessTracker::default();
        let batcher =
            ReadIndexBatcher { raft: raft.clone(), leader, tracker: tracker.clone(), timeout };
        let reader = Reader { raft, storage, hub, queue, tracker, compactions, hashes, timeout };
        (reader, batcher.run(rx))
    }

    /// Opens a view that satisfies `freshness`.
    ///
    /// # Errors
    /// Fails if no leader responds in time or the store cannot be read.
    pub async fn view(&self, freshness: Freshness) -> Result<View, Error> {
        self.wait_fresh(freshness, None).await?;
        Ok(View::new(self.storage.snapshot())?)
    }

    /// Opens a linearizable view or, if apply has stalled, the latest view available.
    ///
    /// # Errors
    /// Fails if no leader responds in time or the store cannot be read.
    pub async fn view_unless_stalled(&self) -> Result<View, Error> {
        let deadline = Instant::now() + self.raft.plus_failover(self.timeout);
        let index = self.read_index(deadline).await?;
        self.raft.reads().wait_until_visible(index).await;
        self.raft.applied().wait_unless_stalled(index).await.map_err(|_| Error::Stopped)?;
        Ok(View::new(self.storage.snapshot())?)
    }

    /// Like [`Reader::view`], but also returns the staleness. Waits for at most `max_wait`, if that
    /// is shorter than the request timeout.
    ///
    /// # Errors
    /// Fails if this member does not catch up in time or the store cannot be read.
    pub async fn read_view(
        &self,
        freshness: Freshness,
        max_wait: Option<Duration>,
    ) -> Result<ReadView, Error> {
        let arrived = Instant::now();
        self.wait_fresh(freshness, max_wait).await?;
        // Measure before opening the view: entries applied in between only make it fresher.
        let staleness = self.tracker.staleness(self.raft.applied().index(), arrived);
        Ok(ReadView { view: View::new(self.storage.snapshot())?, staleness })
    }

    /// Waits until the local state satisfies `freshness`.
    ///
    /// # Errors
    /// Fails if this member does not catch up in time.
    pub async fn wait_fresh(
        &self,
        freshness: Freshness,
        max_wait: Option<Duration>,
    ) -> Result<(), Error> {
        let timeout = || {
            let max = self.raft.plus_failover(self.timeout);
            max.min(max_wait.unwrap_or(max))
        };
        match freshness {
            Freshness::Linearizable => {
                or_redirect(pin!(self.catch_up(Instant::now() + timeout()))).await
            }
            Freshness::Within(bound) => {
                or_redirect(Box::pin(self.catch_up_within(bound, timeout())).as_mut()).await
            }
            Freshness::AtLeast(revision) => {
                let deadline = Instant::now() + timeout();
                or_redirect(Box::pin(self.catch_up_to(revision, deadline)).as_mut()).await
            }
            Freshness::Any => Ok(()),
        }
    }

    /// Starts a permanent background refresh if that lets reads at `consistency` avoid waiting.
    pub fn prepare_for(&self, consistency: Consistency) {
        match consistency {
            Consistency::Bounded(StalenessBound { time: Some(time), .. }) => {
                self.tracker.always_refresh(time)
            }
            Consistency::Bounded(StalenessBound { time: None, .. })
            | Consistency::Strong
            | Consistency::Session
            | Consistency::Prefix
            | Consistency::Eventual => {}
        }
    }

    /// Waits until the versions dropped by a compaction at `rev` are physically removed.
    ///
    /// # Errors
    /// Fails with [`Error::Refused`] while a failing audit log still needs them.
    pub async fn wait_compacted(&self, rev: Revision) -> Result<(), Error> {
        let mut compacted = self.compactions.done();
        let reached = compacted.wait_for(|done| done.is_some_and(|done| done >= rev));
        tokio::select! {
            biased;
            reached = reached => reached.map(drop).map_err(|_| Error::Stopped),
            cause = self.compactions.blocked(rev) => Err(cause),
            _ = self.raft.stopped() => Err(Error::Stopped),
        }
    }

    /// Returns the HashKV result and the current revision. For a revision at which this member
    /// compacted, returns the hash computed during that compaction if it is still cached.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, or the store cannot be read.
    pub async fn hash_kv(&self, revision: i64) -> Result<(HashKv, Revision), Error> {
        Ok(self.hashes.at(revision).await?)
    }

    /// Waits until every write acknowledged before the call is applied locally.
    async fn catch_up(&self, deadline: Instant) -> Result<(), Error> {
        let index = pin!(self.read_index(deadline)).instrument(traces::child("read_index")).await?;
        pin!(timeout_at(deadline, self.raft.applied().wait(index)))
            .instrument(traces::child("wait_applied"))
            .await
            .map_err(|_| Error::Timeout)?
            .map_err(|_| Error::Stopped)?;
        debug_assert!(self.raft.applied().index() >= index, "invariant 2");
        Ok(())
    }

    /// Waits until the local state is known to meet `bound`. Returns immediately if it already
    /// does; otherwise races a new round against those in flight.
    async fn catch_up_within(&self, bound: StalenessBound, timeout: Duration) -> Result<(), Error> {
        let arrived = Instant::now();
        if let Some(time) = bound.time {
            self.tracker.request_refresh(time);
        }
        let caught_up = tokio::select! {
            biased;
            result = self.wait_for_bound(bound, arrived) => result,
            caught_up = self.catch_up(arrived + timeout) => caught_up,
        };
        caught_up.map_err(|error| match error {
            Error::Timeout => {
                let staleness = self.tracker.staleness(self.raft.applied().index(), arrived);
                Error::TooStale(staleness.map(|staleness| staleness + arrived.elapsed()))
            }
            error => error,
        })
    }

    /// Waits until other rounds prove that `bound` is met. Starts no round itself.
    async fn wait_for_bound(&self, bound: StalenessBound, arrived: Instant) -> Result<(), Error> {
        let mut completed = self.tracker.subscribe();
        loop {
            completed.borrow_and_update();
            if let Some(index) = self.tracker.target(bound, arrived) {
                return self.raft.applied().wait(index).await.map_err(|_| Error::Stopped);
            }
            completed.changed().await.map_err(|_| Error::Stopped)?;
        }
    }

    /// Waits until `revision` is applied locally.
    async fn catch_up_to(&self, revision: Revision, deadline: Instant) -> Result<(), Error> {
        loop {
            let applied = self.raft.applied().index();
            // The hub's revision is published before the applied index advances.
            let current = self.hub.head();
            if current >= revision {
                return Ok(());
            }
            timeout_at(deadline, self.raft.applied().wait(applied + 1))
                .await
                .map_err(|_| Error::SessionNotAvailable { requested: revision, current })?
                .map_err(|_| Error::Stopped)?;
        }
    }

    /// Returns a read index. With commit wait, the leader is asked only if a closed timestamp is
    /// late, and the first answer counts.
    async fn read_index(&self, deadline: Instant) -> Result<u64, Error> {
        let arrived = Instant::now();
        let mut fetched = pin!(self.fetch_read_index(deadline));
        let Some(local) = self.raft.reads().local_read_index() else { return fetched.await };
        tokio::select! {
            biased;
            index = local => {
                self.tracker.end(arrived, Some(index), self.raft.applied().index());
                Ok(index)
            }
            index = &mut fetched => index,
        }
    }

    /// Fetches a read index, retrying until `deadline`. Reads are always safe to retry.
    async fn fetch_read_index(&self, deadline: Instant) -> Result<u64, Error> {
        let mut retry = LeaderRetry::until(deadline, &self.raft);
        loop {
            let (tx, rx) = oneshot::channel();
            let read = PendingRead { tx, trace: traces::current() };
            enqueue(&self.queue, read, deadline).await?;
            match timeout_at(deadline, rx).await {
                Err(_) => return Err(Error::Timeout),
                Ok(Err(_)) => return Err(Error::Stopped),
                Ok(Ok(Ok(index))) => return Ok(index),
                Ok(Ok(Err(_))) => Box::pin(retry.wait()).await?,
            }
        }
    }
}

/// A read queued for the next round.
struct PendingRead {
    tx: oneshot::Sender<Result<u64, LeaderError>>,
    trace: Option<TraceContext>,
}

/// Sends read index requests, one per batch of reads.
struct ReadIndexBatcher {
    raft: Raft,
    leader: LeaderClient,
    tracker: StalenessTracker,
    timeout: Duration,
}

impl ReadIndexBatcher {
    /// Runs until every [`Reader`] is dropped.
    async fn run(self, rx: mpsc::Receiver<PendingRead>) {
        tokio::select! {
            () = self.serve(rx) => {}
            () = self.refresh_loop() => {}
        }
    }

    /// Runs the background rounds for bounded reads. Never returns.
    async fn refresh_loop(&self) {
        loop {
            self.tracker.wait_until_due().await;
            METRICS.reads.refresh_rounds.inc();
            // The tracker schedules a retry on failure.
            let _ = self.round(Vec::new()).await;
        }
    }

    async fn serve(&self, rx: mpsc::Receiver<PendingRead>) {
        coalesce::run(rx, QUEUE_MAX, |batch| self.serve_batch(batch)).await;
    }

    /// Runs one round and sends its result to every read in `batch`.
    async fn serve_batch(&self, batch: Vec<PendingRead>) {
        let traces = batch.iter().filter_map(|read| read.trace);
        let traces = traces.map(|trace| Bytes::copy_from_slice(&trace.encode())).collect();
        let index = self.round(traces).await;
        match &index {
            Ok(_) => {}
            Err(LeaderError::Timeout) => {
                METRICS.reads.slow_rounds.inc();
            }
            Err(LeaderError::NoLeader | LeaderError::ConnectionLost) => {
                METRICS.reads.failed_rounds.inc();
            }
        }
        for waiter in batch {
            // The reader may have cancelled.
            let _ = waiter.tx.send(index);
        }
    }

    async fn round(&self, traces: Vec<Bytes>) -> Result<u64, LeaderError> {
        let sent = self.tracker.begin();
        // A follower attaches its vote; the leader knows its own. If the vote is not available
        // within a heartbeat interval, the leader requests it if needed.
        let held = if self.leader.is_local() {
            None
        } else {
            timeout(self.raft.timing().heartbeat, self.raft.reads().current_vote())
                .await
                .ok()
                .flatten()
        };
        let held =
            held.map(|VoteReport { voter, term, node }| HeldVote { member: voter.0, term, node });
        let timeout = self.raft.plus_failover(self.timeout);
        let result = self.leader.call_idempotent(ReadIndex { traces, held }, timeout).await;
        let index = result.map(|reply| reply.index);
        self.tracker.end(sent, index.ok(), self.raft.applied().index());
        index
    }
}
