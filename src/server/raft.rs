//! Consensus: openraft with our log, our state machine and our connections.
//!
//! The only module that names openraft's types. The layer above sees [`Raft`]: propose commands,
//! get a read index, know the leader, change the membership.

mod applied;
mod apply;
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
mod log_store;
pub mod message;
mod metrics;
mod outgoing;
mod participants;
mod proposal;
mod purge;
mod read_index;
mod runtime;
mod snapshot;
mod start;
mod supervisor;
mod terms;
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

pub use applied::Applied;
pub(crate) use apply::decode_logged;
pub use apply::{Content, Notice, Origin, Outcome, Outlet};
pub use clock::WallClock;
pub use divergence::Divergence;
pub use force_new_cluster::{FORCED_ENTRIES, Forced, force_new_cluster};
pub use formats::{Formats, Note};
pub use frame::PAYLOAD_BYTES_MAX;
pub(crate) use handler::Answering;
pub use incoming::Incoming;
pub use leadership::Leadership;
pub use proposal::ProposeError;
pub use read_index::{Held, ReadError};
pub use start::{FirstElection, Parts, StartError};
pub use terms::Terms;
pub use time_index::Timeline;
pub use transport::{PeerError, Peers};
pub use type_config::founding_membership;
pub use workers::{Threads, Workers};

use apply::ApplyHandle;
pub use base::types::Timing;
use base::{sync::watch, types::MemberId};
use election::campaign::Candidacy;
pub(crate) use election::campaign::Follower;
pub(crate) use history_check::HistoryCheck;
use snapshot::outgoing::Pictures;
use supervisor::{Call, Runs};
use type_config::{TypeConfig, openraft_index};

type OpenRaft = openraft::Raft<TypeConfig, ApplyHandle>;
type OpenMetrics = openraft::RaftMetrics<TypeConfig>;
type MetricsReceiver = WatchReceiverOf<TypeConfig, OpenMetrics>;

/// A running member of the Raft group. Clones share it.
#[derive(Clone)]
pub struct Raft(Arc<Shared>);

struct Shared {
    id: MemberId,
    runs: Runs,
    leadership: watch::Receiver<Leadership>,
    leader: watch::Receiver<Option<MemberId>>,
    /// See [`Raft::participants`].
    participants: watch::Receiver<BTreeSet<MemberId>>,
    applied: Applied,
    peers: Peers,
    pictures: Pictures,
    snapshots_received: TaskTracker,
    candidacy: Candidacy,
    history: HistoryCheck,
    heard: leadership::Heard,
    silence: election::failure_detector::Silence,
    log: base::log::Meter,
    kept: log_store::Kept,
    clock: WallClock,
}

/// How close to the leader's log a learner must be to become a voter, in entries: near enough that
/// the quorum does not wait for it noticeably.
pub(crate) const CAUGHT_UP_WITHIN: u64 = 1024;

impl Raft {
    pub fn id(&self) -> MemberId {
        self.0.id
    }

    /// Makes this the first membership of a new group. Every founding member may call it, with the
    /// same members; a member that already has a log ignores it.
    ///
    /// # Errors
    /// Raft has stopped.
    pub async fn initialize(&self, members: &[MemberId]) -> Result<(), ReadError> {
        let members: BTreeSet<u64> = members.iter().map(|id| id.0).collect();
        match self.open().await.initialize(members).await {
            Ok(()) => Ok(()),
            Err(error) if error.fatal().is_some() => Err(ReadError::Stopped),
            // It has already been initialized.
            Err(_) => Ok(()),
        }
    }

    /// openraft, for one call.
    async fn open(&self) -> Call {
        self.0.runs.call().await
    }

    /// The timing in force here.
    pub fn timing(&self) -> Timing {
        self.0.runs.timing()
    }

    /// This time plus two election timeouts: a caller that waits this long outlasts a change of
    /// leader.
    pub fn with_elections(&self, time: Duration) -> Duration {
        time + self.timing().election * 2
    }

    /// The usual round trip to the voter that is farthest from here; `None` if none is known.
    pub(crate) fn longest_round_trip(&self) -> Option<Duration> {
        self.voters().into_iter().filter_map(|id| self.0.peers.round_trip(id)).max()
    }

