//! Samples of Raft's progress, for the health monitor. Taking one waits neither for the disk nor
//! for openraft's core task, which blocks while it saves a vote.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver;

use super::{
    Leadership, PROMOTE_LAG_MAX, Raft, matched,
    type_config::{log_id_from_open, openraft_index},
};
use orrery_raft_log::LogReader;
use orrery_types::{LogId, MemberId};

/// The state of this member's Raft node at one time.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    pub leadership: Leadership,
    pub voters: BTreeSet<MemberId>,
    /// Time since the leader's last message or, on the leader, since a quorum's last
    /// acknowledgement. Zero on a sole voter.
    pub silence: Duration,
    /// Identifies the log write in progress, if any.
    pub log_batch: Option<u64>,
    /// See [`Raft::queued_log_bytes`].
    pub queued_log_bytes: usize,
    /// The index of the last entry in the log, which may not be durable yet.
    pub last_index: u64,
    pub applied: u64,
    /// Committed entries are in the local log and wait to be applied.
    pub can_apply: bool,
    /// The highest commit index that a leader has announced. The local log may end before it.
    pub committed: u64,
}

/// The state of the control connection to a peer.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkProgress {
    pub is_connected: bool,
    /// Number of messages received from the peer.
    pub replies: u64,
    /// The typical round-trip time, or zero if it is unknown.
    pub round_trip: Duration,
}

/// The leader's view of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Follower {
    pub connected: bool,
    /// Number of entries by which its match index trails the leader's log.
    pub lag: u64,
}

impl Follower {
    /// Returns whether the follower could take over leadership now.
    pub fn is_ready(self) -> bool {
        self.connected && self.lag <= PROMOTE_LAG_MAX
    }
}

impl Raft {
    /// Samples the local progress.
    pub fn progress(&self) -> Progress {
        let leadership = *self.0.leadership.borrow();
        let voters = self.membership().voters();
        let announced = self.with_metrics(|m| m.cluster_committed.as_ref().map(openraft_index));
        let local = self.committed_index();
        let applied = self.0.applied.index();
        let silence = if leadership.leader == Some(self.id()) {
            let acked = self.with_metrics(|metrics| metrics.last_quorum_acked);
            acked.filter(|_| voters.len() > 1).map(|at| openraft::Instant::elapsed(&*at))
        } else {
            self.0.contact.last().map(|at| at.elapsed())
        };
        Progress {
            leadership,
            voters,
            silence: silence.unwrap_or_default(),
            log_batch: self.0.log.pending_batch(),
            queued_log_bytes: self.queued_log_bytes(),
            last_index: self.with_metrics(|metrics| metrics.last_log_index.unwrap_or(0)),
            applied,
            can_apply: local > applied && self.0.snapshot_tasks.is_empty(),
            committed: local.max(announced.unwrap_or(0)),
        }
    }

    /// Returns the bytes of log entries that wait for an earlier write to complete.
    pub fn queued_log_bytes(&self) -> usize {
        self.0.log.queued_bytes()
    }

    /// Returns the term of the latest vote, even while that vote waits for the disk.
    pub fn latest_term(&self) -> u64 {
        self.0.log.state().vote.map_or(0, |vote| vote.term)
    }

    /// Returns the state of all other members, or `None` if this member is not the leader.
    pub fn followers(&self) -> Option<BTreeMap<MemberId, Follower>> {
        let (last, matched) =
            self.with_metrics(|metrics| (metrics.last_log_index, matched(metrics)));
        let last = last.unwrap_or(0);
        let others = matched?.into_iter().filter(|(id, _)| *id != self.0.id);
        let follower = |(id, matched): (MemberId, Option<u64>)| {
            let connected = self.0.peers.connected(id).is_some();
            (id, Follower { connected, lag: last.saturating_sub(matched.unwrap_or(0)) })
        };
        Some(others.map(follower).collect())
    }

    /// Returns the ID of the last entry in the local log.
    pub fn last_entry(&self) -> Option<LogId> {
        let metrics = self.0.supervisor.current().raft.data_metrics();
        metrics.borrow_watched().last_log.as_ref().map(log_id_from_open)
    }

    /// Returns a read handle to the log.
    pub fn log(&self) -> LogReader {
        self.0.log.clone()
    }
}
