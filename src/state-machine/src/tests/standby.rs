//! Tests of migration stages, and of what a standby mirrors in each.

use super::*;
use orrery_etcd_format::SourceSnapshot;
use orrery_proto::connect::{
    Connection, ConnectionRemove, ConnectionSet, CopyEnd, CopyPart, Mirror, MirroredLease,
    MirroredLeases, MirroredRevision, Stage, StageSet, mirror::Change as Mirrored,
};
use orrery_tables::{migration::Rejection as StandbyError, mvcc::compaction};

fn connect(name: &str) -> Operation {
    let connection = Some(Connection { name: name.to_owned(), ..Connection::default() });
    let set = ConnectionSet { connection, standby: true, ..ConnectionSet::default() };
    Operation::ConnectionSet(Box::new(set))
}

fn rejected(reason: StandbyError) -> Result<Reply, Rejection> {
    Err(Rejection::Connection(reason))
}

impl Machine {
    fn standby_of(source: &Machine) -> Machine {
        let mut standby = Machine::new();
        standby.apply(connect("old")).reply.unwrap();
        standby.copy(source, usize::MAX);
        standby
    }

    fn mirror(&mut self, change: Mirrored) -> Result<Reply, Rejection> {
        let epoch = self.view().standby().unwrap().epoch;
        self.apply(Operation::Mirror(Box::new(Mirror { epoch, change: Some(change) }))).reply
    }

    fn set_stage(&mut self, to: Stage, revision: i64) -> Result<Reply, Rejection> {
        let version = self.view().standby().unwrap().version;
        let set = StageSet { version, to: to.into(), revision, leaves_raised: false };
        self.apply(Operation::StageSet(set)).reply
    }

    /// Copies the source's snapshot, stopping after at most `limit` parts.
    fn copy(&mut self, source: &Machine, limit: usize) {
        let file = tempfile::tempfile().unwrap();
        let (file, _) = orrery_etcd_format::save(&source.storage.snapshot(), file).unwrap();
        let view = self.view();
        let received = SourceSnapshot::open(file, view.standby().unwrap().prefix).unwrap();
        let complete = view.standby().unwrap().copy.unwrap_or_default().complete;
        let complete = view.keys().revision().max(Revision::from_wire(complete.max(1)).unwrap());
        let (mut parts, attempt) = (Vec::<CopyPart>::new(), self.index + 1);
        let mut collect = |part| (parts.push(part), true).1;
        let revision =
            received.send_parts((view.keys().snapshot(), complete), attempt, &mut collect).unwrap();
        let count = parts.len();
        for part in parts.into_iter().take(limit) {
            self.mirror(Mirrored::Part(part)).unwrap();
        }
        if count <= limit {
            let put = received.leases().unwrap();
            self.mirror(Mirrored::Leases(MirroredLeases { put, gone: Vec::new() })).unwrap();
            let (parts, users) = (count as u64, Some(received.users().unwrap()));
            self.mirror(Mirrored::End(CopyEnd { attempt, parts, revision, users })).unwrap();
        }
    }

    /// Puts a value large enough that two fill a snapshot part.
    fn put_large(&mut self, key: &'static str, lease: i64) {
        let value = vec![b'v'; 600_000].into();
        self.apply(Operation::Put(PutRequest { value, ..put(key, "", lease) })).reply.unwrap();
    }

    fn delete_and_compact(&mut self, key: &'static str) {
        let delete = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
        self.apply(Operation::DeleteRange(delete)).reply.unwrap();
        let revision = self.put("later", "", 0).revision.get();
        self.apply(compact(revision)).reply.unwrap();
        compaction::finish(&self.storage).unwrap();
    }

