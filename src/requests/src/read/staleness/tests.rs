//! Tests of staleness tracking.

use tokio::time::{advance, sleep};

use super::*;

const MS: Duration = Duration::from_millis(1);

fn state_with(rounds: &[(u64, u64)], start: Instant) -> State {
    let rounds = rounds.iter().map(|(sent, index)| round(start, *sent, *index));
    State { rounds: rounds.collect(), ..State::default() }
}

fn round(start: Instant, sent_ms: u64, index: u64) -> Round {
    Round { sent: start + Duration::from_millis(sent_ms), index }
}

fn bound(ms: Option<u64>, revisions: Option<u64>) -> StalenessBound {
    StalenessBound { time: ms.map(Duration::from_millis), revisions }
}

#[tokio::test(start_paused = true)]
async fn target_is_oldest_round_within_bound() {
    let start = Instant::now();
    // (send time in ms, read index)
    let state = state_with(&[(100, 10), (200, 20), (300, 40)], start);
    let arrived = start + Duration::from_millis(400);
    for (bound, expected) in [
        (bound(Some(300), None), Some(10)),
        (bound(Some(1_000_000_000_000), None), Some(10)),
        (bound(Some(299), None), Some(20)),
        (bound(Some(200), None), Some(20)),
        (bound(Some(100), None), Some(40)),
        (bound(Some(99), None), None),
        (bound(Some(0), None), None),
        // The revision bound limits the lag behind the latest read index, regardless of age.
        (bound(Some(300), Some(100)), Some(10)),
        (bound(Some(300), Some(25)), Some(15)),
        (bound(Some(300), Some(0)), Some(40)),
        // The current commit index is unknown.
        (bound(None, Some(5)), None),
    ] {
        assert_eq!(state.target(bound, arrived), expected, "{bound:?}");
    }
    let earlier = start + Duration::from_millis(300);
    assert_eq!(state.target(bound(None, Some(5)), earlier), Some(35));
    assert_eq!(State::default().target(bound(Some(1000), None), arrived), None);
}

/// Records `rounds` in order and checks which are retained.
#[track_caller]
fn check_retained(rounds: &[(u64, u64)], applied: u64, expected: &[(u64, u64)]) {
    let start = Instant::now();
    let mut state = State::default();
    rounds.iter().for_each(|(sent, index)| state.record(round(start, *sent, *index), applied));
    assert_eq!(state.rounds, state_with(expected, start).rounds, "{rounds:?} at {applied}");
}

#[test]
fn drops_superseded_rounds() {
    check_retained(&[(1, 10), (2, 20), (3, 30)], 0, &[(1, 10), (2, 20), (3, 30)]);
    check_retained(&[(1, 10), (2, 10)], 0, &[(2, 10)]);
    // A new leader may lack entries that were never committed.
    check_retained(&[(1, 10), (2, 12), (3, 11)], 0, &[(1, 10), (3, 11)]);
    // Only the latest applied round is retained.
    check_retained(&[(1, 10), (2, 20), (3, 30)], 20, &[(2, 20), (3, 30)]);
    check_retained(&[(1, 10), (2, 20), (3, 30)], 99, &[(3, 30)]);
}

#[test]
fn late_round_counts_from_send_time() {
    check_retained(&[(2, 20), (1, 10)], 0, &[(1, 10), (2, 20)]);
    check_retained(&[(2, 20), (1, 20)], 0, &[(2, 20)]);
    check_retained(&[(2, 20), (1, 10)], 20, &[(2, 20)]);
}

#[test]
fn caps_unapplied_rounds() {
    let start = Instant::now();
    let mut state = State::default();
    (0..1000).for_each(|n| state.record(round(start, n, n + 1), 0));
    assert_eq!(state.rounds.len(), ROUNDS_MAX);
    assert_eq!(state.rounds.front(), Some(&round(start, 0, 1)));
    assert_eq!(state.rounds.back(), Some(&round(start, 999, 1000)));
}

