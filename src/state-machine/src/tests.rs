//! Tests of individual commands through the public interface. Property tests over whole logs are in
//! `tests/pure/state_properties.rs`.

mod audit;
mod auth;
mod prefix_quota;
mod recovery;
mod regions;
mod standby;

use bytes::Bytes;

use super::{ApplyResult, Compaction, Entry, Payload, Rejection, Reply, StateMachine, View};
use orrery_proto::{
    command::{Bootstrap, Command, MemberAdd, MemberPublish, command::Operation},
    etcdserverpb::{
        CompactionRequest, Compare, DeleteRangeRequest, LeaseCheckpoint, LeaseCheckpointRequest,
        LeaseGrantRequest, LeaseRevokeRequest, Member, MemberPromoteRequest, MemberRemoveRequest,
        MemberUpdateRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::{KeyValue, event::EventType},
};
use orrery_storage::{Location, Storage};
use orrery_tables::{
    lease::{Change, Lease},
    membership,
};
use orrery_types::{ClusterId, LeaseId, LogId, MemberId, Revision};

/// A state machine on an in-memory store.
pub(super) struct Machine {
    pub(super) storage: Storage,
    pub(super) machine: StateMachine,
    index: u64,
}

impl Machine {
    pub(super) fn new() -> Machine {
        let storage = Storage::open(Location::Memory).unwrap();
        let machine = StateMachine::open(storage.clone()).unwrap();
        Machine { storage, machine, index: 0 }
    }

    fn entry(&mut self, payload: Payload) -> ApplyResult {
        self.index += 1;
        let id = LogId { term: 1, node: 1, index: self.index };
        self.machine.apply(vec![Entry { id, payload }]).unwrap().remove(0)
    }

    pub(super) fn apply(&mut self, operation: Operation) -> ApplyResult {
        let command = Command { operation: Some(operation), ..Command::default() };
        self.entry(Payload::Command(command))
    }

    #[track_caller]
    fn expect_err(&mut self, operation: Operation, expected: Rejection) {
        assert_eq!(self.apply(operation).reply, Err(expected));
    }

    fn put(&mut self, key: &'static str, value: &'static str, lease: i64) -> ApplyResult {
        self.apply(Operation::Put(put(key, value, lease)))
    }

    fn grant(&mut self, id: i64, ttl: i64) -> ApplyResult {
        self.apply(Operation::LeaseGrant(LeaseGrantRequest { id, ttl }))
    }

    fn txn(&mut self, request: TxnRequest) -> TxnResponse {
        match self.apply(Operation::Txn(request)).reply {
            Ok(Reply::Txn(response)) => response,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn view(&self) -> View {
        View::new(self.storage.snapshot()).unwrap()
    }

    fn get(&self, key: &'static str) -> Option<KeyValue> {
        self.view().keys().range(&range(key)).unwrap().kvs.pop()
    }

    fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.view().lease_keys(lease_id(id)).unwrap()
    }
}

fn put(key: &'static str, value: &'static str, lease: i64) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() }
}

fn delete(key: &'static str, range_end: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: true }
}

