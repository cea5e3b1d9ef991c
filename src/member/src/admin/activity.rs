//! The last day of this member's activity, for graphs, recent percentiles and growth forecasts.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, MissedTickBehavior, interval};

use super::growth::forecast;
use crate::status::StatusHandle;
use orrery_proto::{
    activity::{ActivityPoint, ActivityRequest, MemberActivity},
    diagnosis::GrowthForecast,
};
use orrery_requests::quota::Quota;
use orrery_telemetry::{Buckets, METRICS};

/// The period that is kept.
const SPAN: Duration = Duration::from_hours(24);

const INTERVAL: Duration = Duration::from_secs(10);

/// A sample that is later than this shows that the process did not run.
const DELAY_MAX: Duration = Duration::from_secs(2);

/// A longer period is reduced to this many points.
const POINTS_MAX: usize = 180;

/// The period of the fsync percentile.
const FSYNC_SPAN: Duration = Duration::from_mins(2);

/// The period in which leader changes count as recent.
const LEADER_CHANGES_SPAN: Duration = Duration::from_mins(15);

/// The activity between two samples.
#[derive(Clone, Copy)]
struct Interval {
    end: Instant,
    point: ActivityPoint,
    /// Free bytes above the reserve on the store's and the log's disk; 0 if unknown.
    disks_usable: [u64; 2],
}

/// The totals at one time.
#[derive(Clone)]
struct Sample {
    at: Instant,
    requests: Buckets,
    fsyncs: Buckets,
    leader_changes: u64,
}

pub(super) struct Activity {
    status: StatusHandle,
    quota: Quota,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Oldest first. Only as many as the percentiles and the leader changes need.
    samples: VecDeque<Sample>,
    /// Oldest first.
    intervals: VecDeque<Interval>,
    /// Changes from one leader to another, and the time of the last.
    leader_changes: u64,
    leader_since: Option<Instant>,
}

impl Activity {
    pub(super) fn new(status: StatusHandle, quota: Quota) -> Activity {
        Activity { status, quota, state: Mutex::default() }
    }

    /// Takes samples until Raft stops.
    pub(super) async fn run(&self) {
        let mut leaders = self.status.leader();
        let mut last = None;
        let mut ticks = interval(INTERVAL);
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
                _ = ticks.tick() => self.record(),
            }
        }
    }

    fn record(&self) {
        let sample = self.sample();
        let interval = self.interval_until(&sample);
        let mut state = self.state();
        state.samples.retain(|old| sample.at - old.at <= LEADER_CHANGES_SPAN + 3 * INTERVAL);
        state.samples.push_back(sample);
        state.intervals.pop_front_if(|old| old.end.elapsed() > SPAN);
        state.intervals.push_back(interval);
    }

    /// Returns the activity between the last recorded sample and `end`.
    fn interval_until(&self, end: &Sample) -> Interval {
        let start =
            self.state().samples.back().filter(|start| start.at < end.at).unwrap_or(end).clone();
        let status = self.status.current();
        let requests = end.requests.since(&start.requests);
        let point = ActivityPoint {
            age_seconds: 0,
            requests_per_second: requests.count() as f32
                / (end.at - start.at).as_secs_f32().max(1.0),
            request_p99: requests.quantile(0.99).unwrap_or(0.0) as f32,
            fsync_p99: end.fsyncs.since(&start.fsyncs).quantile(0.99).unwrap_or(0.0) as f32,
            lag: status.committed_index.saturating_sub(status.applied_index),
            db_bytes: status.sizes.on_disk,
            disk_free: self.quota.fullest_disk().map_or(0, |(free, _)| free),
            has_gap: end.at - start.at > INTERVAL + DELAY_MAX,
        };
        let disks_usable = self.quota.disks_usable().map(Option::unwrap_or_default);
        Interval { end: end.at, point, disks_usable }
    }

    /// Returns the points and events of the requested period.
    pub(super) fn recent(&self, request: ActivityRequest) -> MemberActivity {
        let span = Duration::from_secs(request.span_seconds.into());
        let now = self.sample();
        let is_recent = |interval: &Interval| now.at - interval.end <= span;
        let mut intervals =
            Vec::from_iter(self.state().intervals.iter().copied().filter(is_recent));
        // An interval that has only just begun would show as a drop in the request rate.
        if !matches!(intervals[..], [_, .., last] if now.at - last.end < INTERVAL / 2) {
            intervals.push(self.interval_until(&now));
        }
        let points = reduce(&intervals);
        MemberActivity { points, events: self.status.health().timeline().recent(span) }
    }

    /// Returns the forecasts for the quota, and for the disk that will be full first.
    pub(super) fn forecasts(&self) -> (Option<GrowthForecast>, Option<GrowthForecast>) {
        let forecast = |used: &dyn Fn(&Interval) -> i64, free: Option<u64>| {
            let used = Vec::from_iter(self.state().intervals.iter().map(used));
            forecast(&used, INTERVAL, free?)
        };
        let size = self.status.current().sizes.on_disk;
        let below_quota = self.quota.quota().map(|quota| quota.saturating_sub(size));
        let disks = self.quota.disks_usable().into_iter().enumerate().filter_map(|(disk, free)| {
            forecast(&|interval| 0_i64.saturating_sub_unsigned(interval.disks_usable[disk]), free)
        });
        (
            forecast(&|interval| interval.point.db_bytes.cast_signed(), below_quota),
            disks.min_by_key(|forecast| forecast.seconds_left),
        )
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
            leader_changes: self.state().leader_changes,
        }
    }

    /// Ignores poisoning: every update leaves a valid state.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Merges adjacent intervals, of which there must be at least one, into at most [`POINTS_MAX`].
