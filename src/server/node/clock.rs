//! Cluster time: confirmation of the local clock, and resolution of a point in time to a state.
//!
//! The leader's timestamps in the log are the only source of time. Other members can withhold
//! confirmation of the leader's clock, which makes a time unknown, but they never adjust it.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::admin::{ANSWER_TIMEOUT, Care, Unanswered};
use crate::{
    membership::Role,
    node::{Error, Freshness},
};
use base::{
    proto::{
        care::{ClockAsked, Coverage, CoverageAsked, ResolveRequest, care_asked::Question},
        mark::now_ms,
    },
    types::MemberId,
};

/// Maximum skew at which two clocks agree. etcd warns at the same threshold.
const DRIFT_MAX_MS: i64 = 1000;

/// Interval between checks for a clock step, and between comparisons of an unconfirmed clock.
const STEP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between comparisons of a confirmed clock.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

impl Care {
    /// Periodically compares the local clock with the voters' clocks until Raft stops.
    pub(crate) async fn keep_confirming_clock(&self) {
        let (raft, mut confirmed) = (&self.parts().raft, None::<(Instant, u32)>);
        while !raft.is_stopped() {
            let reading = raft.clock().now();
            let steps = reading.clock.unwrap_or_default().steps;
            if confirmed.is_none_or(|(at, then)| then != steps || at.elapsed() >= COMPARE_INTERVAL)
            {
                let votes = join_all(raft.voters().into_iter().map(|id| self.agrees(id))).await;
                let is_majority =
                    |vote| votes.iter().filter(|it| **it == Some(vote)).count() * 2 > votes.len();
                // Without a majority either way, a confirmation stands until the clock steps.
                let was_confirmed = reading.clock.is_some_and(|clock| clock.is_confirmed);
                let is_confirmed = is_majority(true) || was_confirmed && !is_majority(false);
                raft.clock().confirm(&reading, is_confirmed);
                confirmed = is_confirmed.then(|| (Instant::now(), steps));
                let drifts = !is_confirmed && votes.contains(&Some(false));
                match (*self.0.clock_drifts.send_replace(drifts), drifts) {
                    (false, true) => {
                        warn!("local clock differs from other members' clocks")
                    }
                    (true, false) if is_confirmed => info!("local clock is confirmed"),
                    _ => {}
                }
            }
            sleep(STEP_CHECK_INTERVAL).await;
        }
    }

    /// Returns whether `member`'s clock agrees with the local one, or `None` without a response.
    /// Earlier releases lack this RPC and count as agreeing.
    async fn agrees(&self, member: MemberId) -> Option<bool> {
        if !self.is_connected(member) {
            return None;
        }
        let sent = now_ms();
        match self.ask(member, Question::Clock(ClockAsked {}), ANSWER_TIMEOUT).await {
            Ok(answer) => {
                Some((sent - DRIFT_MAX_MS..=now_ms() + DRIFT_MAX_MS).contains(&answer.now?.unix_ms))
            }
            Err(Unanswered::Older) => Some(true),
            Err(Unanswered::Silent | Unanswered::Trouble(_)) => None,
        }
    }

    /// Resolves a point in time on all members and returns the most complete coverage.
    ///
    /// # Errors
    /// Fails if no leader responds.
    pub async fn resolve(&self, asked: ResolveRequest) -> Result<Coverage, Error> {
        let parts = self.parts();
        parts.reader.reach(Freshness::Linearizable, None).await?;
        let leader = (*parts.raft.leader().borrow()).ok_or(Error::Timeout)?;
        let now = match self.ask(leader, Question::Clock(ClockAsked {}), ANSWER_TIMEOUT * 3).await {
            Ok(answer) => answer.now,
            Err(Unanswered::Older) => None,
            Err(_) => return Err(Error::Timeout),
        };
        parts.reader.reach(Freshness::Linearizable, None).await?;
        let unix_ms =
            match (asked.ago_ms, now.filter(|it| it.clock.is_some_and(|it| it.is_confirmed))) {
                (Some(ago), Some(now)) => now.unix_ms.saturating_sub(ago),
                _ => asked.unix_ms,
            };
        let asked = CoverageAsked { unix_ms, now, index: parts.raft.applied().index() };
        let answers = self.ask_all(Question::Coverage(asked), ANSWER_TIMEOUT).await;
        let answers = answers.into_iter().filter_map(|(_, answer)| answer.ok()?.coverage);
        // A member that installed a snapshot may cover fewer times, but never disagrees.
        let best = answers.max_by_key(|it| (it.states.len(), std::cmp::Reverse(it.first_index)));
        best.ok_or(Error::Timeout)
    }

    /// Returns the local coverage for `req`.
    pub(crate) async fn coverage(&self, asked: CoverageAsked) -> Result<Coverage, Error> {
        let applied = self.parts().raft.applied();
        if self.parts().labels.role() == Role::Witness {
            return Err(Error::Refused("a witness holds no keys".to_owned()));
        }
        let reached = tokio::time::timeout(ANSWER_TIMEOUT, applied.wait(asked.index)).await;
        reached.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)?;
        let mut marks = applied.timeline().marks();
        marks.extend(marks.last().zip(asked.now).map(|(last, now)| last.stamped(Some(&now))));
        Ok(Coverage::of(&marks, asked.unix_ms))
    }
}