fn range(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

fn compact(revision: i64) -> Operation {
    Operation::Compact(CompactionRequest { revision, physical: false })
}

fn revoke(id: i64) -> Operation {
    Operation::LeaseRevoke(LeaseRevokeRequest { id })
}

fn lease_id(id: i64) -> LeaseId {
    LeaseId::from_wire(id).unwrap()
}

fn revision(raw: i64) -> Revision {
    Revision::from_wire(raw).unwrap()
}

pub(super) fn operations(requests: impl IntoIterator<Item = Request>) -> Vec<RequestOp> {
    requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

fn version_is(key: &'static str, version: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Version.into(),
        key: key.into(),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    }
}

#[test]
fn put_returns_revision_and_prev_kv() {
    let mut machine = Machine::new();
    let applied = machine.put("a", "1", 0);
    assert_eq!(applied.revision, revision(2));
    assert_eq!(applied.events.len(), 1);
    let request = PutRequest { prev_kv: true, ..put("a", "2", 0) };
    let Ok(Reply::Put(response)) = machine.apply(Operation::Put(request)).reply else { panic!() };
    assert_eq!(response.header.unwrap().revision, 3);
    let previous = response.prev_kv.unwrap();
    assert_eq!((previous.value.as_ref(), previous.version), (&b"1"[..], 1));
    assert_eq!(machine.get("a").unwrap().version, 2);
}

#[test]
fn put_supports_ignore_value_and_ignore_lease() {
    let mut machine = Machine::new();
    machine.grant(7, 60);
    let keep_value = |lease| PutRequest { ignore_value: true, ..put("a", "", lease) };
    let keep_lease = |value| PutRequest { ignore_lease: true, ..put("a", value, 0) };
    machine.expect_err(Operation::Put(keep_value(0)), Rejection::KeyNotFound);
    machine.expect_err(Operation::Put(keep_lease("x")), Rejection::KeyNotFound);
    machine.put("a", "1", 0);
    machine.apply(Operation::Put(keep_value(7)));
    let kv = machine.get("a").unwrap();
    assert_eq!((kv.value.as_ref(), kv.lease), (&b"1"[..], 7));
    machine.apply(Operation::Put(keep_lease("2")));
    let kv = machine.get("a").unwrap();
    assert_eq!((kv.value.as_ref(), kv.lease, kv.version), (&b"2"[..], 7, 3));
}

#[test]
fn empty_delete_does_not_advance_revision() {
    let mut machine = Machine::new();
    machine.put("a", "1", 0);
    machine.put("b", "2", 0);
    let applied = machine.apply(Operation::DeleteRange(delete("x", "")));
    assert_eq!((applied.revision, applied.events.len()), (revision(3), 0));
    let applied = machine.apply(Operation::DeleteRange(delete("a", "c")));
    assert_eq!(applied.revision, revision(4));
    let Ok(Reply::DeleteRange(response)) = applied.reply else { panic!() };
    assert_eq!((response.deleted, response.prev_kvs.len()), (2, 2));
    assert_eq!(response.header.unwrap().revision, 4);
    for (event, key) in applied.events.iter().zip(["a", "b"]) {
        let expected = KeyValue { key: key.into(), mod_revision: 4, ..KeyValue::default() };
        assert_eq!(event.r#type, EventType::Delete as i32);
        assert_eq!(event.kv, Some(expected));
    }
}

#[test]
fn txn_reads_own_writes_but_compares_prior_state() {
    let mut machine = Machine::new();
    let nested = TxnRequest {
        compare: vec![version_is("a", 0)],
        success: operations([Request::RequestPut(put("c", "before", 0))]),
        failure: operations([Request::RequestPut(put("c", "after", 0))]),
    };
    let response = machine.txn(TxnRequest {
        compare: vec![version_is("a", 0)],
        success: operations([
            Request::RequestRange(range("a")),
            Request::RequestPut(put("a", "1", 0)),
            Request::RequestRange(range("a")),
            Request::RequestTxn(nested),
            Request::RequestDeleteRange(delete("b", "")),
        ]),
        failure: Vec::new(),
    });
    assert!(response.succeeded);
    assert_eq!(response.header.unwrap().revision, 2);
    let results = response.responses.into_iter().map(|op| match op.response.unwrap() {
        Response::ResponseRange(range) => (range.header.unwrap().revision, range.kvs.len() as i64),
        Response::ResponsePut(put) => (put.header.unwrap().revision, 0),
        Response::ResponseDeleteRange(delete) => (delete.header.unwrap().revision, delete.deleted),
        Response::ResponseTxn(txn) => (txn.header.unwrap().revision, txn.succeeded.into()),
    });
    assert_eq!(results.collect::<Vec<_>>(), [(1, 0), (2, 0), (2, 1), (0, 1), (2, 0)]);
    assert_eq!(machine.get("c").unwrap().value, "before");
}

#[test]
fn rejected_txn_changes_nothing() {
    let mut machine = Machine::new();
    machine.put("a", "1", 0);
    let check = |machine: &mut Machine, last: Request, expected| {
        let success = operations([Request::RequestPut(put("b", "1", 0)), last]);
        let request = TxnRequest { success, ..TxnRequest::default() };
        machine.expect_err(Operation::Txn(request.clone()), expected);
        assert_eq!(machine.get("b"), None);
        // The branch that is not taken is not checked.
        let (success, failure) = (Vec::new(), request.success);
        assert!(machine.txn(TxnRequest { success, failure, ..TxnRequest::default() }).succeeded);
    };
    let range_at = |revision| Request::RequestRange(RangeRequest { revision, ..range("a") });
    machine.apply(compact(2));
    let compacted = Rejection::Compacted(revision(2));
    check(&mut machine, range_at(3), Rejection::FutureRevision(revision(2)));
    check(&mut machine, range_at(1), compacted.clone());
    check(&mut machine, range_at(-1), compacted);
    let no_lease = Rejection::LeaseNotFound(lease_id(5));
    check(&mut machine, Request::RequestPut(put("c", "", 5)), no_lease);
    let twice = Rejection::Malformed("a key is put twice");
    check(&mut machine, Request::RequestPut(put("b", "2", 0)), twice);
    let both = Rejection::Malformed("a key is put and deleted");
    check(&mut machine, Request::RequestDeleteRange(delete("a", "c")), both);
    let ignoring = PutRequest { ignore_lease: true, ..put("c", "", 0) };
    check(&mut machine, Request::RequestPut(ignoring), Rejection::KeyNotFound);
}

#[test]
fn compares_match_etcd() {
    let mut machine = Machine::new();
    machine.grant(9, 60);
    machine.put("a", "5", 9);
    machine.put("b", "6", 0);
    let check = |key: &'static str, end: &'static str, target, result, union, expected| {
        let compare = Compare {
            result: CompareResult::into(result),
            target: CompareTarget::into(target),
            key: key.into(),
            range_end: end.into(),
            target_union: union,
        };
        let request = TxnRequest { compare: vec![compare.clone()], ..TxnRequest::default() };
        let response = machine.view().keys().txn(&request).unwrap();
        assert_eq!(response.succeeded, expected, "{compare:?}");
    };
    use CompareResult::{Equal, Greater, Less, NotEqual};
    let value = |text: &'static str| Some(TargetUnion::Value(text.into()));
    check("a", "", CompareTarget::Value, Equal, value("5"), true);
    check("a", "", CompareTarget::Value, Greater, value("4"), true);
    check("a", "", CompareTarget::Value, Less, value("5"), false);
    check("x", "", CompareTarget::Value, NotEqual, value("5"), false);
    check("x", "", CompareTarget::Value, Equal, None, false);
    check("x", "", CompareTarget::Create, Equal, Some(TargetUnion::CreateRevision(0)), true);
    check("a", "", CompareTarget::Create, Equal, Some(TargetUnion::CreateRevision(2)), true);
    check("b", "", CompareTarget::Mod, Equal, Some(TargetUnion::ModRevision(3)), true);
    check("a", "", CompareTarget::Lease, Equal, Some(TargetUnion::Lease(9)), true);
    check("a", "", CompareTarget::Version, Greater, None, true);
    check("a", "c", CompareTarget::Value, Greater, value("4"), true);
    check("a", "c", CompareTarget::Value, Equal, value("5"), false);
    check("x", "z", CompareTarget::Version, Equal, Some(TargetUnion::Version(0)), true);
    check("x", "z", CompareTarget::Value, NotEqual, value("5"), false);
}

#[test]
fn compact_validation_matches_etcd() {
    let mut machine = Machine::new();
    let compacted = |from, to| Ok(Reply::Compact(Compaction { from, to }));
    machine.expect_err(compact(-1), Rejection::Compacted(revision(1)));
    let zero = Revision::ZERO;
    assert_eq!(machine.apply(compact(0)).reply, compacted(None, zero));
    machine.expect_err(compact(0), Rejection::Compacted(zero));
    machine.expect_err(compact(-1), Rejection::Compacted(zero));
    machine.expect_err(compact(2), Rejection::FutureRevision(revision(1)));
    machine.put("a", "1", 0);
    machine.put("a", "2", 0);
    assert_eq!(machine.apply(compact(2)).reply, compacted(Some(zero), revision(2)));
    machine.expect_err(compact(2), Rejection::Compacted(revision(2)));
    machine.expect_err(compact(0), Rejection::Compacted(revision(2)));
    assert_eq!(machine.view().keys().compact_rev(), Some(revision(2)));
}

#[test]
fn revoke_deletes_keys_in_one_revision() {
    let mut machine = Machine::new();
    machine.grant(7, 60);
    machine.grant(8, 60);
    for key in ["c", "a", "b", "d"] {
        machine.put(key, "x", 7);
    }
    machine.put("b", "moved", 8);
    machine.put("d", "free", 0);
    machine.apply(Operation::DeleteRange(delete("x", "")));
    assert_eq!(machine.lease_keys(7), ["a", "c"]);
    assert_eq!(machine.lease_keys(8), ["b"]);

    let applied = machine.apply(revoke(7));
    assert_eq!(applied.reply, Ok(Reply::Done));
    assert_eq!(applied.revision, revision(8));
    assert_eq!(applied.leases, [Change::Revoked(lease_id(7))]);
    let keys: Vec<_> =
        applied.events.iter().map(|event| event.into_owned().kv.unwrap().key).collect();
    assert_eq!(keys, ["a", "c"]);
    assert_eq!(machine.view().lease(lease_id(7)).unwrap(), None);
    assert_eq!(machine.lease_keys(7), [""; 0]);
    assert_eq!(machine.get("b").unwrap().lease, 8);

    machine.apply(Operation::DeleteRange(delete("b", "")));
    assert_eq!(machine.lease_keys(8), [""; 0]);
    let applied = machine.apply(revoke(8));
    assert_eq!((applied.revision, applied.events.len()), (revision(9), 0));
    assert_eq!(machine.view().leases().unwrap(), []);
}

#[test]
fn grant_validates_id_and_ttl() {
    let mut machine = Machine::new();
    let applied = machine.grant(-7, 60);
    let granted = Lease { id: lease_id(-7), ttl_secs: 60, remaining_secs: None };
    assert_eq!(applied.leases, [Change::Granted(granted)]);
    let Ok(Reply::LeaseGrant(response)) = applied.reply else { panic!() };
    assert_eq!((response.id, response.ttl, response.header.unwrap().revision), (-7, 60, 1));
    let grant = |id, ttl| Operation::LeaseGrant(LeaseGrantRequest { id, ttl });
    machine.expect_err(grant(-7, 60), Rejection::LeaseExists(lease_id(-7)));
    machine.expect_err(grant(1, 9_000_000_001), Rejection::LeaseTtlTooLarge(9_000_000_001));
    assert!(machine.apply(grant(1, 9_000_000_000)).reply.is_ok());
    for invalid in [grant(0, 60), grant(2, 0), grant(2, -1)] {
        assert!(matches!(machine.apply(invalid).reply, Err(Rejection::Malformed(_))));
    }
    machine.expect_err(revoke(99), Rejection::LeaseNotFound(lease_id(99)));
    assert!(matches!(machine.apply(revoke(0)).reply, Err(Rejection::Malformed(_))));
}

#[test]
fn checkpoint_sets_and_clears_remaining_ttl() {
    let mut machine = Machine::new();
    machine.grant(7, 60);
    let checkpoint = |remaining_ttl| {
        let entry = |id| LeaseCheckpoint { id, remaining_ttl };
        let checkpoints = vec![entry(99), entry(7), entry(0)];
        Operation::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints })
    };
    for (ttl, expected) in [(40, Some(40)), (0, None), (99, Some(60)), (-5, None)] {
        let applied = machine.apply(checkpoint(ttl));
        let lease = Lease { id: lease_id(7), ttl_secs: 60, remaining_secs: expected };
        assert_eq!(applied.leases, [Change::Checkpointed(lease)]);
        assert_eq!(machine.view().leases().unwrap(), [lease]);
    }
}

