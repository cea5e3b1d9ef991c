//! Tests of snapshot round trips and of invalid snapshots.

mod data_dir;

use std::{
    collections::BTreeSet,
    fs,
    io::{Cursor, Write},
    path::PathBuf,
};

use bytes::Bytes;
use prost::Message;
use tempfile::TempDir;

use super::*;
use crate::bbolt::{Database, Writer};
use orrery_proto::{
    authpb::{Role, User},
    command::{ClusterVersionSet, Command, command::Operation},
    etcdserverpb::{
        AuthRoleAddRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, Member,
        PutRequest,
    },
};
use orrery_state_machine::{Entry, Payload, StateMachine};
use orrery_storage::{
    Location, Rows, Snapshot, Storage,
    tables::{MetaKey, Table},
};
use orrery_tables::{
    alarm::{Alarm, Alarms, Kind},
    lease,
    membership::{self, Members},
    mvcc::{View, compaction},
};
use orrery_types::{ClusterId, LeaseId, LogId, MemberId, Revision};

fn put(key: &str, value: &str, lease: i64) -> Operation {
    let (key, value) =
        (Bytes::copy_from_slice(key.as_bytes()), Bytes::copy_from_slice(value.as_bytes()));
    Operation::Put(PutRequest { key, value, lease, ..PutRequest::default() })
}

fn delete(key: &'static str) -> Operation {
    Operation::DeleteRange(DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() })
}

fn compact(revision: i64) -> Operation {
    Operation::Compact(CompactionRequest { revision, physical: false })
}

fn grant(id: i64, ttl: i64) -> Operation {
    Operation::LeaseGrant(LeaseGrantRequest { id, ttl })
}

/// Returns a store with `operations` applied.
fn store(operations: impl IntoIterator<Item = Operation>) -> Storage {
    let storage = Storage::open(Location::Memory).unwrap();
    let mut machine = StateMachine::open(storage.clone()).unwrap();
    let entry = |(index, operation): (usize, Operation)| {
        let id = LogId { term: 3, node: 1, index: index as u64 };
        let command = Command { operation: Some(operation), ..Command::default() };
        Entry { id, payload: Payload::Command(command) }
    };
    machine.apply(operations.into_iter().enumerate().map(entry).collect()).unwrap();
    storage
}

/// Operations for revisions 2 to 9: puts, updates, deletes and lease attachments, including a
/// negative lease ID.
fn history() -> Vec<Operation> {
    vec![
        grant(7, 100),
        grant(-7, 200),
        put("a", "1", 0),
        put("b", "1", 7),
        put("a", "2", -7),
        delete("b"),
        put("c", "1", 7),
        delete("a"),
        put("d", "1", -7),
        put("b", "3", 0),
    ]
}

fn export(storage: &Storage) -> Vec<u8> {
    let (out, size) = save(&storage.snapshot(), Cursor::new(Vec::new())).unwrap();
    assert_eq!(out.get_ref().len() as u64, size);
    out.into_inner()
}

fn cluster() -> ClusterSpec {
    let members = vec![Member { id: 5, name: "new".into(), ..Member::default() }];
    let origin = Origin::Restore { unix_ms: 0 };
    ClusterSpec { cluster: ClusterId(4), members, membership: "voters".into(), origin }
}

fn database(bytes: &[u8]) -> Database {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    Database::open(file).unwrap()
}

fn file(dir: &TempDir, bytes: &[u8]) -> PathBuf {
    let path = dir.path().join("saved.db");
    fs::write(&path, bytes).unwrap();
    path
}

fn import(source: Source<'_>, bump: Option<Bump>) -> Result<Storage, Error> {
    let storage = Storage::open(Location::Memory).unwrap();
    restore(source, &storage, bump, &cluster(), &mut |_, _| ())?;
    Ok(storage)
}

