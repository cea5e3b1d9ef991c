//! The cluster's time: confirming this member's clock, and finding the state at a time.
//!
//! Only the leader's stamps in the log say when something happened. Other members' clocks can
//! withhold their confirmation, which makes a time unknown; they never move it.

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

/// Clocks that differ by more milliseconds contradict each other; etcd warns from the same on.
const DRIFT_MAX_MS: i64 = 1000;

/// Time between two checks for a step, and between comparisons while the clock is not confirmed.
const STEP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Time between two comparisons of a confirmed clock.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

impl Care {
    /// Compares this member's clock with the voters'. Runs until Raft has ended.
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
                        warn!("the clock of this member differs from those of the others")
                    }
                    (true, false) if is_confirmed => info!("the clock of this member is confirmed"),
                    _ => {}
                }
            }
            sleep(STEP_CHECK_INTERVAL).await;
        }
    }

    /// `None` if the member does not answer. An earlier release, which can't, counts as agreeing.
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

    /// What the member with the longest memory knows of a time.
    ///
    /// # Errors
    /// The cluster has no leader that answers.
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
        // A member that was sent a snapshot knows less of some times, never something else.
        let best = answers.max_by_key(|it| (it.states.len(), std::cmp::Reverse(it.first_index)));
        best.ok_or(Error::Timeout)
    }

    /// This member's answer.
    pub(crate) async fn coverage(&self, asked: CoverageAsked) -> Result<Coverage, Error> {
        let applied = self.parts().raft.applied();
        if self.parts().labels.role() == Role::Witness {
            return Err(Error::Refused("it holds no keys".to_owned()));
        }
        let reached = tokio::time::timeout(ANSWER_TIMEOUT, applied.wait(asked.index)).await;
        reached.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)?;
        let mut marks = applied.timeline().marks();
        marks.extend(marks.last().zip(asked.now).map(|(last, now)| last.stamped(Some(&now))));
        Ok(Coverage::of(&marks, asked.unix_ms))
    }
}