#[test]
fn only_first_bootstrap_takes_effect() {
    let mut machine = Machine::new();
    let member = |id| Member { id, name: format!("m{id}"), ..Member::default() };
    let bootstrap = |cluster_id, ids: &[u64]| {
        let members = ids.iter().map(|id| member(*id)).collect();
        Operation::Bootstrap(Bootstrap { cluster_id, members })
    };
    let remove = Operation::MemberRemove(MemberRemoveRequest { id: 1 });
    assert!(matches!(machine.apply(remove).reply, Err(Rejection::Malformed(_))));
    for invalid in [bootstrap(5, &[]), bootstrap(5, &[0]), bootstrap(5, &[1, 1])] {
        assert!(matches!(machine.apply(invalid).reply, Err(Rejection::Malformed(_))));
    }
    let applied = machine.apply(bootstrap(5, &[2, 1]));
    assert_eq!((applied.reply, applied.members_changed), (Ok(Reply::Done), true));
    let applied = machine.apply(bootstrap(6, &[3]));
    assert_eq!((applied.reply, applied.members_changed), (Ok(Reply::Done), false));
    let members = machine.view().members().unwrap();
    assert_eq!(members.cluster, Some(ClusterId(5)));
    assert_eq!(members.list(), [member(1), member(2)]);
}

