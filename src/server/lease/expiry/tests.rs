//! Tests of lease expiry and checkpoint scheduling.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn lease(id: i64, ttl_secs: i64, remaining: impl Into<Option<i64>>) -> Lease {
    Lease { id: LeaseId::from_wire(id).unwrap(), ttl_secs, remaining_secs: remaining.into() }
}

fn ids(due: impl Iterator<Item = LeaseId>) -> Vec<i64> {
    due.map(LeaseId::get).collect()
}

#[test]
fn a_lease_is_due_when_its_time_is_over_and_until_it_is_forgotten() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    queue.grant(lease(1, 10, None), start);
    queue.grant(lease(2, 5, None), start);
    queue.grant(lease(-3, 5, None), start + SECOND);
    assert_eq!(queue.next_deadline(), Some(start + 5 * SECOND));
    assert_eq!(queue.due(start + 4 * SECOND).count(), 0);
    assert_eq!(ids(queue.due(start + 6 * SECOND)), [2, -3]);
    assert_eq!(ids(queue.by_deadline()), [2, -3, 1]);
    queue.forget(LeaseId::from_wire(2).unwrap());
    assert_eq!(ids(queue.due(start + 10 * SECOND)), [-3, 1]);
}

#[test]
fn a_lease_whose_revocation_may_be_in_the_log_is_not_saved_by_a_pause() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let (doomed, other) = (lease(1, 2, None), lease(2, 2, None));
    queue.grant(doomed, start);
    queue.grant(other, start);
    queue.revoking(doomed.id);
    queue.resume(start + 3 * SECOND, SECOND);
    assert_eq!(queue.renew(doomed.id, start + 3 * SECOND), Renewal::Expired);
    assert_eq!(ids(queue.due(start + 3 * SECOND)), [1]);
    let renewed = Renewal::Renewed { ttl_secs: 2 };
    assert_eq!(queue.renew(other.id, start + 3 * SECOND), renewed);
}

#[test]
fn a_renewed_lease_is_not_due_and_an_expired_one_cannot_be_renewed() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let granted = lease(7, 10, None);
    queue.grant(granted, start);
    let renewed = Renewal::Renewed { ttl_secs: 10 };
    assert_eq!(queue.renew(granted.id, start + 9 * SECOND), renewed);
    assert_eq!(queue.due(start + 11 * SECOND).count(), 0);
    assert_eq!(queue.remaining(granted.id, start + 11 * SECOND), Some(8 * SECOND));
    assert_eq!(queue.renew(granted.id, start + 19 * SECOND), Renewal::Expired);
    assert_eq!(queue.remaining(granted.id, start + 20 * SECOND), Some(Duration::ZERO));
    queue.forget(granted.id);
    assert_eq!(queue.renew(granted.id, start + 20 * SECOND), Renewal::Unknown);
    assert_eq!(queue.remaining(granted.id, start), None);
}

#[test]
fn a_new_leader_counts_from_the_last_checkpoint_and_adds_the_extension() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    queue.grant(lease(9, 1, None), start);
    queue.promote(&[lease(1, 60, None), lease(2, 60, 20)], start, 2 * SECOND);
    assert_eq!(queue.remaining(LeaseId::from_wire(1).unwrap(), start), Some(62 * SECOND));
    assert_eq!(queue.remaining(LeaseId::from_wire(2).unwrap(), start), Some(22 * SECOND));
    assert_eq!(ids(queue.by_deadline()), [2, 1]);
}

#[test]
fn a_leader_that_was_cut_off_gives_what_a_new_one_would() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    queue.grant(lease(1, 10, None), start);
    queue.grant(lease(2, 60, 20), start);
    queue.resume(start + 30 * SECOND, 2 * SECOND);
    let left = |id| queue.remaining(LeaseId::from_wire(id).unwrap(), start + 30 * SECOND);
    assert_eq!([left(1), left(2)], [Some(12 * SECOND), Some(22 * SECOND)]);
}

#[test]
fn a_new_leader_spreads_leases_that_would_run_out_together() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let leases: Vec<_> = (1..=2000).map(|id| lease(id, 10, None)).collect();
    queue.promote(&leases, start, Duration::ZERO);
    let due = |after| queue.due(start + after * SECOND).count();
    assert_eq!([due(9), due(10), due(11), due(12)], [0, 750, 1500, 2000]);
}

