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
fn expired_lease_is_due_until_removed() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    queue.grant(lease(1, 10, None), start);
    queue.grant(lease(2, 5, None), start);
    queue.grant(lease(-3, 5, None), start + SECOND);
    assert_eq!(queue.next_deadline(), Some(start + 5 * SECOND));
    assert_eq!(queue.due(start + 4 * SECOND).count(), 0);
    assert_eq!(ids(queue.due(start + 6 * SECOND)), [2, -3]);
    assert_eq!(ids(queue.by_deadline()), [2, -3, 1]);
    queue.remove(LeaseId::from_wire(2).unwrap());
    assert_eq!(ids(queue.due(start + 10 * SECOND)), [-3, 1]);
}

#[test]
fn resume_does_not_revive_lease_being_revoked() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let (revoked, other) = (lease(1, 2, None), lease(2, 2, None));
    queue.grant(revoked, start);
    queue.grant(other, start);
    queue.begin_revoke(revoked.id);
    queue.resume(start + 3 * SECOND, SECOND);
    assert_eq!(queue.renew(revoked.id, start + 3 * SECOND), Renewal::Expired);
    assert_eq!(ids(queue.due(start + 3 * SECOND)), [1]);
    let renewed = Renewal::Renewed { ttl_secs: 2 };
    assert_eq!(queue.renew(other.id, start + 3 * SECOND), renewed);
}

#[test]
fn renew_extends_live_lease_and_rejects_expired() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let granted = lease(7, 10, None);
    queue.grant(granted, start);
    let renewed = Renewal::Renewed { ttl_secs: 10 };
    assert_eq!(queue.renew(granted.id, start + 9 * SECOND), renewed);
    assert_eq!(queue.due(start + 11 * SECOND).count(), 0);
    assert_eq!(queue.remaining(granted.id, start + 11 * SECOND), Some(8 * SECOND));
    assert_eq!(queue.renew(granted.id, start + 19 * SECOND), Renewal::Expired);
    assert_eq!(queue.remaining(granted.id, start + 20 * SECOND), Some(Duration::ZERO));
    queue.remove(granted.id);
    assert_eq!(queue.renew(granted.id, start + 20 * SECOND), Renewal::NotFound);
    assert_eq!(queue.remaining(granted.id, start), None);
}

#[test]
fn promote_uses_checkpoint_plus_extension() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    queue.grant(lease(9, 1, None), start);
    queue.promote(&[lease(1, 60, None), lease(2, 60, 20)], start, 2 * SECOND);
    assert_eq!(queue.remaining(LeaseId::from_wire(1).unwrap(), start), Some(62 * SECOND));
    assert_eq!(queue.remaining(LeaseId::from_wire(2).unwrap(), start), Some(22 * SECOND));
    assert_eq!(ids(queue.by_deadline()), [2, 1]);
}

#[test]
fn resume_resets_deadlines_like_promote() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    queue.grant(lease(1, 10, None), start);
    queue.grant(lease(2, 60, 20), start);
    queue.resume(start + 30 * SECOND, 2 * SECOND);
    let left = |id| queue.remaining(LeaseId::from_wire(id).unwrap(), start + 30 * SECOND);
    assert_eq!([left(1), left(2)], [Some(12 * SECOND), Some(22 * SECOND)]);
}

#[test]
fn promote_spreads_simultaneous_expiries() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let leases: Vec<_> = (1..=2000).map(|id| lease(id, 10, None)).collect();
    queue.promote(&leases, start, Duration::ZERO);
    let due = |after| queue.due(start + after * SECOND).count();
    assert_eq!([due(9), due(10), due(11), due(12)], [0, 750, 1500, 2000]);
}

/// The extension that the next leader will add.
const EXTENSION: Duration = Duration::from_millis(200);

/// Returns the checkpoints due `after` seconds from `start`.
fn pending(queue: &ExpiryQueue, start: Instant, after: f64, cadence: Cadence) -> Vec<(i64, i64)> {
    let checkpoints = queue.checkpoints(start + SECOND.mul_f64(after), cadence, EXTENSION);
    checkpoints.map(|(id, left)| (id.get(), left)).collect()
}