#[test]
fn member_lifecycle() {
    let mut machine = Machine::new();
    let first = Member { id: 1, name: "one".into(), ..Member::default() };
    let bootstrap = Bootstrap { cluster_id: 5, members: vec![first.clone()] };
    machine.apply(Operation::Bootstrap(bootstrap));

    let mut second =
        Member { id: 2, peer_ur_ls: vec!["http://2".into()], is_learner: true, ..first.clone() };
    second.name.clear();
    let add = |member: &Member| {
        let member = Some(member.clone());
        Operation::MemberAdd(MemberAdd { member, max_learners: 1, strict: true })
    };
    let reply = |member: &Member, members: &[&Member]| {
        let members = members.iter().map(|member| (*member).clone()).collect();
        Ok(Reply::Members { member: member.clone(), members })
    };
    let applied = machine.apply(add(&second));
    assert_eq!(applied.reply, reply(&second, &[&first, &second]));
    assert!(applied.members_changed);

    let publish = |incarnation| {
        let client_urls = vec!["http://c".into()];
        let name = "two".into();
        let publish = MemberPublish { id: 2, name, client_urls, incarnation, ..Default::default() };
        Operation::MemberPublish(publish)
    };
    assert!(machine.apply(publish(77)).members_changed);
    assert!(!machine.apply(publish(77)).members_changed);
    let other = membership::Rejection::WrongIncarnation(MemberId(2));
    machine.expect_err(publish(78), Rejection::Cluster(other));
    second.name = "two".into();
    second.client_ur_ls = vec!["http://c".into()];
    assert_eq!(machine.view().members().unwrap().rows[1].incarnation, Some(77));

    second.is_learner = false;
    let promote = Operation::MemberPromote(MemberPromoteRequest { id: 2 });
    assert_eq!(machine.apply(promote.clone()).reply, reply(&second, &[&first, &second]));
    let voter = membership::Rejection::NotLearner(MemberId(2));
    machine.expect_err(promote, Rejection::Cluster(voter));

    second.peer_ur_ls = vec!["http://new".into()];
    let update = MemberUpdateRequest { id: 2, peer_ur_ls: second.peer_ur_ls.clone() };
    let applied = machine.apply(Operation::MemberUpdate(update));
    assert_eq!(applied.reply, reply(&second, &[&first, &second]));
    assert_eq!(machine.view().members().unwrap().rows[1].incarnation, Some(77));

    let remove = Operation::MemberRemove(MemberRemoveRequest { id: 2 });
    assert_eq!(machine.apply(remove).reply, reply(&second, &[&first]));
    let exists = membership::Rejection::IdExists(MemberId(2));
    machine.expect_err(add(&second), Rejection::Cluster(exists));
    let removed = membership::MemberRow { member: second, incarnation: Some(77) };
    assert_eq!(machine.view().members().unwrap().removed, [removed]);
}

