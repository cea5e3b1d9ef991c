//! Consensus: openraft combined with Orrery's log, state machine and transport.
//!
//! No other module uses openraft's types. Higher layers use [`Raft`] to propose commands, get a
//! read index, observe the leader and change the membership.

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
mod liveness;
mod local_reads;
mod log_store;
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
pub mod transport;
mod type_config;
mod witness;
mod workers;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::{
    ChangeMembers, async_runtime::watch::WatchReceiver, impls::EmptyNode,
    type_config::alias::WatchReceiverOf,
};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

pub use applied::ApplyProgress;
pub use apply::{ApplyEvent, ApplyListener, EntryType, Outcome, ProposalId};
pub use apply::{changes_access, decode_entry};
pub use clock::WallClock;
pub use divergence::Divergence;
pub use divergence::{is_restored, needs_log};
pub use force_new_cluster::{FORCED_ENTRIES, ForceResult, force_new_cluster};
pub use formats::{Formats, PersistFormat};
pub use frame::PAYLOAD_BYTES_MAX;
pub use handler::RaftHandler;
pub use incoming::RaftService;
pub use leadership::Leadership;
pub use local_reads::LocalReads;
pub use orrery_clocks::{Clocks, Micros, SystemClocks};
pub use progress::{LinkProgress, Progress};
pub use proposal::ProposeError;
pub use read_index::{ReadError, VoteReport};
pub use start::{FirstElection, RaftDeps, StartError};
pub use terms::TermIndex;
pub use ticks::Ticks;
pub use time_index::RevisionTimeIndex;
pub use transport::{PeerError, Peers};
pub use type_config::initial_membership;
pub use workers::{SpawnWorker, Threads, Workers};

use apply::ApplyHandle;
use election::campaign::Candidacy;
pub use election::{campaign::Follower, failure_detector::DetectionFloor};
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
    /// See [`Raft::participants`].
    participants: watch::Receiver<BTreeSet<MemberId>>,
    applied: ApplyProgress,
    peers: Peers,
    snapshots: OutgoingSnapshots,
    snapshot_tasks: TaskTracker,
    candidacy: Candidacy,
    history: HistoryCheck,
    contact: leadership::LeaderContact,
    detector: election::failure_detector::FailureDetector,
    suspicions: election::suspicion::Suspicions,
    log: orrery_raft_log::LogReader,
    retention: log_store::BackupRetentionPoint,
    append_time: log_store::AppendTime,
    batcher: batching::Batcher,
    clock: WallClock,
    reads: Arc<LocalReads>,
}

/// Maximum lag, in entries, at which a learner may become a voter without noticeably delaying
/// commits.
pub const PROMOTE_LAG_MAX: u64 = 1024;

impl Raft {
    pub fn id(&self) -> MemberId {
        self.0.id
    }

