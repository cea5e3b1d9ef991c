//! Consensus: openraft combined with Orrery's log, state machine and transport.
//!
//! No other module uses openraft's types. [`Raft`] has the leader, the timing and the progress, and a
//! handle for each other subject: [`Proposals`], [`Reads`], [`Configuration`], [`Elections`],
//! [`Transfers`], [`Retention`] and [`Links`].

mod applied;
mod apply;
mod batching;
mod clock;
mod config;
mod connectivity;
mod divergence;
mod election;
mod force_new_cluster;
mod formats;
pub mod frame;
mod handler;
mod history_check;
mod incoming;
mod leadership;
mod local_reads;
mod log_store;
mod membership;
pub mod message;
mod metrics;
mod outgoing;
mod participants;
mod prefetch;
mod progress;
mod proposal;
mod purge;
mod read_index;
mod runtime;
mod snapshot;
mod start;
mod supervisor;
mod terms;
mod ticks;
mod time_index;
mod traces;
mod transfer;
pub mod transport;
mod type_config;
mod witness;
mod workers;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::{async_runtime::watch::WatchReceiver, type_config::alias::WatchReceiverOf};
use tokio_util::task::TaskTracker;

pub use applied::ApplyProgress;
pub use apply::{ApplyEvent, ApplyListener, EntryType, Outcome, ProposalId};
pub use apply::{changes_access, decode_entry};
pub use clock::WallClock;
pub use connectivity::Links;
pub use divergence::{Divergence, is_restored, needs_log};
pub use election::{DetectionFloor, Elections};
pub use force_new_cluster::{FORCED_ENTRIES, ForceResult, force_new_cluster};
pub use formats::{Formats, PersistFormat};
pub use frame::PAYLOAD_BYTES_MAX;
pub use handler::RaftHandler;
pub use incoming::RaftService;
pub use leadership::Leadership;
pub use local_reads::LocalReads;
pub use membership::{Configuration, PROMOTE_LAG_MAX};
pub use orrery_clocks::{Clocks, Micros, SystemClocks};
pub use progress::{Follower, LinkProgress, Progress};
pub use proposal::{Proposals, ProposeError};
pub use purge::Retention;
pub use read_index::{ReadError, Reads, VoteReport};
pub use start::{FirstElection, RaftDeps, StartError};
pub use terms::TermIndex;
pub use ticks::Ticks;
pub use time_index::RevisionTimeIndex;
pub use transfer::Transfers;
pub use transport::{PeerError, Peers};
pub use type_config::initial_membership;
pub use workers::{SpawnWorker, Threads, Workers};

use apply::ApplyHandle;
pub(crate) use history_check::HistoryCheck;
use orrery_concurrency::watch;
use orrery_types::MemberId;
pub use orrery_types::Timing;
use snapshot::outgoing::OutgoingSnapshots;
use supervisor::{RaftGuard, RaftSupervisor};
use type_config::{TypeConfig, openraft_index};

type OpenRaft = openraft::Raft<TypeConfig, ApplyHandle>;
type OpenMetrics = openraft::RaftMetrics<TypeConfig>;
type MetricsReceiver = WatchReceiverOf<TypeConfig, OpenMetrics>;

/// Handle to the local Raft node. Cheap to clone.
#[derive(Clone)]
pub struct Raft(Arc<Inner>);

struct Inner {
    id: MemberId,
    supervisor: RaftSupervisor,
    leadership: watch::Receiver<Leadership>,
    leader: watch::Receiver<Option<MemberId>>,
    election: watch::Receiver<leadership::ElectionState>,
    /// See [`Configuration::participants`].
    participants: watch::Receiver<BTreeSet<MemberId>>,
    applied: ApplyProgress,
    peers: Peers,
    snapshots: OutgoingSnapshots,
    snapshot_tasks: TaskTracker,
    elections: election::ElectionTracker,
    transfers: transfer::TransferState,
    witnesses: membership::Witnesses,
    history: HistoryCheck,
    contact: leadership::LeaderContact,
    log: orrery_raft_log::LogReader,
    retention: log_store::BackupRetentionPoint,
    append_time: log_store::AppendTime,
    batcher: batching::Batcher,
    clock: WallClock,
    reads: Arc<LocalReads>,
}

impl Raft {
    pub fn id(&self) -> MemberId {
        self.0.id
    }

    /// Acquires the current openraft instance for one call.
    async fn acquire(&self) -> RaftGuard {
        self.0.supervisor.acquire().await
    }

    /// Returns the active heartbeat interval and election timeout.
    pub fn timing(&self) -> Timing {
        self.0.supervisor.timing()
    }

    /// Adds 2 election timeouts to `time`, so that a timeout outlasts a leader change.
    pub fn plus_failover(&self, time: Duration) -> Duration {
        time + self.timing().election * 2
    }

