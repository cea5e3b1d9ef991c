//! Tests of alarm enforcement for each command.

use super::*;
use crate::{
    StateMachine,
    tests::{Machine, operations},
};
use orrery_proto::{
    command::MemberPublish,
    etcdserverpb::{
        AlarmMember, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
        LeaseRevokeRequest, RangeRequest, compare::TargetUnion,
    },
};

impl Machine {
    fn alarm(&mut self, action: AlarmAction, member_id: u64, alarm: i32) -> Vec<(u64, i32)> {
        let request = AlarmRequest { action: action as i32, member_id, alarm };
        match self.apply(Operation::Alarm(request)).reply {
            Ok(Reply::Alarm(response)) => pairs(&response.alarms),
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that each operation gets the `expected` alarm rejection, if any.
    #[track_caller]
    fn check(&mut self, operations: &[Operation], expected: Option<Rejection>) {
        for operation in operations {
            let rejection = match self.apply(operation.clone()).reply {
                Err(rejection @ (Rejection::NoSpace | Rejection::Corrupt)) => Some(rejection),
                Ok(_) | Err(_) => None,
            };
            assert_eq!(rejection, expected, "{operation:?}");
        }
    }
}

fn pairs(alarms: &[AlarmMember]) -> Vec<(u64, i32)> {
    alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect()
}

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

fn get(key: &'static str) -> Request {
    Request::RequestRange(RangeRequest { key: key.into(), ..RangeRequest::default() })
}

fn txn(success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
    let (success, failure) = (operations(success), operations(failure));
    TxnRequest { compare: Vec::new(), success, failure }
}

fn delete(key: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() }
}

/// Builds the compaction transaction of a Kubernetes API server.
fn kubernetes_compaction() -> TxnRequest {
    let compare = Compare {
        key: COMPACTION_KEY.into(),
        target: CompareTarget::Version as i32,
        result: CompareResult::Equal as i32,
        target_union: Some(TargetUnion::Version(3)),
        ..Compare::default()
    };
    let put = Request::RequestPut(put("compact_rev_key", "1234"));
    TxnRequest { compare: vec![compare], ..txn(vec![put], vec![get("compact_rev_key")]) }
}

fn growing_ops() -> Vec<Operation> {
    let put_a = || Request::RequestPut(put("a", "1"));
    let nested = Request::RequestTxn(txn(vec![put_a()], Vec::new()));
    vec![
        Operation::Put(put("a", "1")),
        Operation::Txn(txn(vec![put_a()], Vec::new())),
        Operation::Txn(txn(Vec::new(), vec![put_a()])),
        Operation::Txn(txn(vec![get("a"), nested], Vec::new())),
        Operation::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 }),
    ]
}

fn shrinking_ops() -> Vec<Operation> {
    vec![
        Operation::DeleteRange(delete("a")),
        Operation::Txn(txn(vec![Request::RequestDeleteRange(delete("a"))], vec![get("a")])),
        Operation::Compact(CompactionRequest { revision: 1, physical: false }),
        Operation::LeaseRevoke(LeaseRevokeRequest { id: 9 }),
        Operation::Txn(kubernetes_compaction()),
    ]
}

const NO_SPACE: i32 = AlarmType::Nospace as i32;
const CORRUPT: i32 = AlarmType::Corrupt as i32;

#[test]
fn nospace_rejects_only_growing_ops() {
    let mut machine = Machine::new();
    machine.check(&growing_ops(), None);
    machine.alarm(AlarmAction::Activate, 3, NO_SPACE);
    machine.check(&growing_ops(), Some(Rejection::NoSpace));
    machine.check(&shrinking_ops(), None);
    machine.alarm(AlarmAction::Deactivate, 3, NO_SPACE);
    machine.check(&growing_ops(), None);
}

#[test]
fn corrupt_rejects_writes_but_not_membership_changes() {
    let mut machine = Machine::new();
    machine.alarm(AlarmAction::Activate, 3, NO_SPACE);
    machine.alarm(AlarmAction::Activate, 0, CORRUPT);
    machine.check(&growing_ops(), Some(Rejection::Corrupt));
    machine.check(&shrinking_ops(), Some(Rejection::Corrupt));
    machine.check(&[Operation::MemberPublish(MemberPublish::default())], None);
    machine.alarm(AlarmAction::Deactivate, 0, CORRUPT);
    machine.check(&growing_ops(), Some(Rejection::NoSpace));
}

#[test]
fn nospace_exempts_only_exact_kubernetes_compaction() {
    #[track_caller]
    fn check(change: impl FnOnce(&mut TxnRequest), takes_space: bool) {
        let mut txn = kubernetes_compaction();
        change(&mut txn);
        assert_eq!(txn_takes_space(&txn), takes_space);
    }
    let put =
        |value: &'static str| operations(vec![Request::RequestPut(put("compact_rev_key", value))]);
    check(|_| (), false);
    check(|txn| txn.success = put("9223372036854775807"), false);
    check(|txn| txn.success = put("92233720368547758070"), true);
    check(|txn| txn.success = put("12a"), true);
    check(|txn| txn.compare.clear(), true);
    check(|txn| txn.compare[0].target = CompareTarget::Mod as i32, true);
    check(|txn| txn.compare[0].result = CompareResult::Greater as i32, true);
    check(|txn| txn.compare[0].key = "a".into(), true);
    check(|txn| txn.success.extend(put("1")), true);
    check(|txn| txn.failure = put("1"), true);
    check(|txn| txn.failure.clear(), true);
    let leased = |txn: &mut TxnRequest| {
        let Some(Request::RequestPut(put)) = &mut txn.success[0].request else { panic!() };
        put.lease = 7;
    };
    check(leased, true);
}

#[test]
fn alarm_responses_match_etcd() {
    use AlarmAction::{Activate, Deactivate, Get};
    let mut machine = Machine::new();
    assert_eq!(machine.alarm(Activate, 5, NO_SPACE), [(5, NO_SPACE)]);
    assert_eq!(machine.alarm(Activate, 5, NO_SPACE), [(5, NO_SPACE)]);
    assert_eq!(machine.alarm(Activate, 2, CORRUPT), [(2, CORRUPT)]);
    assert_eq!(machine.alarm(Activate, 2, 0), []);
    assert_eq!(machine.alarm(Get, 0, 0), [(5, NO_SPACE), (2, CORRUPT)]);
    assert_eq!(machine.alarm(Get, 5, CORRUPT), [(2, CORRUPT)]);
    assert_eq!(machine.alarm(Deactivate, 2, 0), []);
    assert_eq!(machine.alarm(Deactivate, 2, NO_SPACE), []);
    assert_eq!(machine.alarm(Deactivate, 5, NO_SPACE), [(5, NO_SPACE)]);
    assert_eq!(machine.alarm(Deactivate, 5, NO_SPACE), []);
    assert_eq!(machine.alarm(Activate, 1, 9), [(1, 9)]);
    let listed = machine.view().alarms().unwrap().list(None);
    assert_eq!(pairs(&listed), [(2, CORRUPT), (1, 9)]);
}

#[test]
fn alarm_changes_are_reported_and_persisted() {
    let mut machine = Machine::new();
    let activate = || {
        let action = AlarmAction::Activate as i32;
        Operation::Alarm(AlarmRequest { action, member_id: 5, alarm: NO_SPACE })
    };
    assert!(machine.apply(activate()).alarms_changed);
    assert!(!machine.apply(activate()).alarms_changed);
    machine.machine = StateMachine::open(machine.storage.clone()).unwrap();
    machine.check(&growing_ops(), Some(Rejection::NoSpace));
}
