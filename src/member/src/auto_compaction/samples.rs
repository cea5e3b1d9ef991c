//! The revisions of the last retention period, kept across restarts.
//!
//! Times are the member's total running time, so a wrong clock cannot shorten the retention.

use std::{collections::VecDeque, fs, io, path::Path, time::Duration};

use serde::{Deserialize, Serialize};

/// Without this file, or with a damaged one, the retention period starts again.
pub(super) const FILE: &str = "auto-compaction.json";

/// Maximum interval between compactions, however long the period, as in etcd.
const INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);

/// Revision samples per compaction interval. Determines the precision of the retention period.
const SAMPLES: u32 = 10;

/// Maximum running time that a restart loses.
const TICK_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Samples {
    history: u64,
    #[serde(skip)]
    period: Duration,
    now: Duration,
    /// Times and revisions, oldest first. Only the first is older than the period.
    revisions: VecDeque<(Duration, i64)>,
    /// The time and revision of the last compaction.
    last: (Duration, i64),
}

impl Samples {
    /// Reads the samples of `history`, or starts without any.
    pub(super) fn load(file: &Path, history: u64, period: Duration) -> Samples {
        let saved = fs::read(file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let saved = saved.filter(|saved: &Samples| saved.history == history);
        Samples { history, period, ..saved.unwrap_or_default() }
    }

    /// Replaces `file`.
    pub(super) fn save(&self, file: &Path) -> io::Result<()> {
        let next = file.with_added_extension("next");
        fs::write(&next, serde_json::to_vec(self)?)?;
        fs::rename(next, file)
    }

    /// Returns the time between calls of [`Samples::advance`].
    pub(super) fn tick(&self) -> Duration {
        (self.interval() / SAMPLES).clamp(Duration::from_millis(1), TICK_MAX)
    }

    fn interval(&self) -> Duration {
        self.period.min(INTERVAL_MAX)
    }

    /// Records the current `revision`. If a compaction is due, returns that of one period ago.
    pub(super) fn advance(&mut self, elapsed: Duration, revision: i64) -> Option<i64> {
        self.now = self.now.saturating_add(elapsed);
        let now = self.now;
        let interval = self.interval();
        let is_older = |(time, _): &(Duration, i64), age| now.saturating_sub(*time) >= age;
        // A standby that copies another source may go back.
        self.revisions.retain(|(_, sampled)| *sampled <= revision);
        let is_due = |last: &(_, _)| last.1 != revision && is_older(last, interval / SAMPLES);
        if self.revisions.back().is_none_or(is_due) {
            self.revisions.push_back((now, revision));
        }
        while self.revisions.get(1).is_some_and(|next| is_older(next, self.period)) {
            self.revisions.pop_front();
        }
        let (_, oldest) = self.revisions.front().filter(|first| is_older(first, self.period))?;
        (is_older(&self.last, interval) && *oldest != self.last.1).then_some(*oldest)
    }

    pub(super) fn mark_compacted(&mut self, revision: i64) {
        self.last = (self.now, revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Restarts before each of 55 samples. Returns the sample and revision of each compaction.
    fn compactions(minutes: u64, state: fn(i64) -> (u64, i64)) -> Vec<(i64, i64)> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE);
        let run = |sample| {
            let (history, revision) = state(sample);
            let mut samples = Samples::load(&file, history, Duration::from_mins(minutes));
            let due = samples.advance(samples.interval() / SAMPLES, revision);
            due.into_iter().for_each(|revision| samples.mark_compacted(revision));
            samples.save(&file).unwrap();
            Some((sample, due?))
        };
        (1..=55).filter_map(run).collect()
    }

    #[test]
    fn compacts_revisions_older_than_period_across_restarts() {
        for minutes in [5, 60] {
            assert_eq!(compactions(minutes, |n| (1, n))[..3], [(11, 1), (21, 11), (31, 21)]);
        }
        // With a longer period, compaction runs hourly after the first full period.
        assert_eq!(compactions(180, |n| (1, n)), [(31, 1), (41, 11), (51, 21)]);
    }

    #[test]
    fn skips_unchanged_revision() {
        assert_eq!(compactions(10, |_| (1, 7)), [(11, 7)]);
    }

    #[test]
    fn ignores_samples_of_another_history() {
        assert_eq!(compactions(180, |n| (u64::from(n > 20), n)), [(51, 21)]);
    }
}
