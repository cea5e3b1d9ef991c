//! Tests of the liveness checker. Times are in seconds; member 0 is degraded from 5 to 40.

use std::ops::Range;

use orrery_proto::{
    SharedEvent,
    etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, PutRequest, RangeRequest,
        RangeResponse, ResponseHeader, WatchCreateRequest, WatchResponse,
    },
    mvccpb::{Event, KeyValue, event::EventType},
    v3lockpb::LockRequest,
};

use super::*;
use crate::{
    check::{
        Verdict,
        fixtures::{fault, unknown, valid, violated},
        replay::REFERENCE_WATCHER,
    },
    history::{Fault, Run, Watch},
};

const SECOND: Nanos = 1_000_000_000;
const LEASE: i64 = 7;

fn call(member: MemberIndex, at: u64, request: impl Into<Request>, outcome: Outcome) -> Call {
    let (began, ended) = (at * SECOND, (at + 1) * SECOND);
    Call { process: 0, member, began, ended, request: request.into(), outcome }
}

fn error(code: &str) -> Outcome {
    Outcome::Fail(Failure { code: code.into(), message: "the cause".into() })
}

fn read(at: u64, revision: i64, serializable: bool) -> Call {
    let header = Some(ResponseHeader { revision, ..Default::default() });
    let reply = RangeResponse { header, ..Default::default() };
    call(1, at, RangeRequest { serializable, ..Default::default() }, Outcome::Ok(reply.into()))
}

fn history(calls: impl IntoIterator<Item = Call>) -> History {
    let fault = Fault { healthy: vec![1, 2], ..fault("disk-hung", &[0], 5 * SECOND, 40 * SECOND) };
    let run = Run { members: 3, duration: 60 * SECOND, ..Run::default() };
    History { run, calls: calls.into_iter().collect(), faults: vec![fault], ..History::default() }
}

/// Member 1 serves reads throughout, while `request` fails at `member` once a second.
fn failing(member: MemberIndex, times: Range<u64>, request: impl Into<Request>) -> History {
    let request = request.into();
    let failed = times.map(|at| call(member, at, request.clone(), error("Unavailable")));
    history(failed.chain((0..60).map(|at| read(at, 1, false))))
}

/// A lease of 3 s has a key at revision 2, which is the latest until `expiry`. The watcher receives
/// the deletion only after the fault.
fn expiring(granted: u64, expiry: u64) -> History {
    let reply = LeaseGrantResponse { id: LEASE, ttl: 3, ..Default::default() };
    let grant = call(1, granted, LeaseGrantRequest::default(), Outcome::Ok(reply.into()));
    let reads = (granted..60).map(|at| read(at, if at <= expiry { 2 } else { 3 }, false));
    let event = |kind: EventType, mod_revision, lease| {
        let kv = Some(KeyValue { key: "a".into(), mod_revision, lease, ..Default::default() });
        SharedEvent::new(Event { r#type: kind.into(), kv, prev_kv: None })
    };
    let events = vec![event(EventType::Put, 2, LEASE), event(EventType::Delete, 3, 0)];
    let watch = Watch {
        name: REFERENCE_WATCHER.into(),
        member: 0,
        began: 0,
        ended: 60 * SECOND,
        request: WatchCreateRequest::default(),
        received: vec![(59 * SECOND, WatchResponse { events, ..Default::default() })],
        error: String::new(),
    };
    History { watches: vec![watch], ..history(reads.chain([grant])) }
}

#[test]
fn each_healthy_member_must_complete_each_class() {
    let (put, renewal) = (PutRequest::default, LeaseKeepAliveRequest::default());
    valid(check(&failing(1, 10..20, put())));
    violated(check(&failing(1, 10..21, put())), "member 1 failed all 11 writes");
    violated(check(&failing(1, 10..21, renewal)), "member 1 failed all 11 renewals");
    violated(check(&failing(2, 10..21, RangeRequest::default())), "member 2 failed all 11 reads");
}

#[test]
fn ignores_degraded_members_other_times_and_blocking_requests() {
    valid(check(&failing(0, 5..40, PutRequest::default())));
    valid(check(&failing(1, 0..15, PutRequest::default())));
    valid(check(&failing(1, 30..60, PutRequest::default())));
    valid(check(&failing(1, 5..40, LockRequest::default())));
}

#[test]
fn rejection_for_content_ends_a_stall_but_overload_does_not() {
    let with = |code| {
        let mut history = failing(1, 10..25, PutRequest::default());
        history.calls[7].outcome = error(code);
        check(&history)
    };
    valid(with("NotFound"));
    violated(with("ResourceExhausted"), "failed all 15 writes");
}

#[test]
fn serializable_read_does_not_end_a_stall() {
    let failed = (10..25).map(|at| call(1, at, RangeRequest::default(), error("Unavailable")));
    violated(check(&history(failed.chain([read(17, 1, true)]))), "failed all 15 reads");
}

#[test]
fn sparse_failures_are_no_stall() {
    let failed = [10, 30].map(|at| call(1, at, PutRequest::default(), error("Unavailable")));
    valid(check(&history(failed)));
}

#[test]
fn applies_only_with_a_healthy_quorum() {
    let mut stalled = failing(1, 5..40, PutRequest::default());
    stalled.faults[0].healthy.clear();
    assert_eq!(check(&stalled).verdict, Verdict::Valid);
    stalled.faults.clear();
    violated(check(&stalled), "under no fault: the cause");
    unknown(check(&history([])), "nothing to check");
}

#[test]
fn leases_must_expire_within_the_bound() {
    valid(check(&expiring(10, 24)));
    violated(check(&expiring(10, 25)), "lease 7 was due at 14");
    // The TTL counts from the start of the fault, and the delay only until its end.
    valid(check(&expiring(0, 18)));
    valid(check(&expiring(30, 55)));
    let mut never = expiring(10, 60);
    never.watches[0].received[0].1.events.pop();
    violated(check(&never), "lease 7");
}

#[test]
fn failed_renewal_may_have_extended_the_lease() {
    let mut history = expiring(10, 30);
    history.calls.push(call(0, 20, LeaseKeepAliveRequest { id: LEASE }, error("Unavailable")));
    valid(check(&history));
}

#[test]
fn stale_read_does_not_show_a_late_expiry() {
    let mut history = expiring(10, 14);
    history.calls.push(read(35, 2, true));
    valid(check(&history));
}