    /// Formats all client-visible state.
    fn dump(&self) -> String {
        let view = self.view();
        let all = RangeRequest { range_end: "\0".into(), keys_only: true, ..range("\0") };
        let count =
            view.keys().range(&RangeRequest { count_only: true, ..all.clone() }).unwrap().count;
        let from = view.keys().compact_rev().unwrap_or(Revision::EMPTY_STORE);
        let ranges = [orrery_types::KeyRange::From(Bytes::new())];
        let history = view.keys().history(&ranges, from, usize::MAX).unwrap().0.len();
        let saved =
            orrery_etcd_format::save(view.keys().snapshot(), std::io::Cursor::new(Vec::new()))
                .unwrap()
                .1;
        let (keys, hash) = (view.keys().range(&all).unwrap().kvs, view.keys().hash_kv(0).unwrap());
        format!("{keys:?} {count} {history} {saved} {hash:?}")
    }
}

fn revision(revision: i64, key: &'static str, create_revision: i64, version: i64) -> Mirrored {
    let key = key.into();
    let kv = KeyValue { key, create_revision, version, lease: 7, ..Default::default() };
    let leases = vec![MirroredLease { id: 7, ttl_secs: 30, remaining_secs: 0 }];
    Mirrored::Revision(MirroredRevision { revision, changes: vec![kv], leases, skipped: 0 })
}

#[test]
fn standby_requires_empty_cluster_and_single_source() {
    let mut machine = Machine::new();
    machine.grant(1, 10);
    assert_eq!(machine.apply(connect("old")).reply, rejected(StandbyError::NotEmpty));
    let mut standby = Machine::standby_of(&machine);
    let reply = standby.apply(connect("new")).reply;
    assert_eq!(reply, rejected(StandbyError::OtherSource("old".into())));
    assert_eq!(standby.apply(connect("old")).reply, Ok(Reply::Done));
    assert_eq!(standby.view().standby().unwrap().stage(), Stage::Following);
}

#[test]
fn mirror_rejects_out_of_order_and_mismatched_revisions() {
    let mut standby = Machine::standby_of(&Machine::new());
    assert_eq!(standby.mirror(revision(3, "a", 3, 1)), rejected(StandbyError::OutOfOrder));
    assert_eq!(standby.mirror(revision(2, "a", 2, 1)), Ok(Reply::Done));
    assert_eq!(standby.mirror(revision(2, "a", 2, 1)), rejected(StandbyError::OutOfOrder));
    for (key, created, version) in [("a", 3, 1), ("a", 2, 3), ("b", 2, 2), ("b", 0, 0)] {
        let reply = standby.mirror(revision(3, key, created, version));
        assert_eq!(reply, rejected(StandbyError::RevisionMismatch(3)));
    }
    let gone = || Mirrored::Leases(MirroredLeases { put: Vec::new(), gone: vec![7] });
    standby.mirror(gone()).unwrap();
    assert_eq!((standby.view().leases().unwrap().len(), standby.lease_keys(7).len()), (1, 1));
    standby.mirror(revision(3, "a", 0, 0)).unwrap();
    standby.mirror(gone()).unwrap();
    assert_eq!(standby.view().leases().unwrap(), []);
}

#[test]
fn cutover_and_rollback_require_equal_revisions() {
    let mut standby = Machine::standby_of(&Machine::new());
    let first = standby.view().standby().unwrap().epoch;
    let remove = || Operation::ConnectionRemove(ConnectionRemove { name: "old".into() });
    assert_eq!(standby.put("a", "", 0).reply, rejected(StandbyError::Standby));
    assert_eq!(standby.apply(remove()).reply, rejected(StandbyError::StageChanged));
    let reply = standby.set_stage(Stage::Moved, 1);
    assert_eq!(reply, rejected(StandbyError::StageChanged), "without a fence");
    standby.set_stage(Stage::Fenced, 0).unwrap();
    assert_eq!(standby.set_stage(Stage::Moved, 2), rejected(StandbyError::StageChanged));
    standby.mirror(revision(2, "a", 2, 1)).unwrap();
    standby.set_stage(Stage::Moved, 2).unwrap();
    assert_eq!(standby.mirror(revision(3, "b", 3, 1)), rejected(StandbyError::StageChanged));
    assert_eq!(standby.put("b", "", 0).revision.get(), 3);
    standby.set_stage(Stage::FencedBack, 0).unwrap();
    assert_eq!(standby.apply(revoke(7)).reply, rejected(StandbyError::Standby));
    standby.set_stage(Stage::Following, 3).unwrap();
    let stale = Box::new(Mirror { epoch: first, change: Some(revision(4, "c", 4, 1)) });
    assert_eq!(standby.apply(Operation::Mirror(stale)).reply, rejected(StandbyError::StageChanged));
}