    /// Switches to another timing if this member can be spared: not while it leads others, nor
    /// while a snapshot is under way, which would start again. Returns whether the timing is in
    /// force.
    pub(crate) async fn adopt(&self, timing: Timing) -> bool {
        let leads = *self.0.leader.borrow() == Some(self.0.id) && self.voters().len() > 1;
        if !leads && !self.is_sending_snapshot() && self.0.snapshots_received.is_empty() {
            self.restart(timing).await;
        }
        self.timing() == timing
    }

    /// Restarts openraft with this timing once it has answered all open requests. New ones wait
    /// meanwhile.
    pub(crate) async fn restart(&self, timing: Timing) {
        self.0.runs.replace(timing).await;
    }

    /// The current leader and term; changes are announced.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.clone()
    }

    /// The current leader, without the term.
    pub fn leader(&self) -> watch::Receiver<Option<MemberId>> {
        self.0.leader.clone()
    }

    /// Whether this member leads.
    pub fn leads(&self) -> bool {
        self.0.leadership.borrow().leader == Some(self.0.id)
    }

    /// How far this member has applied the log.
    pub fn applied(&self) -> &Applied {
        &self.0.applied
    }

    /// Index of the newest entry that this member knows to be committed; 0 before the first.
    pub fn committed_index(&self) -> u64 {
        let committed =
            |metrics: &OpenMetrics| metrics.local_committed.as_ref().map(openraft_index);
        self.look(committed).unwrap_or(0).max(self.0.applied.index())
    }

    /// Whether Raft has ended, by order or by an error; nothing will be answered any more.
    pub fn is_stopped(&self) -> bool {
        self.0.runs.is_ended()
    }

    /// Returns when Raft has ended, with the reason.
    pub async fn stopped(&self) -> String {
        // The metrics would wake the caller several times for each write; this changes seldom, and
        // is closed once Raft has ended.
        let _ = self.leadership().wait_for(|_| false).await;
        let ended = |metrics: &OpenMetrics| {
            let reason = metrics.running_state.as_ref().err()?;
            self.is_stopped().then(|| reason.to_string())
        };
        self.until(ended).await.unwrap_or_else(|| "Raft has ended".into())
    }

    /// Returns the reason once this member must exit: Raft has ended, or the log cannot be written.
    /// openraft notices the latter only at its next append or vote, which may never come.
    pub async fn failed(&self) -> String {
        /// If openraft was waiting for the write, it reports the failure itself, with the entry.
        const GRACE: Duration = Duration::from_millis(500);
        let log = async {
            let error = self.0.log.failed().await;
            tokio::time::sleep(GRACE).await;
            format!("failed to write the Raft log: {error}")
        };
        tokio::select! {
            biased;
            reason = self.stopped() => reason,
            reason = log => reason,
        }
    }

    /// Returns once this member's data is known not to be the cluster's history. It has stopped
    /// voting and following by then, and must end.
    pub async fn diverged(&self) -> Divergence {
        self.0.history.divergence().await
    }

    /// The check behind [`Raft::diverged`].
    pub(crate) fn history(&self) -> &HistoryCheck {
        &self.0.history
    }

    /// Voters of the newest membership; of a joint one, both halves.
    pub fn voters(&self) -> BTreeSet<MemberId> {
        self.look(|metrics| metrics.membership_config.voter_ids().map(MemberId).collect())
    }

    /// The members whose messages still count: all in the newest membership that was applied here,
    /// and all in a later one that may yet fail. Changes are announced.
    pub fn participants(&self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.0.participants.clone()
    }

    /// Whether these members could elect a leader by themselves.
    pub(crate) fn is_quorum(&self, members: &BTreeSet<MemberId>) -> bool {
        let among = |voters: &BTreeSet<u64>| {
            voters.iter().filter(|voter| members.contains(&MemberId(**voter))).count()
        };
        self.look(|metrics| {
            let mut sets = metrics.membership_config.membership().get_joint_config().iter();
            sets.all(|voters| among(voters) * 2 > voters.len())
        })
    }

    /// How long this member has known of no leader.
    pub(crate) fn leaderless_for(&self) -> Duration {
        self.0.heard.leaderless_for()
    }

    /// Whether one set of voters is about to replace another.
    pub(crate) fn is_joint(&self) -> bool {
        self.look(|metrics| metrics.membership_config.membership().get_joint_config().len() > 1)
    }

    /// Whether this member votes.
    pub fn is_voter(&self) -> bool {
        self.look(|metrics| metrics.membership_config.voter_ids().any(|id| id == self.0.id.0))
    }

    pub fn learners(&self) -> BTreeSet<MemberId> {
        let learners = |metrics: &OpenMetrics| {
            metrics.membership_config.membership().learner_ids().map(MemberId).collect()
        };
        self.look(learners)
    }

    /// Whether the learner has nine tenths of the leader's log, as etcd requires before a
    /// promotion. `None` if this member does not lead.
    pub fn learner_is_ready(&self, id: MemberId) -> Option<bool> {
        let (last, matched) = self.look(|metrics| (metrics.last_log_index, matched(metrics)));
        let (last, matched) = (last.unwrap_or(0), matched?.get(&id).copied().flatten());
        Some(matched.is_some_and(|matched| matched.saturating_mul(10) >= last.saturating_mul(9)))
    }

    /// Learners close enough to the leader's log to vote. Empty if this member does not lead.
    pub(crate) fn caught_up(&self) -> BTreeSet<MemberId> {
        let (last, matched) = self.look(|metrics| (metrics.last_log_index, matched(metrics)));
        let (last, Some(matched)) = (last.unwrap_or(0), matched) else { return BTreeSet::new() };
        let near = |index: &Option<u64>| index.is_some_and(|at| at + CAUGHT_UP_WITHIN >= last);
        matched.into_iter().filter(|(_, index)| near(index)).map(|(id, _)| id).collect()
    }

    /// Adds a learner, and returns once that is committed.
    ///
    /// # Errors
    /// Not the leader, or another change is under way.
    pub async fn add_learner(&self, id: MemberId) -> Result<(), ChangeFailed> {
        let run = self.open().await.leave();
        let added = run.open.add_learner(id.0, EmptyNode {}, false).await;
        added.map(drop).map_err(|error| ChangeFailed(error.to_string()))
    }

    /// Makes a learner a voter, and returns once that is committed.
    ///
    /// # Errors
    /// Not the leader, or another change is under way.
    pub async fn add_voter(&self, id: MemberId) -> Result<(), ChangeFailed> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id.0]))).await
    }

    /// Removes a member, and returns once that is committed.
    ///
    /// # Errors
    /// Not the leader, or another change is under way.
    pub async fn remove(&self, id: MemberId) -> Result<(), ChangeFailed> {
        let ids = BTreeSet::from([id.0]);
        if self.voters().contains(&id) {
            self.change(ChangeMembers::RemoveVoters(ids)).await
        } else {
            self.change(ChangeMembers::RemoveNodes(ids)).await
        }
    }

    /// Waits until a member is a voter, or is none, in a membership that has been applied here:
    /// whichever member stops after that, the quorum is that of this membership. `None` if Raft
    /// ends first.
    ///
    /// This member need not see its own removal applied: the others decide that.
    pub(crate) async fn until_voter(&self, id: MemberId, votes: bool) -> Option<()> {
        self.until(|metrics| {
            let (membership, applied) = (&metrics.membership_config, metrics.last_applied.as_ref());
            let is_applied = applied >= membership.log_id().as_ref() || (id == self.0.id && !votes);
            let is_joint = membership.membership().get_joint_config().len() > 1;
            let is_voter = membership.voter_ids().any(|voter| voter == id.0);
            (is_applied && !is_joint && is_voter == votes).then_some(())
        })
        .await
    }

    /// Completes a change of voters whose leader was lost half-way, and returns once that is
    /// committed.
    ///
    /// # Errors
    /// Not the leader, or another change is under way.
    pub(crate) async fn finish_change(&self) -> Result<(), ChangeFailed> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    async fn change(&self, change: ChangeMembers<u64, EmptyNode>) -> Result<(), ChangeFailed> {
        let run = self.open().await.leave();
        let changed = run.open.change_membership(change, false).await;
        changed.map(drop).map_err(|error| ChangeFailed(error.to_string()))
    }

    /// Hands leadership to a voter that has the whole log, and returns once it leads.
    ///
    /// # Errors
    /// It did not take over in time; the winner of the next election leads.
    pub async fn transfer_leader(
        &self,
        to: MemberId,
        timeout: Duration,
    ) -> Result<(), ChangeFailed> {
        if self.0.peers.connected(to).is_none() {
            return Err(ChangeFailed(format!("{to} is not connected")));
        }
        let deadline = Instant::now() + timeout;
        self.until_caught_up(to, deadline).await?;
        let transfer = {
            // First, so that a cancelled call does not leave an order noted that was never given.
            let open = self.open().await;
            self.note_order(to);
            open.trigger().transfer_leader(to.0).await
        };
        transfer.map_err(|error| ChangeFailed(error.to_string()))?;
        let mut leadership = self.leadership();
        let other = |leader: MemberId| leader != self.0.id;
        let taken = leadership.wait_for(|now| now.leader.is_some_and(other));
        match tokio::time::timeout_at(deadline, taken).await {
            Ok(Ok(now)) if now.leader == Some(to) => Ok(()),
            Ok(Ok(_)) => Err(ChangeFailed(format!("another member took over instead of {to}"))),
            Ok(Err(_)) | Err(_) => Err(ChangeFailed(format!("{to} did not take over in time"))),
        }
    }

    /// Waits until a voter has all current entries: only then may it be told to take over, since
    /// openraft never takes the order back. Newer entries reach it at about the same time as the
    /// order.
    async fn until_caught_up(&self, id: MemberId, deadline: Instant) -> Result<(), ChangeFailed> {
        let now = self.look(|metrics| metrics.last_log_index.unwrap_or(0));
        let level = self.until(|metrics| {
            let last = metrics.last_log_index.unwrap_or(0);
            let matched = matched(metrics)?.get(&id).copied().flatten()?;
            (matched >= now && matched + TRANSFER_LAG_MAX >= last).then_some(())
        });
        match tokio::time::timeout_at(deadline, level).await {
            Ok(Some(())) => Ok(()),
            Ok(None) | Err(_) => Err(ChangeFailed(format!("{id} does not catch up"))),
        }
    }

    /// Waits until `found` finds something in openraft's metrics; `None` if Raft ends first.
    async fn until<T>(&self, found: impl Fn(&OpenMetrics) -> Option<T>) -> Option<T> {
        let mut run = self.0.runs.now();
        loop {
            let mut metrics = run.metrics.clone();
            loop {
                // Held no longer than this line: openraft waits while its metrics are borrowed.
                let it = found(&metrics.borrow_and_update());
                if it.is_some() {
                    return it;
                }
                if metrics.changed().await.is_err() {
                    break;
                }
            }
            run = self.0.runs.after(&run).await?;
        }
    }

    fn look<T>(&self, look: impl FnOnce(&OpenMetrics) -> T) -> T {
        self.0.runs.look(look)
    }

    /// The member that should lead when this one stops: of the connected voters that hold keys, the
    /// one with the longest log. `None` if this member does not lead, or is the only voter.
    pub fn successor(&self) -> Option<MemberId> {
        let (voters, matched) = (self.voters(), self.look(matched)?);
        let can_lead = |id: MemberId| {
            let votes = voters.contains(&id) && !self.is_witness(id);
            votes && id != self.0.id && self.0.peers.connected(id).is_some()
        };
        let others = matched.into_iter().filter(|(id, _)| can_lead(*id));
        others.max_by_key(|(_, matched)| *matched).map(|(id, _)| id)
    }

    /// The connections to other members.
    pub(crate) fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// Ends Raft on this member. Leadership should have been handed over before.
    pub async fn shut_down(&self) {
        self.0.runs.end().await;
        self.0.applied.close();
    }
}

/// Entries that the target of a transfer may lack when it is told to take over. They are on their
/// way to it, no new ones follow, and it waits for them before it obeys; under load a voter always
/// lacks some.
const TRANSFER_LAG_MAX: u64 = 1024;

/// A change that Raft did not carry out, in openraft's words, for the log.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ChangeFailed(String);

/// The newest index that each member is known to hold; `None` if this member does not lead.
fn matched(metrics: &OpenMetrics) -> Option<BTreeMap<MemberId, Option<u64>>> {
    let replication = metrics.replication.as_ref()?;
    let index = |id: &Option<_>| id.as_ref().map(openraft_index);
    Some(replication.iter().map(|(id, matching)| (MemberId(*id), index(matching))).collect())
}