fn from_bytes(bytes: &[u8], bump: Option<Bump>) -> Result<Storage, Error> {
    let dir = TempDir::new().unwrap();
    import(Source::File(&file(&dir, bytes)), bump)
}

fn rows(snapshot: &Snapshot, table: Table) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut cursor = snapshot.cursor(table);
    cursor.seek(&[]).unwrap();
    let mut rows = Vec::new();
    while let Some((key, value)) = cursor.row() {
        rows.push((key.to_vec(), value.to_vec()));
        cursor.step().unwrap();
    }
    rows
}

const EXPORTED_TABLES: [Table; 6] = [
    Table::Revisions,
    Table::Versions,
    Table::Leases,
    Table::LeaseKeys,
    Table::Users,
    Table::Roles,
];

#[track_caller]
fn assert_same(a: &Storage, b: &Storage) {
    for table in EXPORTED_TABLES {
        assert_eq!(rows(&a.snapshot(), table), rows(&b.snapshot(), table), "{table:?}");
    }
    let (a, b) = (View::new(a.snapshot()).unwrap(), View::new(b.snapshot()).unwrap());
    assert_eq!((a.revision(), a.compact_rev()), (b.revision(), b.compact_rev()));
    let compacted = a.compact_rev().map_or(1, Revision::get);
    for revision in compacted..=a.revision().get() {
        let hash = a.hash_kv(revision).unwrap();
        assert_eq!(b.hash_kv(revision).unwrap(), hash);
    }
}

#[test]
fn snapshot_round_trips() {
    let storage = store(history());
    let bytes = export(&storage);
    let copy = from_bytes(&bytes, None).unwrap();
    assert_same(&storage, &copy);
    let view = View::new(copy.snapshot()).unwrap();
    for revision in 2..=view.revision().get() {
        let actual = hash_kv(&database(&bytes), revision).unwrap();
        assert_eq!(actual, view.hash_kv(revision).unwrap());
    }
    let empty = store([]);
    assert_same(&empty, &from_bytes(&export(&empty), None).unwrap());
}

/// The snapshot is the same however far the compaction has progressed.
#[test]
fn snapshot_omits_compacted_rows() {
    for compacted in [2, 5, 7, 9] {
        let pending = store(history().into_iter().chain([compact(compacted)]));
        let done = store(history().into_iter().chain([compact(compacted)]));
        compaction::finish(&done).unwrap();
        let bytes = export(&pending);
        assert_eq!(bytes, export(&done));
        let copy = from_bytes(&bytes, None).unwrap();
        assert_same(&done, &copy);
        assert_eq!(compaction::finish(&copy).unwrap(), 0);
        let view = View::new(done.snapshot()).unwrap();
        for revision in compacted..=view.revision().get() {
            let actual = hash_kv(&database(&bytes), revision).unwrap();
            assert_eq!(actual, view.hash_kv(revision).unwrap(), "at {revision} above {compacted}");
        }
        hash_kv(&database(&bytes), compacted - 1).unwrap_err();
    }
}

#[test]
fn restore_creates_new_cluster() {
    let old = store(history());
    let snapshot = old.snapshot();
    let mut batch = snapshot.batch();
    let member = Member { id: 9, name: "old".into(), ..Member::default() };
    membership::table::put_cluster_id(&mut batch, ClusterId(8));
    membership::table::put(&mut batch, &membership::MemberRow { member, incarnation: Some(1) });
    batch.write().unwrap();
    let snapshot = from_bytes(&export(&old), None).unwrap().snapshot();
    let members = Members::read(&snapshot).unwrap();
    assert_eq!(members.cluster, Some(ClusterId(4)));
    assert_eq!((members.list(), members.removed), (cluster().members, vec![]));
    assert_eq!(members.rows[0].incarnation, None);
    let position = snapshot.position().unwrap();
    let applied = LogId { term: 0, node: position.applied.unwrap().node, index: 1 };
    assert_eq!(position.applied, Some(applied));
    assert_eq!(position.membership, Some((applied, "voters".into())));
}