/// The extension that the next leader will add.
const EXTENSION: Duration = Duration::from_millis(200);

/// Returns the checkpoints due `after` seconds from `start`.
fn told(queue: &ExpiryQueue, start: Instant, after: f64, pace: Pace) -> Vec<(i64, i64)> {
    let checkpoints = queue.checkpoints(start + SECOND.mul_f64(after), (pace, EXTENSION));
    checkpoints.map(|(id, left)| (id.get(), left)).collect()
}

#[test]
fn of_a_lease_that_is_renewed_others_are_told_when_half_of_what_they_know_is_lost() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let granted = lease(1, 1000, None);
    queue.grant(granted, start);
    queue.grant(lease(2, 9000, None), start);
    assert_eq!(told(&queue, start, 500.0, Pace::Steady), []);
    assert_eq!(told(&queue, start, 500.5, Pace::Steady), [(1, 500)]);
    queue.checkpointed(Lease { remaining_secs: Some(500), ..granted });
    assert_eq!(told(&queue, start, 750.0, Pace::Steady), []);
    assert_eq!(told(&queue, start, 751.0, Pace::Steady), [(1, 249)]);
    assert_eq!(queue.remaining(granted.id, start), Some(1000 * SECOND));
}

#[test]
fn of_a_lease_that_nobody_renews_others_are_told_soon_after_a_takeover() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let (idle, renewed) = (lease(1, 100, None), lease(2, 100, None));
    queue.promote(&[idle, renewed], start, SECOND);
    queue.renew(renewed.id, start);
    assert_eq!(told(&queue, start, 11.0, Pace::Steady), []);
    assert_eq!(told(&queue, start, 11.5, Pace::Steady), [(1, 90)]);
    // A graceful shutdown checkpoints immediately, and a long lease is checkpointed early too.
    assert_eq!(told(&queue, start, 3.5, Pace::Last), [(1, 98)]);
    queue.promote(&[lease(3, 1_000_000, None)], start, SECOND);
    assert_eq!(told(&queue, start, 30.0, Pace::Steady), []);
    assert_eq!(told(&queue, start, 31.5, Pace::Steady), [(3, 999_970)]);
}

#[test]
fn before_a_leader_stops_others_are_told_of_all_that_is_not_renewed_in_time() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    for (id, ttl_secs) in [(1, 30), (2, 20), (3, 1)] {
        queue.grant(lease(id, ttl_secs, None), start);
    }
    assert_eq!(told(&queue, start, 0.9, Pace::Last), []);
    assert_eq!(told(&queue, start, 9.9, Pace::Last), [(2, 10)]);
}

#[test]
fn others_may_believe_that_less_is_left_from_the_moment_on_when_they_are_to_be_told() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let granted = lease(1, 10, None);
    let id = granted.id;
    queue.grant(granted, start);
    assert!(!queue.is_short(id));
    queue.telling(id);
    assert!(queue.is_short(id), "checkpoint may be in the log");
    assert_eq!(told(&queue, start, 9.0, Pace::Steady), [], "already in flight");
    queue.renew(id, start);
    assert!(queue.is_short(id), "must survive a renewal");
    queue.resume(start, SECOND);
    assert!(queue.is_short(id), "must survive a resume");
    queue.untold(id);
    assert!(!queue.is_short(id));
    queue.telling(id);
    queue.checkpointed(Lease { remaining_secs: Some(3), ..granted });
    assert!(queue.is_short(id));
    queue.checkpointed(granted);
    assert!(!queue.is_short(id));
}

#[test]
fn a_lease_whose_revocation_was_refused_can_be_renewed_after_a_pause() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let granted = lease(1, 2, None);
    queue.grant(granted, start);
    queue.revoking(granted.id);
    queue.spared(granted.id);
    queue.resume(start + 3 * SECOND, SECOND);
    let renewed = Renewal::Renewed { ttl_secs: 2 };
    assert_eq!(queue.renew(granted.id, start + 3 * SECOND), renewed);
}
