//! Liveness checker: while a healthy quorum is connected, its members complete requests and expire
//! leases within [`BOUND`].
//!
//! Each member and each class of request is checked separately, because a cluster with a degraded
//! leader can serve reads and writes while it neither renews nor expires leases.

use std::collections::BTreeMap;

use super::{CheckResult, Findings, findings::seconds, lease, replay::revision_log::EventLog};
use crate::{
    client::is_read_only,
    history::{Call, Failure, History, MemberIndex, Nanos, Outcome, Request, RpcReply},
};

/// Maximum time for which a healthy member may fail all requests of a class, and by which a lease
/// may expire late. Allows for a leader change on a busy machine.
const BOUND: Nanos = 10_000_000_000;

/// Minimum number of consecutive failures in a violation. Fewer say nothing about the time between
/// them.
const FAILURES_MIN: usize = 4;

/// Codes of requests that a member did process, and rejected for their content.
const REJECTIONS: [&str; 5] =
    ["InvalidArgument", "NotFound", "AlreadyExists", "FailedPrecondition", "OutOfRange"];

/// A period in which `healthy` members were connected to a healthy quorum.
struct Period {
    began: Nanos,
    ended: Nanos,
    healthy: Vec<MemberIndex>,
    /// The fault, for messages.
    cause: String,
}

/// Checks every period that is long enough to exceed the bound.
pub fn check(history: &History) -> CheckResult {
    let mut findings = Findings::new("liveness");
    let periods = periods(history);
    if periods.is_empty() {
        findings.not_applicable("no long fault left a healthy quorum".into());
        return findings.finish();
    }
    // The replay checker reports an incomplete event log.
    let last_held = EventLog::new(history).map(|log| last_held(&log)).unwrap_or_default();
    for period in &periods {
        let mut calls: Vec<&Call> = history.calls.iter().filter(|c| period.contains(c)).collect();
        calls.sort_by_key(|call| call.began);
        let stall = seconds(check_requests(period, &calls, &mut findings));
        let delay = seconds(check_expiries(history, &last_held, period, &calls, &mut findings));
        findings.note(format!("{}: longest stall {stall}, expiry delay {delay}", period.cause));
    }
    findings.finish()
}

impl Period {
    fn contains(&self, call: &Call) -> bool {
        self.healthy.contains(&call.member) && self.began <= call.began && call.ended <= self.ended
    }
}

fn periods(history: &History) -> Vec<Period> {
    let faults = history.faults.iter().map(|fault| Period {
        began: fault.began,
        ended: fault.ended,
        healthy: fault.healthy.clone(),
        cause: format!("{} ({})", fault.name, fault.detail),
    });
    let before_faults = Period {
        began: 0,
        ended: history.faults.first().map_or(history.run.duration, |fault| fault.began),
        healthy: (0..history.run.members).collect(),
        cause: "no fault".to_owned(),
    };
    let all = std::iter::once(before_faults).chain(faults);
    all.filter(|period| !period.healthy.is_empty() && period.ended > period.began + BOUND).collect()
}

/// Checks each series of consecutive failures. Returns the duration of the longest.
fn check_requests(period: &Period, calls: &[&Call], findings: &mut Findings) -> Nanos {
    let mut groups: BTreeMap<(MemberIndex, &str), Vec<&Call>> = BTreeMap::new();
    for call in calls {
        if let Some(class) = class(&call.request) {
            groups.entry((call.member, class)).or_default().push(call);
        }
    }
    let mut longest = 0;
    for ((member, class), calls) in groups {
        findings.add_checked(calls.len());
        for failed in calls.split(|call| failure(call).is_none()) {
            let (Some(first), Some(last)) = (failed.first(), failed.last()) else { continue };
            let stall = last.ended - first.began;
            longest = longest.max(stall);
            findings.ensure(stall <= BOUND || failed.len() < FAILURES_MIN, || {
                format!(
                    "healthy member {member} failed all {} {class} for {} from {} on, under {}: {}",
                    failed.len(),
                    seconds(stall),
                    seconds(first.began),
                    period.cause,
                    failure(last).map_or("", |failure| &failure.message),
                )
            });
        }
    }
    longest
}

/// Checks that no response shows a key of an overdue lease to exist. Returns the longest delay.
///
/// The evidence is the revision of a linearizable response. The arrival of the deletion event would
/// prove nothing, because the watcher may be connected to the degraded member.
fn check_expiries(
    history: &History,
    last_held: &BTreeMap<i64, i64>,
    period: &Period,
    calls: &[&Call],
    findings: &mut Findings,
) -> Nanos {
    let mut longest = 0;
    for (id, lease) in lease::leases(history) {
        // The TTL is unknown if the grant was not acknowledged.
        let Some(held) = last_held.get(&id).filter(|_| lease.ttl > 0) else { continue };
        let shows_key = |call: &&&Call| current_revision(call).is_some_and(|rev| rev <= *held);
        let Some(witness) = calls.iter().rfind(shows_key) else { continue };
        // A leader change at the start of the period may restart the TTL.
        let due = lease.attempted.max(period.began) + lease.ttl;
        let delay = witness.began.saturating_sub(due);
        longest = longest.max(delay);
        findings.add_checked(1);
        findings.ensure(delay <= BOUND, || {
            let (due, delay, cause) = (seconds(due), seconds(delay), &period.cause);
            format!(
                "lease {id:x} was due at {due} but still had a key {delay} later, under {cause}"
            )
        });
    }
    longest
}

/// Returns the last revision at which each lease had a key.
fn last_held(log: &EventLog) -> BTreeMap<i64, i64> {
    let (mut owners, mut last) = (BTreeMap::new(), BTreeMap::new());
    for revision in 2..=log.last() {
        // A deletion event has no lease.
        for kv in log.events(revision).0.iter().filter_map(|event| event.kv.as_ref()) {
            last.extend(owners.insert(&kv.key[..], kv.lease).map(|lease| (lease, revision - 1)));
        }
    }
    last.extend(owners.into_values().map(|lease| (lease, log.last())));
    last
}

/// Returns the class of a request that needs a quorum and does not wait for other clients.
fn class(request: &Request) -> Option<&'static str> {
    match request {
        Request::Range(range) if range.serializable => None,
        Request::Range(_) | Request::Txn(_) if is_read_only(request) => Some("reads"),
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_) => Some("writes"),
        Request::LeaseKeepAlive(_) => Some("renewals"),
        _ => None,
    }
}

/// Returns the error of a call that the member did not complete.
fn failure(call: &Call) -> Option<&Failure> {
    let (Outcome::Fail(failure) | Outcome::Info(failure)) = &call.outcome else { return None };
    (!REJECTIONS.contains(&failure.code.as_str())).then_some(failure)
}

/// Returns a revision that was the cluster's latest at some time during the call.
fn current_revision(call: &Call) -> Option<i64> {
    let Outcome::Ok(reply) = &call.outcome else { return None };
    let is_kv = matches!(reply, RpcReply::Range(_) | RpcReply::Put(_) | RpcReply::Txn(_));
    (is_kv && class(&call.request).is_some()).then(|| reply.revision())
}

#[cfg(test)]
mod tests;