#[test]
fn checkpoints_active_lease_at_half_ttl() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let granted = lease(1, 1000, None);
    queue.grant(granted, start);
    queue.grant(lease(2, 9000, None), start);
    assert_eq!(pending(&queue, start, 500.0, Cadence::Steady), []);
    assert_eq!(pending(&queue, start, 500.5, Cadence::Steady), [(1, 500)]);
    queue.on_checkpoint(Lease { remaining_secs: Some(500), ..granted });
    assert_eq!(pending(&queue, start, 750.0, Cadence::Steady), []);
    assert_eq!(pending(&queue, start, 751.0, Cadence::Steady), [(1, 249)]);
    assert_eq!(queue.remaining(granted.id, start), Some(1000 * SECOND));
}

#[test]
fn checkpoints_idle_lease_soon_after_promote() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let (idle, renewed) = (lease(1, 100, None), lease(2, 100, None));
    queue.promote(&[idle, renewed], start, SECOND);
    queue.renew(renewed.id, start);
    assert_eq!(pending(&queue, start, 11.0, Cadence::Steady), []);
    assert_eq!(pending(&queue, start, 11.5, Cadence::Steady), [(1, 90)]);
    // A graceful shutdown checkpoints immediately, and a long lease is checkpointed early too.
    assert_eq!(pending(&queue, start, 3.5, Cadence::Final), [(1, 98)]);
    queue.promote(&[lease(3, 1_000_000, None)], start, SECOND);
    assert_eq!(pending(&queue, start, 30.0, Cadence::Steady), []);
    assert_eq!(pending(&queue, start, 31.5, Cadence::Steady), [(3, 999_970)]);
}

#[test]
fn final_checkpoint_covers_overdue_renewals() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    for (id, ttl_secs) in [(1, 30), (2, 20), (3, 1)] {
        queue.grant(lease(id, ttl_secs, None), start);
    }
    assert_eq!(pending(&queue, start, 0.9, Cadence::Final), []);
    assert_eq!(pending(&queue, start, 9.9, Cadence::Final), [(2, 10)]);
}

#[test]
fn has_checkpoint_includes_in_flight_proposal() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let granted = lease(1, 10, None);
    let id = granted.id;
    queue.grant(granted, start);
    assert!(!queue.has_checkpoint(id));
    queue.begin_checkpoint(id);
    assert!(queue.has_checkpoint(id), "checkpoint may be in the log");
    assert_eq!(pending(&queue, start, 9.0, Cadence::Steady), [], "already in flight");
    queue.renew(id, start);
    assert!(queue.has_checkpoint(id), "must survive a renewal");
    queue.resume(start, SECOND);
    assert!(queue.has_checkpoint(id), "must survive a resume");
    queue.abort_checkpoint(id);
    assert!(!queue.has_checkpoint(id));
    queue.begin_checkpoint(id);
    queue.on_checkpoint(Lease { remaining_secs: Some(3), ..granted });
    assert!(queue.has_checkpoint(id));
    queue.on_checkpoint(granted);
    assert!(!queue.has_checkpoint(id));
}

/// A revoke that Raft rejected must not count as in flight. Otherwise it is never retried, and an
/// abandoned 10 s lease lives forever while a member restarts every 4 s.
#[test]
fn aborted_revoke_allows_renewal_after_resume() {
    let (start, mut queue) = (Instant::now(), ExpiryQueue::default());
    let granted = lease(1, 2, None);
    queue.grant(granted, start);
    queue.begin_revoke(granted.id);
    queue.abort_revoke(granted.id);
    queue.resume(start + 3 * SECOND, SECOND);
    let renewed = Renewal::Renewed { ttl_secs: 2 };
    assert_eq!(queue.renew(granted.id, start + 3 * SECOND), renewed);
}
