//! Auto-compaction: the leader proposes compactions in periodic or revision mode.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;
use tracing::{info, warn};

use crate::{
    node::{Error, Node, leadership::leader_ticker},
    state_machine::Rejection,
};
use base::proto::etcdserverpb::CompactionRequest;

/// The amount of history to retain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Periodic mode: retains this much time.
    Period(Duration),
    /// Revision mode: retains this many revisions.
    Revisions(u64),
}

/// Maximum interval between compactions, however long the period, as in etcd.
const INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);

/// Revision samples per compaction interval. Determines the precision of the retention period.
const SAMPLES: u32 = 10;

/// Compaction interval in revision mode, as in etcd.
const REVISIONS_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// Runs auto-compaction. Proposes only while this member is the leader.
pub async fn run(node: Node, retention: Retention) {
    match retention {
        Retention::Period(period) => run_periodic(node, period).await,
        Retention::Revisions(count) => run_revision(node, count).await,
    }
}

async fn run_periodic(node: Node, compact_period: Duration) {
    let mut history = History::new(compact_period, Instant::now());
    loop {
        tokio::time::sleep(history.sample_interval()).await;
        let Some(revision) = history.sample(current_rev(&node), Instant::now()) else { continue };
        // Followers sample too, in case they become leader. A standby compacts when its source
        // cluster does.
        if !node.membership.raft.is_leader() || !node.router.stage().accepts_writes() {
            continue;
        }
        let start = Instant::now();
        info!(revision, ?compact_period, "starting auto periodic compaction");
        match compact(&node, revision).await {
            Ok(()) => {
                history.mark_compacted(revision, Instant::now());
                let took = start.elapsed();
                info!(revision, ?compact_period, ?took, "completed auto periodic compaction");
            }
            Err(error) => {
                warn!(
                    revision,
                    ?compact_period,
                    retry_interval = ?history.sample_interval(),
                    %error,
                    "failed auto periodic compaction"
                );
            }
        }
    }
}

async fn run_revision(node: Node, count: u64) {
    let count = i64::try_from(count).unwrap_or(i64::MAX);
    let mut last_rev = 0;
    let mut ticker = leader_ticker(&node.membership.raft);
    while let Some(()) = ticker.after(REVISIONS_INTERVAL).await {
        let revision = current_rev(&node).saturating_sub(count);
        if revision <= 0 || revision == last_rev || !node.router.stage().accepts_writes() {
            continue;
        }
        let start = Instant::now();
        info!(revision, revision_compaction_retention = count, "starting auto revision compaction");
        match compact(&node, revision).await {
            Ok(()) => {
                last_rev = revision;
                info!(
                    revision,
                    revision_compaction_retention = count,
                    took = ?start.elapsed(),
                    "completed auto revision compaction"
                );
            }
            Err(error) => warn!(
                revision,
                revision_compaction_retention = count,
                retry_interval = ?REVISIONS_INTERVAL,
                %error,
                "failed auto revision compaction"
            ),
        }
    }
}

/// Revision samples that cover one retention period.
struct History {
    period: Duration,
    /// Oldest first. Holds one more than the number of samples per period.
    revisions: VecDeque<i64>,
    last: Instant,
    /// Time to the next compaction: the whole period before the first one.
    interval: Duration,
    last_rev: i64,
}

impl History {
    fn new(period: Duration, now: Instant) -> History {
        History { period, revisions: VecDeque::new(), last: now, interval: period, last_rev: 0 }
    }

    fn sample_interval(&self) -> Duration {
        // Never zero, however short the period.
        (self.period.min(INTERVAL_MAX) / SAMPLES).max(Duration::from_millis(1))
    }

    /// Records `revision`. If a compaction is due, returns the revision of one period ago.
    fn sample(&mut self, revision: i64, now: Instant) -> Option<i64> {
        let samples = self.period.as_nanos() / self.sample_interval().as_nanos() + 1;
        self.revisions.push_back(revision);
        while self.revisions.len() as u128 > samples {
            self.revisions.pop_front();
        }
        let oldest = self.revisions.front().copied()?;
        let is_due = now.duration_since(self.last) >= self.interval;
        (is_due && oldest != self.last_rev).then_some(oldest)
    }

    fn mark_compacted(&mut self, revision: i64, now: Instant) {
        self.last_rev = revision;
        self.last = now;
        self.interval = self.period.min(INTERVAL_MAX);
    }
}

fn current_rev(node: &Node) -> i64 {
    node.watch.head().get()
}

/// Compacts at `revision`. An already compacted revision counts as success.
async fn compact(node: &Node, revision: i64) -> Result<(), Error> {
    let request = CompactionRequest { revision, physical: false };
    match node.router.compact_local(request).await {
        Ok(_) | Err(Error::Rejected(Rejection::Compacted(_))) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes `samples` samples of a revision that grows by 1 each time. Returns the sample number
    /// and revision of each compaction.
    fn compactions(period: Duration, samples: u32) -> Vec<(u32, i64)> {
        let start = Instant::now();
        let mut history = History::new(period, start);
        let mut result = Vec::new();
        for sample in 1..=samples {
            let now = start + history.sample_interval() * sample;
            if let Some(revision) = history.sample(i64::from(sample), now) {
                history.mark_compacted(revision, now);
                result.push((sample, revision));
            }
        }
        result
    }

    #[test]
    fn compacts_revisions_older_than_period() {
        let minutes = |minutes: u64| Duration::from_secs(minutes * 60);
        // A period of up to 1 h has 10 samples, and each compaction keeps the last 10.
        let short = [(10, 1), (20, 10), (30, 20)];
        assert_eq!(compactions(minutes(5), 30), short);
        assert_eq!(compactions(minutes(60), 30), short);
        // With a longer period, compaction runs hourly after the first full period.
        assert_eq!(compactions(minutes(180), 50), [(30, 1), (40, 10), (50, 20)]);
    }

    #[test]
    fn skips_unchanged_revision() {
        let start = Instant::now();
        let mut history = History::new(Duration::from_secs(600), start);
        assert_eq!(history.sample(7, start + Duration::from_secs(600)), Some(7));
        history.mark_compacted(7, start + Duration::from_secs(600));
        assert_eq!(history.sample(7, start + Duration::from_secs(1200)), None);
    }
}