fn reduce(intervals: &[Interval]) -> Vec<ActivityPoint> {
    intervals.chunks(intervals.len().div_ceil(POINTS_MAX)).map(merge).collect()
}

/// Combines intervals into the mean rate, the last sizes, and the peaks of all else.
fn merge(intervals: &[Interval]) -> ActivityPoint {
    let count = intervals.len() as f32;
    intervals.iter().fold(ActivityPoint::default(), |all, Interval { end, point, .. }| {
        ActivityPoint {
            age_seconds: end.elapsed().as_secs() as u32,
            requests_per_second: all.requests_per_second + point.requests_per_second / count,
            request_p99: all.request_p99.max(point.request_p99),
            fsync_p99: all.fsync_p99.max(point.fsync_p99),
            lag: all.lag.max(point.lag),
            has_gap: all.has_gap || point.has_gap,
            ..*point
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_day_keeps_its_peaks_and_gaps() {
        let (start, count) = (Instant::now(), (SPAN.as_secs() / INTERVAL.as_secs()) as u32);
        let interval = |n: u32| {
            let point = ActivityPoint {
                requests_per_second: if n.is_multiple_of(2) { 0.0 } else { 96.0 },
                lag: if n == 1000 { 7 } else { 0 },
                has_gap: n == 5000,
                db_bytes: n.into(),
                ..ActivityPoint::default()
            };
            Interval { end: start + INTERVAL * n, point, disks_usable: [0; 2] }
        };
        tokio::time::advance(SPAN).await;
        let points = reduce(&Vec::from_iter((1..=count).map(interval)));
        assert_eq!(points.len(), POINTS_MAX);
        assert!(points.iter().all(|point| point.requests_per_second == 48.0));
        let ages = |is: fn(&&ActivityPoint) -> bool| {
            Vec::from_iter(points.iter().filter(is).map(|point| point.age_seconds))
        };
        assert_eq!(ages(|point| point.lag == 7), [76_320]);
        assert_eq!(ages(|point| point.has_gap), [36_000]);
        assert_eq!(ages(|point| point.db_bytes == 8640), [0]);
    }
}
