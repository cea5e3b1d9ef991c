//! Lease checker: leases expire neither early nor too late, as observed through their attached
//! keys.
//!
//! A lease must live for at least its TTL after its last acknowledged renewal was sent. The harness
//! and the members share one monotonic clock, so this bound is exact.

use std::collections::BTreeMap;

use orrery_proto::mvccpb::event::EventType;

use super::{CheckResult, Verdict, replay::revision_log::EventLog};
use crate::history::{History, Nanos, Outcome, Request, RpcReply};

/// Maximum time a lease may outlive its TTL after the last renewal attempt. Failovers extend
/// leases, and faults can delay expiry.
const MAX_LAG: Nanos = 30 * SECOND;

const SECOND: Nanos = 1_000_000_000;

/// Each lease's key is this prefix followed by the lease ID.
const PREFIX: &str = "lease/";

/// A lease as observed by its client.
#[derive(Default)]
pub(super) struct Lease {
    /// 0 if no grant was acknowledged.
    pub(super) ttl: Nanos,
    /// Send time of the last acknowledged grant or renewal.
    renewed: Nanos,
    /// Completion time of the last renewal attempt.
    pub(super) attempted: Nanos,
    revoked: bool,
    put_at: Option<i64>,
}

pub fn check(history: &History) -> CheckResult {
    let mut notes = Vec::new();
    let (verdict, checked) = match EventLog::new(history) {
        Err(err) => (err.into(), 0),
        Ok(log) => match check_expiries(history, &log, &mut notes) {
            Ok(0) => (Verdict::Unknown("no lease expired".to_owned()), 0),
            Ok(checked) => (Verdict::Valid, checked),
            Err(proof) => (Verdict::Violated(proof), 1),
        },
    };
    CheckResult { name: "lease".to_owned(), verdict, checked, notes }
}

fn check_expiries(
    history: &History,
    log: &EventLog,
    notes: &mut Vec<String>,
) -> Result<u64, String> {
    let leases = leases(history);
    let mut expired = BTreeMap::new();
    for revision in 2..=log.last() {
        let (events, seen) = log.events(revision);
        for event in events.iter().filter(|event| event.r#type == EventType::Delete as i32) {
            let key = event.kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default();
            if let Some(id) = lease_id(&key) {
                expired.insert(id, seen);
            }
        }
    }
    let end = history.calls.iter().map(|call| call.ended).max().unwrap_or(0);
    let mut lags: Vec<Nanos> = Vec::new();
    for (id, lease) in leases.iter().filter(|(_, lease)| lease.put_at.is_some()) {
        match expired.get(id) {
            Some(seen) if !lease.revoked && *seen < lease.renewed + lease.ttl => {
                let early = lease.renewed + lease.ttl - seen;
                return Err(format!(
                    "lease {id:x} with TTL {} s, renewed at {}, expired by {seen}: {} ms early",
                    lease.ttl / SECOND,
                    lease.renewed,
                    early / 1_000_000
                ));
            }
            Some(seen) => lags.push(seen.saturating_sub(lease.attempted + lease.ttl)),
            None if end > lease.attempted + lease.ttl + MAX_LAG => {
                return Err(format!("lease {id:x} never expired: last try at {}", lease.attempted));
            }
            None => {}
        }
    }
    lags.sort_unstable();
    if let Some(worst) = lags.last() {
        let median = lags[lags.len() / 2];
        let ms = |nanos: Nanos| nanos / 1_000_000;
        notes.push(format!("late by {} ms (median), {} ms (max)", ms(median), ms(*worst)));
        if *worst > MAX_LAG {
            return Err(format!("a lease expired {} ms late", ms(*worst)));
        }
    }
    Ok(lags.len() as u64)
}

/// Parses the lease ID from a key.
fn lease_id(key: &[u8]) -> Option<i64> {
    std::str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.parse().ok()
}

/// Returns every lease that a call refers to, by ID.
pub(super) fn leases(history: &History) -> BTreeMap<i64, Lease> {
    let mut leases: BTreeMap<i64, Lease> = BTreeMap::new();
    let nanos = |seconds: i64| u64::try_from(seconds).unwrap_or(0) * SECOND;
    for call in &history.calls {
        match (&call.request, &call.outcome) {
            (Request::LeaseGrant(_), Outcome::Ok(RpcReply::LeaseGrant(granted))) => {
                let lease = leases.entry(granted.id).or_default();
                lease.ttl = nanos(granted.ttl);
                lease.renewed = lease.renewed.max(call.began);
                lease.attempted = lease.attempted.max(call.ended);
            }
            (Request::LeaseKeepAlive(request), outcome) => {
                let lease = leases.entry(request.id).or_default();
                lease.attempted = lease.attempted.max(call.ended);
                if let Outcome::Ok(RpcReply::LeaseKeepAlive(resp)) = outcome
                    && resp.ttl > 0
                {
                    lease.renewed = lease.renewed.max(call.began);
                }
            }
            (Request::LeaseRevoke(request), _) => {
                leases.entry(request.id).or_default().revoked = true;
            }
            (Request::Put(request), Outcome::Ok(resp)) => {
                if let Some(id) = lease_id(&request.key) {
                    leases.entry(id).or_default().put_at = Some(resp.revision());
                }
            }
            _ => {}
        }
    }
    leases
}