#[test]
fn preserves_users_and_roles() {
    let storage = store(history());
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    let user = |name: &'static str| User { name: name.into(), ..User::default() }.encode_to_vec();
    batch.put(Table::Users, b"root", user("root"));
    batch.put(Table::Users, b"someone", user("someone"));
    let role = Role { name: "root".into(), ..Role::default() };
    batch.put(Table::Roles, b"root", role.encode_to_vec());
    batch.put(Table::Meta, &MetaKey::Auth.key(), &[1, 0, 0, 0, 0, 0, 0, 0, 12][..]);
    batch.write().unwrap();
    let bytes = export(&storage);
    let users = database(&bytes).load_bucket(names::AUTH_USERS).unwrap();
    assert_eq!(users[&b"root"[..]], user("root"));
    let copy = from_bytes(&bytes, None).unwrap();
    assert_same(&storage, &copy);
    let row = copy.snapshot().get(Table::Meta, &MetaKey::Auth.key()).unwrap();
    assert_eq!(row.as_deref(), Some(&[1, 0, 0, 0, 0, 0, 0, 0, 12][..]));
}

fn import_as(bytes: &[u8], origin: Origin) -> (RestoreResult, Snapshot) {
    let (dir, storage) = (TempDir::new().unwrap(), Storage::open(Location::Memory).unwrap());
    let (file, cluster) = (file(&dir, bytes), ClusterSpec { origin, ..cluster() });
    let result = restore(Source::File(&file), &storage, None, &cluster, &mut |_, _| ());
    (result.unwrap(), storage.snapshot())
}

#[test]
fn restore_drops_alarms_and_adoption_keeps_them() {
    let storage = store(history());
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    let alarms = [Kind::NO_SPACE, Kind::CORRUPT].map(|kind| Alarm { kind, member: MemberId(5) });
    alarms.iter().for_each(|alarm| Alarms::default().activate(&mut batch, *alarm));
    batch.write().unwrap();
    let active = |snapshot| Alarms::read(&snapshot).unwrap().iter().collect::<Vec<_>>();

    let (result, state) = import_as(&export(&storage), Origin::Restore { unix_ms: 0 });
    assert_eq!((result.dropped, active(state)), (alarms.to_vec(), vec![]));
    let (result, state) = import_as(&export(&storage), Origin::Adoption { removed: vec![6] });
    assert!(Members::read(&state).unwrap().is_removed(MemberId(6)));
    assert_eq!((result.dropped, active(state)), (vec![], alarms.to_vec()));
    let result = reset_cluster(&storage, None, &cluster()).unwrap();
    assert_eq!((result.dropped, active(storage.snapshot())), (alarms.to_vec(), vec![]));
}

#[test]
fn term_is_max_of_source_term_and_restore_time() {
    let term =
        |bytes: &[u8], origin| membership::table::min_term(&import_as(bytes, origin).1).unwrap();
    let bytes = export(&store(history()));
    assert_eq!(term(&bytes, Origin::Adoption { removed: vec![] }), 3);
    assert_eq!(term(&bytes, Origin::Restore { unix_ms: 2 }), 3);
    assert_eq!(term(&bytes, Origin::Restore { unix_ms: 900 }), 900);
    // This also holds if the restored cluster is saved before its first election.
    let copy = export(&from_bytes(&bytes, None).unwrap());
    assert_eq!(term(&copy, Origin::Restore { unix_ms: 2 }), 3);
}

