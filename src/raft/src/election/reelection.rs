//! Reelection of a leader that a losing candidate has deposed.
//!
//! openraft orders the votes of one term by member ID. A candidate that has lost, and has a higher
//! ID than the winner, therefore rejects the winner's entries, and the winner steps down. That is
//! common at bootstrap, where each member campaigns as it starts. The cluster would then have no
//! leader until an election timeout.

use tokio::time::timeout;
use tracing::info;

use super::{campaign::ELECTION_HEARTBEATS, forced_term::NO_CANDIDATE};
use crate::{
    Elections,
    type_config::{log_id_from_open, vote_from_open},
};
use orrery_types::{LogId, MemberId, Vote};

impl Elections<'_> {
    /// Campaigns whenever a candidate of this leader's own term deposes it. Runs until Raft stops.
    pub(crate) async fn run_reelection(self) {
        // The cluster may have had other elections since the vote that this member starts with.
        let Some(mut last) = self.wait_vote(|_| true).await else { return };
        while let Some(vote) = self.wait_vote(move |vote| vote != last).await {
            last = vote;
            if self.is_deposed_by(vote) && self.has_lost(vote).await {
                self.campaign_against(vote).await;
            }
        }
    }

    /// Returns whether `vote` is for another candidate in a term that this member has led.
    fn is_deposed_by(self, vote: Vote) -> bool {
        !vote.committed
            && ![self.raft.id().0, NO_CANDIDATE].contains(&vote.node)
            && self.is_own_entry(self.raft.last_entry(), vote.term)
    }

    fn is_own_entry(self, entry: Option<LogId>, term: u64) -> bool {
        entry.is_some_and(|entry| entry.term == term && entry.node == self.raft.id().0)
    }

    /// Returns whether the candidate of `rival` has lost, once that is known.
    async fn has_lost(self, rival: Vote) -> bool {
        // It cannot win once a quorum has an entry of this leader.
        let committed = self.raft.with_metrics(|metrics| metrics.local_committed);
        if self.is_own_entry(committed.as_ref().map(log_id_from_open), rival.term) {
            return true;
        }
        // Otherwise it would announce a victory, unless it is cut off from this member.
        let election = self.raft.timing().heartbeat * ELECTION_HEARTBEATS;
        let is_silent = timeout(election, self.wait_vote(move |vote| vote != rival)).await.is_err();
        is_silent && self.raft.0.peers.connected(MemberId(rival.node)).is_some()
    }

    async fn campaign_against(self, rival: Vote) {
        let raft = self.raft.acquire().await;
        // A newer vote is not reported until it is on disk.
        let vote = raft.with_raft_state(|state| vote_from_open(state.vote_ref())).await;
        if vote.is_ok_and(|vote| vote == rival) && self.may_campaign() && !self.is_log_stalled() {
            info!(term = rival.term, "deposed by a losing candidate; campaigning again");
            // Followers would reject a pre-vote, but grant their own leader a vote. An error means
            // that Raft has stopped, which is reported elsewhere.
            let _ = raft.trigger().elect(false).await;
        }
    }
}
