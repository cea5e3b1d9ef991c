//! Reelection of a leader that a losing candidate has deposed.
//!
//! openraft orders the votes of one term by member ID. A candidate that has lost, and has a higher
//! ID than the winner, therefore rejects the winner's entries, and the winner steps down. That is
//! common at bootstrap, where each member campaigns as it starts. The cluster would then have no
//! leader until an election timeout.

use tokio::time::timeout;
use tracing::info;

use super::campaign::ELECTION_HEARTBEATS;
use crate::{Raft, type_config::log_id_from_open};
use base::types::{LogId, Vote};

impl Raft {
    /// Campaigns whenever a candidate of this leader's own term deposes it. Runs until Raft stops.
    pub(crate) async fn run_reelection(self) {
        let id = self.id().0;
        let is_rival = |vote: Vote| !vote.committed && vote.node != id;
        while let Some(rival) = self.wait_vote(is_rival).await {
            let superseded = || self.wait_vote(move |vote| vote != rival);
            let is_own = |entry: LogId| (entry.term, entry.node) == (rival.term, id);
            if self.last_entry().is_some_and(is_own) && self.may_campaign() {
                // Until a quorum has an entry of this leader, the rival can still win.
                let committed = self.with_metrics(|metrics| metrics.local_committed);
                let has_lost = committed.as_ref().map(log_id_from_open).is_some_and(is_own);
                let election = self.timing().heartbeat * ELECTION_HEARTBEATS;
                if has_lost || timeout(election, superseded()).await.is_err() {
                    info!(term = rival.term, "deposed by a losing candidate; campaigning again");
                    // Followers would reject a pre-vote, but grant their own leader a vote. An
                    // error means that Raft has stopped, which is reported elsewhere.
                    let _ = self.acquire().await.trigger().elect(false).await;
                }
            }
            if superseded().await.is_none() {
                return;
            }
        }
    }
}