#[tokio::test(start_paused = true)]
async fn reports_staleness_once_round_is_applied() {
    let tracker = StalenessTracker::default();
    let sent = tracker.begin();
    advance(80 * MS).await;
    tracker.end(sent, Some(7), 6);
    let arrived = Instant::now();
    assert_eq!(tracker.staleness(6, arrived), None);
    assert_eq!(tracker.staleness(7, arrived), Some(80 * MS));
    assert_eq!(tracker.staleness(9, arrived + 20 * MS), Some(100 * MS));
    // The round started after the read arrived, so the read is not stale.
    let sent = tracker.begin();
    tracker.end(sent, Some(9), 9);
    assert_eq!(tracker.staleness(9, arrived), Some(Duration::ZERO));
    // A failed round changes nothing.
    let sent = tracker.begin();
    tracker.end(sent, None, 9);
    assert_eq!(tracker.staleness(9, arrived + 50 * MS), Some(50 * MS));
}

/// Counts the refresh rounds completed within `time` when each takes `round_trip`.
async fn rounds_in(tracker: &StalenessTracker, time: Duration, round_trip: Duration) -> u64 {
    let mut completed = tracker.subscribe();
    completed.mark_unchanged();
    let before = *completed.borrow();
    let _ = tokio::time::timeout(time, refresh_loop(tracker, round_trip)).await;
    *completed.borrow() - before
}

/// Runs refresh rounds forever, each taking `round_trip`.
async fn refresh_loop(tracker: &StalenessTracker, round_trip: Duration) {
    loop {
        tracker.wait_until_due().await;
        let sent = tracker.begin();
        sleep(round_trip).await;
        tracker.end(sent, Some(1), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn refreshes_four_times_per_tightest_bound() {
    let tracker = StalenessTracker::default();
    let second = Duration::from_secs(1);
    assert_eq!(rounds_in(&tracker, second, 80 * MS).await, 0);
    tracker.request_refresh(2 * second);
    tracker.request_refresh(9 * second);
    assert_eq!(rounds_in(&tracker, 4 * second, 80 * MS).await, 8);
    // The demand expires after 10 s.
    assert_eq!(rounds_in(&tracker, 60 * second, 80 * MS).await, 12);
    tracker.always_refresh(4 * second);
    assert_eq!(rounds_in(&tracker, 39_500 * MS, 80 * MS).await, 40);
    tracker.request_refresh(2 * second);
    assert_eq!(rounds_in(&tracker, 3900 * MS, 80 * MS).await, 8);
}

#[tokio::test(start_paused = true)]
async fn caps_refresh_at_40_rounds_per_second() {
    let tracker = StalenessTracker::default();
    tracker.always_refresh(MS);
    assert_eq!(rounds_in(&tracker, Duration::from_secs(1), MS).await, 40);
    // Rounds slower than the interval run back to back.
    assert_eq!(rounds_in(&tracker, Duration::from_secs(2), 200 * MS).await, 9);
}

#[tokio::test(start_paused = true)]
async fn huge_bound_does_not_overflow() {
    let tracker = StalenessTracker::default();
    tracker.request_refresh(Duration::MAX);
    tracker.always_refresh(Duration::MAX);
    assert_eq!(rounds_in(&tracker, Duration::from_secs(60), MS).await, 1);
    let forever = StalenessBound { time: Some(Duration::MAX), revisions: Some(u64::MAX) };
    assert_eq!(tracker.target(forever, Instant::now()), Some(1));
}

/// Returns the highest staleness observed when rounds take `round_trip`.
async fn max_staleness(bound: Duration, round_trip: Duration) -> Duration {
    let tracker = StalenessTracker::default();
    tracker.always_refresh(bound);
    let sampler = async {
        sleep(round_trip * 2).await;
        let mut max = Duration::ZERO;
        for _ in 0..4000 {
            sleep(MS).await;
            max = max.max(tracker.staleness(1, Instant::now()).unwrap());
        }
        max
    };
    tokio::select! {
        max = sampler => max,
        () = refresh_loop(&tracker, round_trip) => unreachable!("refresh loop never returns"),
    }
}

#[tokio::test(start_paused = true)]
async fn meets_bound_of_twice_round_trip_without_waiting() {
    for (bound_ms, round_trip_ms) in [(5000, 230), (500, 230), (464, 230), (170, 84), (30, 2)] {
        let bound = bound_ms * MS;
        let max = max_staleness(bound, round_trip_ms * MS).await;
        assert!(max <= bound, "{bound:?} at {round_trip_ms} ms: {max:?}");
    }
}