#[test]
fn log_position_identifies_data() {
    let position = |storage: &Storage| storage.snapshot().position().unwrap().applied.unwrap();
    let after = |last: Vec<Operation>, bump| {
        position(&from_bytes(&export(&store(history().into_iter().chain(last))), bump).unwrap())
    };
    let role = Operation::RoleAdd(AuthRoleAddRequest { name: "role".into() });
    let positions = [
        after(vec![], None),
        after(vec![], Some(Bump(1))),
        after(vec![], Some(Bump(2))),
        after(vec![put("e", "1", 0)], None),
        after(vec![put("e", "2", 0)], None),
        after(vec![grant(8, 100)], None),
        after(vec![role], None),
        after(vec![compact(5)], None),
    ];
    assert_eq!(BTreeSet::from(positions).len(), positions.len());
    let later = import_as(&export(&store(history())), Origin::Restore { unix_ms: 900 }).1;
    assert_eq!(later.position().unwrap().applied, Some(positions[0]));
    // This store still has its rows below the compact revision.
    let compacting = store(history().into_iter().chain([compact(5)]));
    reset_cluster(&compacting, None, &cluster()).unwrap();
    assert_eq!(position(&compacting), positions[7]);
}

#[test]
fn bump_sets_revision_and_compact_revision() {
    let storage = store(history());
    let copy = from_bytes(&export(&storage), Some(Bump(1000))).unwrap();
    let view = View::new(copy.snapshot()).unwrap();
    let bumped = Revision::from_wire(9 + 1000);
    assert_eq!((Some(view.revision()), view.compact_rev()), (bumped, bumped));
    compaction::finish(&copy).unwrap();
    // The bumped revision survives another round trip.
    assert_same(&copy, &from_bytes(&export(&copy), None).unwrap());
    let err = from_bytes(&export(&storage), Some(Bump(u64::MAX))).unwrap_err();
    assert_eq!(err.to_string(), "bucket key: the revision is too large");
}

#[test]
fn status_counts_live_keys() {
    let version = ClusterVersionSet { from: String::new(), to: "3.7.0".to_owned() };
    let version = Operation::ClusterVersionSet(version);
    let storage = store(history().into_iter().chain([version]).collect::<Vec<_>>());
    let bytes = export(&storage);
    let status = status(&database(&bytes), &mut |_, _| ()).unwrap();
    assert_eq!((status.revision, status.total_keys), (9, 3));
    assert_eq!((status.total_bytes, status.version.as_str()), (bytes.len() as u64, "3.7.0"));
}

#[test]
fn rejects_malformed_rows() {
    let file = |bucket: &str, key: &[u8], value: &[u8]| {
        let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
        let mut rows = writer.bucket(bucket);
        rows.put(key, value).unwrap();
        rows.finish().unwrap();
        writer.finish().unwrap().0.into_inner()
    };
    let revision = b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0";
    for (bucket, key, value, expected) in [
        ("key", &b"k"[..], &b""[..], "bucket key: 6b: no revision"),
        ("key", revision, b"\xFF", "bucket key: 00000000000000025f0000000000000000: "),
        ("lease", b"k", b"", "bucket lease: 6b: no id"),
        ("lease", b"k", b"\xFF", "bucket lease: 6b: "),
        ("alarm", b"\xFF", b"", "bucket alarm: "),
        ("auth", b"authRevision", b"1", "bucket auth: authRevision is not a number"),
        ("meta", b"finishedCompactRev", b"1", "bucket meta: finishedCompactRev is not a revision"),
    ] {
        let error = from_bytes(&file(bucket, key, value), None).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn preserves_remaining_lease_ttl() {
    let storage = store(history());
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    let id = LeaseId::from_wire(7).unwrap();
    let lease = lease::Lease { id, ttl_secs: 100, remaining_secs: Some(30) };
    lease::table::put(&mut batch, &lease);
    batch.write().unwrap();
    let copy = from_bytes(&export(&storage), None).unwrap().snapshot();
    assert_eq!(lease::table::get(&copy, id).unwrap(), Some(lease));
    assert_eq!(lease::table::keys(&copy, id).unwrap(), ["c"]);
    let negative = LeaseId::from_wire(-7).unwrap();
    assert_eq!(lease::table::keys(&copy, negative).unwrap(), ["d"]);
}