/// Returns a source and a lagging standby: keys were created, updated and deleted after the copy.
fn lagging_standby() -> (Machine, Machine) {
    let mut source = Machine::new();
    for id in [1, 2] {
        source.grant(id, 100);
    }
    for key in ["kept", "changed", "gone"] {
        source.put(key, "", 1);
    }
    let standby = Machine::standby_of(&source);
    for key in ["changed", "brief", "new", "newer"] {
        source.put_large(key, 2);
    }
    source.delete_and_compact("gone");
    (source, standby)
}

#[test]
fn copy_is_invisible_until_complete() {
    let (mut source, mut standby) = lagging_standby();
    let before = standby.dump();
    standby.copy(&source, 1);
    assert_eq!(standby.dump(), before);
    source.delete_and_compact("brief");
    standby.copy(&source, usize::MAX);
    assert_eq!(standby.dump(), source.dump());
    compaction::finish(&standby.storage).unwrap();
    assert_eq!(standby.dump(), source.dump());
    assert_eq!([1, 2].map(|id| standby.lease_keys(id)), [1, 2].map(|id| source.lease_keys(id)));
}

#[test]
fn discarding_copy_restores_previous_state() {
    let (source, mut standby) = lagging_standby();
    let before = (standby.dump(), standby.lease_keys(1));
    standby.copy(&source, 1);
    standby.set_stage(Stage::Leaving, 0).unwrap();
    let remove = || Operation::ConnectionRemove(ConnectionRemove { name: "old".into() });
    while standby.apply(remove()).reply.is_err() {
        standby.mirror(Mirrored::Discard(2)).unwrap();
    }
    assert_eq!((standby.dump(), standby.lease_keys(1)), before);
    assert_eq!(standby.lease_keys(2), [""; 0]);
    (0..4).for_each(|_| drop(standby.put("own", "", 0)));
    assert_eq!((standby.get("brief"), standby.get("gone").is_some()), (None, true));
}

#[test]
fn prefix_standby_skips_revisions_and_rejects_other_keys() {
    let (mut source, mut standby) = (Machine::new(), Machine::new());
    ["kind/a", "other"].into_iter().for_each(|key| drop(source.put(key, "", 0)));
    let Operation::ConnectionSet(mut set) = connect("old") else { panic!() };
    set.prefix = "kind/".to_owned();
    standby.apply(Operation::ConnectionSet(set)).reply.unwrap();
    standby.copy(&source, usize::MAX);
    assert!(standby.dump().contains("kind/a") && !standby.dump().contains("other"));
    let empty = |revision, skipped| {
        Mirrored::Revision(MirroredRevision { revision, skipped, ..MirroredRevision::default() })
    };
    assert_eq!(standby.mirror(empty(9, 4)), rejected(StandbyError::OutOfOrder));
    assert_eq!(standby.mirror(empty(9, 5)), Ok(Reply::Done));
    assert_eq!(standby.mirror(empty(9, 5)), rejected(StandbyError::OutOfOrder));

    standby.set_stage(Stage::Fenced, 0).unwrap();
    assert_eq!(standby.set_stage(Stage::Moved, 10), rejected(StandbyError::StageChanged));
    standby.set_stage(Stage::Moved, 8).unwrap();
    let reply = standby.put("other", "", 0).reply;
    assert_eq!(reply, rejected(StandbyError::OutsidePrefix("kind/".into())));
    assert_eq!(standby.put("kind/b", "", 0).revision.get(), 10);
    standby.set_stage(Stage::FencedBack, 0).unwrap();
    assert_eq!(standby.set_stage(Stage::Following, 9), rejected(StandbyError::StageChanged));
    standby.set_stage(Stage::Following, 50).unwrap();
    assert_eq!(standby.view().keys().revision().get(), 50);
}