    /// Switches to `timing` unless this member leads other voters or a snapshot transfer is in
    /// progress, which the restart would abort. Returns whether `timing` is active.
    pub async fn try_set_timing(&self, timing: Timing) -> bool {
        let is_leader =
            *self.0.leader.borrow() == Some(self.0.id) && self.membership().voters().len() > 1;
        if !is_leader && !self.retention().is_sending_snapshot() && self.0.snapshot_tasks.is_empty()
        {
            self.restart(timing).await;
        }
        self.timing() == timing
    }

    /// Restarts openraft with `timing` once in-flight calls have completed. New calls wait.
    pub async fn restart(&self, timing: Timing) {
        self.0.supervisor.replace(timing).await;
    }

    /// Subscribes to the current leader and term.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.clone()
    }

    /// Subscribes to the current leader, ignoring term changes.
    pub fn leader(&self) -> watch::Receiver<Option<MemberId>> {
        self.0.leader.clone()
    }

    /// Returns whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        self.0.leadership.borrow().leader == Some(self.0.id)
    }

    /// Returns this member's apply progress.
    pub fn applied(&self) -> &ApplyProgress {
        &self.0.applied
    }

    /// Returns the commit index known to this member, or 0 if there is none.
    pub fn committed_index(&self) -> u64 {
        let committed =
            |metrics: &OpenMetrics| metrics.local_committed.as_ref().map(openraft_index);
        self.with_metrics(committed).unwrap_or(0).max(self.0.applied.index())
    }

    /// Returns whether Raft has stopped, by shutdown or by a fatal error.
    pub fn is_stopped(&self) -> bool {
        self.0.supervisor.is_stopped()
    }

    /// Waits until Raft has stopped, and returns the reason.
    pub async fn stopped(&self) -> String {
        // The metrics change several times per write. The leadership channel rarely changes, and
        // closes when Raft stops.
        let _ = self.leadership().wait_for(|_| false).await;
        let fatal = |metrics: &OpenMetrics| {
            let reason = metrics.running_state.as_ref().err()?;
            self.is_stopped().then(|| reason.to_string())
        };
        self.wait_metrics(fatal).await.unwrap_or_else(|| "Raft has stopped".into())
    }

    /// Waits until Raft stops or a log write fails, and returns the reason; the member must then
    /// exit. openraft only notices a log failure at its next append or vote, which may never come.
    pub async fn failed(&self) -> String {
        /// Lets openraft report the failure first, with the entry, if it was awaiting the write.
        const GRACE: Duration = Duration::from_millis(500);
        let log = async {
            let error = self.0.log.wait_failure().await;
            tokio::time::sleep(GRACE).await;
            format!("failed to write the Raft log: {error}")
        };
        tokio::select! {
            biased;
            reason = self.stopped() => reason,
            reason = log => reason,
        }
    }

    /// Waits until this member's data is found to diverge from the cluster's history. By then it
    /// has stopped voting and accepting entries, and it must exit.
    pub async fn diverged(&self) -> Divergence {
        self.0.history.wait_diverged().await
    }

    /// Returns the checker behind [`Raft::diverged`].
    pub fn history(&self) -> &HistoryCheck {
        &self.0.history
    }

    /// Returns how long this member has been without a leader.
    pub fn leaderless_for(&self) -> Duration {
        self.0.contact.leaderless_for()
    }

    /// Waits until `f` returns `Some` for openraft's metrics. Returns `None` if Raft stops first.
    async fn wait_metrics<T>(&self, f: impl Fn(&OpenMetrics) -> Option<T>) -> Option<T> {
        let mut instance = self.0.supervisor.current();
        loop {
            let mut metrics = instance.metrics.clone();
            loop {
                // Keep the borrow to this statement: it blocks openraft.
                let result = f(&metrics.borrow_and_update());
                if result.is_some() {
                    return result;
                }
                if metrics.changed().await.is_err() {
                    break;
                }
            }
            instance = self.0.supervisor.successor(&instance).await?;
        }
    }

    fn with_metrics<T>(&self, f: impl FnOnce(&OpenMetrics) -> T) -> T {
        self.0.supervisor.with_metrics(f)
    }

    /// Returns the clock with which this member timestamps commands as leader.
    pub fn clock(&self) -> &WallClock {
        &self.0.clock
    }

    /// Returns the timer for periodic jobs.
    pub fn ticks(&self) -> Ticks {
        self.0.peers.ticks()
    }

    /// Returns the peer transport.
    pub fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// Shuts down the local Raft node. Leadership should be transferred first.
    pub async fn shut_down(&self) {
        self.0.supervisor.shutdown().await;
        self.0.applied.close();
    }
}

/// A failed membership change or leadership transfer, with a message for the log.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ChangeError(String);

/// Returns the match index of each member, or `None` if this member is not the leader.
fn matched(metrics: &OpenMetrics) -> Option<BTreeMap<MemberId, Option<u64>>> {
    let replication = metrics.replication.as_ref()?;
    let index = |id: &Option<_>| id.as_ref().map(openraft_index);
    Some(replication.iter().map(|(id, matching)| (MemberId(*id), index(matching))).collect())
}
