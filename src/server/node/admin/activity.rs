//! The last hour of this member's activity, for the web UI's graphs and for recent percentiles.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::node::status::StatusHandle;
use base::telemetry::{Buckets, METRICS};

/// The period that is kept.
pub const SPAN: Duration = Duration::from_hours(1);

const INTERVAL: Duration = Duration::from_secs(30);

/// The period of the fsync percentile.
const FSYNC_SPAN: Duration = Duration::from_mins(2);

/// The period in which leader changes count as recent.
const LEADER_CHANGES_SPAN: Duration = Duration::from_mins(15);

/// The activity between two samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ActivityPoint {
    /// Time since the end of the interval.
    pub age: Duration,
    pub requests_per_second: f64,
    /// In seconds. `None` without requests.
    pub request_p99: Option<f64>,
    pub db_bytes: u64,
    pub leader_changes: u64,
}

/// The totals at one time.
#[derive(Clone)]
struct Sample {
    at: Instant,
    requests: Buckets,
    fsyncs: Buckets,
    db_bytes: u64,
    leader_changes: u64,
}

pub(super) struct Activity {
    status: StatusHandle,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Oldest first.
    samples: VecDeque<Sample>,
    /// Changes from one leader to another, and the time of the last.
    leader_changes: u64,
    leader_since: Option<Instant>,
}

impl Activity {
    pub(super) fn new(status: StatusHandle) -> Activity {
        Activity { status, state: Mutex::default() }
    }

    /// Takes samples until Raft stops.
    pub(super) async fn run(&self) {
        let (mut leaders, mut last, mut ticks) = (self.status.leader(), None, interval(INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let current = *leaders.borrow_and_update();
            if current.is_some_and(|leader| last.replace(leader).is_some_and(|old| old != leader)) {
                let mut state = self.state();
                (state.leader_changes, state.leader_since) =
                    (state.leader_changes + 1, Some(Instant::now()));
            }
            tokio::select! {
                biased;
                changed = leaders.changed() => if changed.is_err() { return },
                _ = ticks.tick() => {
                    let sample = self.sample();
                    let mut state = self.state();
                    state.samples.retain(|old| old.at.elapsed() <= SPAN);
                    state.samples.push_back(sample);
                }
            }
        }
    }

    /// Returns the intervals of the last hour, oldest first. The last one ends now.
    pub(super) fn points(&self) -> Vec<ActivityPoint> {
        let mut samples = Vec::from(self.state().samples.clone());
        samples.push(self.sample());
        let point = |(start, end): (&Sample, &Sample)| {
            let requests = end.requests.since(&start.requests);
            ActivityPoint {
                age: end.at.elapsed(),
                requests_per_second: requests.count() as f64
                    / (end.at - start.at).as_secs_f64().max(1.0),
                request_p99: requests.quantile(0.99),
                db_bytes: end.db_bytes,
                leader_changes: end.leader_changes - start.leader_changes,
            }
        };
        samples.iter().zip(&samples[1..]).map(point).collect()
    }

    /// Returns the 99th percentile of the recent fsyncs of the log, in seconds.
    pub(super) fn fsync_p99(&self) -> Option<f64> {
        let earlier = self.before(FSYNC_SPAN).map(|sample| sample.fsyncs).unwrap_or_default();
        METRICS.disk.log_sync.buckets().since(&earlier).quantile(0.99)
    }

    /// Returns the number of recent leader changes, and the time since the last.
    pub(super) fn leader_changes(&self) -> (u64, Duration) {
        let earlier = self.before(LEADER_CHANGES_SPAN).map_or(0, |sample| sample.leader_changes);
        let state = self.state();
        (
            state.leader_changes - earlier,
            state.leader_since.map_or(Duration::ZERO, |at| at.elapsed()),
        )
    }

    /// Returns the latest sample that is at least `age` old.
    fn before(&self, age: Duration) -> Option<Sample> {
        self.state().samples.iter().rfind(|sample| sample.at.elapsed() >= age).cloned()
    }

    fn sample(&self) -> Sample {
        Sample {
            at: Instant::now(),
            requests: METRICS.operations.client_requests(),
            fsyncs: METRICS.disk.log_sync.buckets(),
            db_bytes: self.status.current().sizes.on_disk,
            leader_changes: self.state().leader_changes,
        }
    }

    /// Ignores poisoning: every update leaves a valid state.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