    /// Bootstraps the Raft group with `members`. Every initial member may call this with the same
    /// list; it is a no-op on a member that already has a log.
    ///
    /// # Errors
    /// Fails if Raft has stopped.
    pub async fn initialize(&self, members: &[MemberId]) -> Result<(), ReadError> {
        let members: BTreeSet<u64> = members.iter().map(|id| id.0).collect();
        match self.acquire().await.initialize(members).await {
            Ok(()) => Ok(()),
            Err(error) if error.fatal().is_some() => Err(ReadError::Stopped),
            // Already initialized.
            Err(_) => Ok(()),
        }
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
        let is_leader = *self.0.leader.borrow() == Some(self.0.id) && self.voters().len() > 1;
        if !is_leader && !self.is_sending_snapshot() && self.0.snapshot_tasks.is_empty() {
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

    /// Returns the voters of the latest membership, including both halves of a joint configuration.
    pub fn voters(&self) -> BTreeSet<MemberId> {
        self.with_metrics(|metrics| metrics.membership_config.voter_ids().map(MemberId).collect())
    }

    /// Subscribes to the members whose messages are accepted: those in the last applied membership,
    /// and those in a later one that may not commit.
    pub fn participants(&self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.0.participants.clone()
    }

    /// Returns whether `members` form a quorum.
    pub fn is_quorum(&self, members: &BTreeSet<MemberId>) -> bool {
        let count = |voters: &BTreeSet<u64>| {
            voters.iter().filter(|voter| members.contains(&MemberId(**voter))).count()
        };
        self.with_metrics(|metrics| {
            let mut sets = metrics.membership_config.membership().get_joint_config().iter();
            sets.all(|voters| count(voters) * 2 > voters.len())
        })
    }

    /// Returns how long this member has been without a leader.
    pub fn leaderless_for(&self) -> Duration {
        self.0.contact.leaderless_for()
    }

    /// Returns whether the membership is a joint configuration.
    pub fn is_joint(&self) -> bool {
        self.with_metrics(|metrics| {
            metrics.membership_config.membership().get_joint_config().len() > 1
        })
    }

    /// Returns whether this member is a voter.
    pub fn is_voter(&self) -> bool {
        self.with_metrics(|metrics| {
            metrics.membership_config.voter_ids().any(|id| id == self.0.id.0)
        })
    }

    pub fn learners(&self) -> BTreeSet<MemberId> {
        let learners = |metrics: &OpenMetrics| {
            metrics.membership_config.membership().non_write_voter_ids().map(MemberId).collect()
        };
        self.with_metrics(learners)
    }

    /// Returns whether the learner has 90% of the leader's log, as etcd requires for promotion, or
    /// `None` if this member is not the leader.
    pub fn learner_is_ready(&self, id: MemberId) -> Option<bool> {
        let (last, matched) =
            self.with_metrics(|metrics| (metrics.last_log_index, matched(metrics)));
        let last = last.unwrap_or(0);
        let matched = matched?.get(&id).copied().flatten();
        Some(matched.is_some_and(|matched| matched.saturating_mul(10) >= last.saturating_mul(9)))
    }

    /// Returns the members that are close enough to the leader's log to vote. Empty if this member
    /// is not the leader.
    pub fn caught_up(&self) -> BTreeSet<MemberId> {
        let (last, matched) =
            self.with_metrics(|metrics| (metrics.last_log_index, matched(metrics)));
        let (last, Some(matched)) = (last.unwrap_or(0), matched) else { return BTreeSet::new() };
        let near = |index: &Option<u64>| index.is_some_and(|i| i + PROMOTE_LAG_MAX >= last);
        matched.into_iter().filter(|(_, index)| near(index)).map(|(id, _)| id).collect()
    }

    /// Adds a learner and waits for the change to commit.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or another change is in progress.
    pub async fn add_learner(&self, id: MemberId) -> Result<(), ChangeError> {
        let instance = self.acquire().await.release();
        let added = instance.raft.add_learner(id.0, EmptyNode {}, false).await;
        added.map(drop).map_err(|error| ChangeError(error.to_string()))
    }

    /// Promotes a learner and waits for the change to commit.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or another change is in progress.
    pub async fn add_voter(&self, id: MemberId) -> Result<(), ChangeError> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id.0]))).await
    }

    /// Removes a member and waits for the change to commit.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or another change is in progress.
    pub async fn remove(&self, id: MemberId) -> Result<(), ChangeError> {
        let ids = BTreeSet::from([id.0]);
        if self.voters().contains(&id) {
            self.change(ChangeMembers::RemoveVoters(ids)).await
        } else {
            self.change(ChangeMembers::RemoveNodes(ids)).await
        }
    }

    /// Waits until a non-joint membership in which the voter status of `id` equals `votes` is
    /// applied locally. From then on its quorum applies, whichever member stops. Returns `None` if
    /// Raft stops first.
    ///
    /// A member does not wait to apply its own removal, which the remaining members commit.
    pub async fn wait_voter_status(&self, id: MemberId, votes: bool) -> Option<()> {
        self.wait_metrics(|metrics| {
            let membership = &metrics.membership_config;
            let applied = metrics.last_applied.as_ref();
            let is_applied = applied >= membership.log_id().as_ref() || (id == self.0.id && !votes);
            let is_joint = membership.membership().get_joint_config().len() > 1;
            let is_voter = membership.voter_ids().any(|voter| voter == id.0);
            (is_applied && !is_joint && is_voter == votes).then_some(())
        })
        .await
    }

    /// Leaves a joint configuration that a previous leader did not complete, and waits for the
    /// change to commit.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or another change is in progress.
    pub async fn leave_joint(&self) -> Result<(), ChangeError> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    async fn change(&self, change: ChangeMembers<u64, EmptyNode>) -> Result<(), ChangeError> {
        let instance = self.acquire().await.release();
        let changed = instance.raft.change_membership(change, false).await;
        changed.map(drop).map_err(|error| ChangeError(error.to_string()))
    }

    /// Transfers leadership to voter `to` once it has caught up, and waits until it is the leader.
    ///
    /// # Errors
    /// Fails if `to` does not take over within `timeout`. The next election then decides the
    /// leader.
    pub async fn transfer_leader(
        &self,
        to: MemberId,
        timeout: Duration,
    ) -> Result<(), ChangeError> {
        if self.0.peers.connected(to).is_none() {
            return Err(ChangeError(format!("{to} is not connected")));
        }
        let deadline = Instant::now() + timeout;
        let term = self.latest_term();
        self.wait_caught_up(to, deadline).await?;
        let transfer = {
            // Await first, so that cancellation cannot record a transfer that was never started.
            let raft = self.acquire().await;
            self.record_transfer(to);
            raft.trigger().transfer_leader(to.0).await
        };
        transfer.map_err(|error| ChangeError(error.to_string()))?;
        match tokio::time::timeout_at(deadline, self.wait_for_successor(term)).await {
            Ok(Some(leader)) if leader == to => Ok(()),
            Ok(Some(_)) => Err(ChangeError(format!("another member took over instead of {to}"))),
            Ok(None) | Err(_) => Err(ChangeError(format!("{to} did not take over in time"))),
        }
    }

    /// Waits until voter `id` has all entries that exist now. A transfer must not start earlier,
    /// because it blocks writes. Newer entries arrive at about the same time as the transfer
    /// request.
    async fn wait_caught_up(&self, id: MemberId, deadline: Instant) -> Result<(), ChangeError> {
        let target = self.with_metrics(|metrics| metrics.last_log_index.unwrap_or(0));
        let synced = self.wait_metrics(|metrics| {
            let last = metrics.last_log_index.unwrap_or(0);
            let matched = matched(metrics)?.get(&id).copied().flatten()?;
            (matched >= target && matched + TRANSFER_LAG_MAX >= last).then_some(())
        });
        match tokio::time::timeout_at(deadline, synced).await {
            Ok(Some(())) => Ok(()),
            Ok(None) | Err(_) => Err(ChangeError(format!("{id} did not catch up"))),
        }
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

    /// Returns the best leadership transfer target: the connected non-witness voter with the
    /// longest log. Returns `None` if this member is not the leader or there is no such voter.
    pub fn transferee(&self) -> Option<MemberId> {
        let voters = self.voters();
        let matched = self.with_metrics(matched)?;
        let can_lead = |id: MemberId| {
            let votes = voters.contains(&id) && !self.is_witness(id);
            votes && id != self.0.id && self.0.peers.connected(id).is_some()
        };
        let others = matched.into_iter().filter(|(id, _)| can_lead(*id));
        others.max_by_key(|(_, matched)| *matched).map(|(id, _)| id)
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

/// Maximum lag, in entries, of the target when a leadership transfer starts; under load it is never
/// zero. The entries are in flight, no new ones follow, and the target waits for them before it
/// campaigns.
const TRANSFER_LAG_MAX: u64 = 1024;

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