#[test]
fn persists_position_with_every_entry() {
    let mut machine = Machine::new();
    machine.entry(Payload::Blank);
    assert_eq!(machine.machine.position().membership, None);
    machine.entry(Payload::Membership("members".into()));
    machine.put("a", "1", 0);
    machine.expect_err(revoke(1), Rejection::LeaseNotFound(lease_id(1)));
    let id = |index| LogId { term: 1, node: 1, index };
    let position = machine.machine.position().clone();
    assert_eq!(position.applied, Some(id(4)));
    assert_eq!(position.membership, Some((id(2), "members".into())));
    assert_eq!(machine.view().position().unwrap(), position);
    let reopened = StateMachine::open(machine.storage.clone()).unwrap();
    assert_eq!((reopened.position(), reopened.revision()), (&position, revision(2)));
    assert!(machine.machine.apply(Vec::new()).unwrap().is_empty());
}

#[test]
fn part_ends_after_many_changed_keys_or_when_it_is_late() {
    let entry = |index: u64| {
        let put = |key| PutRequest { key: format!("{key}").into(), ..PutRequest::default() };
        let put = |key| RequestOp { request: Some(Request::RequestPut(put(key))) };
        let txn = TxnRequest { success: (0..1024).map(put).collect(), ..TxnRequest::default() };
        let command = Command { operation: Some(Operation::Txn(txn)), ..Command::default() };
        Entry { id: LogId { term: 1, node: 1, index }, payload: Payload::Command(command) }
    };
    let mut machine = Machine::new().machine;
    let mut entries = Vec::from_iter((1..=20).map(entry)).into_iter();
    for (is_late, results, applied) in [(false, 16, 16), (true, 1, 17), (false, 3, 20)] {
        assert_eq!(machine.apply_part(&mut entries, &|| is_late).unwrap().len(), results);
        assert_eq!(machine.position().applied.unwrap().index, applied);
    }
}
