//! Tests of importing etcd data directories.

use std::{
    fs::{self, File},
    path::Path,
};

use bytes::Bytes;
use prost::Message;
use tempfile::TempDir;

use super::{export, history, import, put, store};
use crate::{Error, EtcdDataDir, Source, find};
use orrery_proto::{
    etcddisk::{self, InternalRaftRequest},
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        CompactionRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
    },
};
use orrery_storage::Storage;
use orrery_tables::{auth, mvcc::View};

/// Builds an etcd data directory: a bbolt file, and a WAL with later entries.
struct Fixture {
    dir: TempDir,
    checksum: u32,
    log: Vec<u8>,
}

impl Fixture {
    fn new(database: &[u8]) -> Fixture {
        let dir = TempDir::new().unwrap();
        fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        fs::create_dir_all(dir.path().join("member/wal")).unwrap();
        fs::write(dir.path().join("member/snap/db"), database).unwrap();
        let mut etcd = Fixture { dir, checksum: 0, log: Vec::new() };
        etcd.record(4, Vec::new());
        etcd.record(1, b"metadata".to_vec());
        etcd
    }

    fn record(&mut self, r#type: i64, data: Vec<u8>) {
        self.checksum = crc32c::crc32c_append(self.checksum, &data);
        let record = etcddisk::Record { r#type, crc: self.checksum, data: data.into() };
        let bytes = record.encode_to_vec();
        let padding = (8 - bytes.len() % 8) % 8;
        let high = if padding == 0 { 0 } else { 0x80 | padding as u64 };
        self.log.extend((bytes.len() as u64 | high << 56).to_le_bytes());
        self.log.extend(bytes);
        self.log.extend(vec![0; padding]);
    }

    fn entry(&mut self, index: u64, request: InternalRaftRequest) {
        let data = request.encode_to_vec().into();
        self.record(2, etcddisk::Entry { r#type: 0, term: 3, index, data }.encode_to_vec());
    }

    fn put(&mut self, index: u64, key: &'static str) {
        let put = PutRequest { key: key.into(), ..PutRequest::default() };
        self.entry(index, InternalRaftRequest { put: Some(put), ..Default::default() });
    }

    fn commit(&mut self, commit: u64) {
        self.record(3, etcddisk::HardState { term: 3, vote: 1, commit }.encode_to_vec());
    }

    fn write(&self, name: &str) -> EtcdDataDir {
        let path = self.dir.path();
        fs::write(path.join("member/wal").join(name), &self.log).unwrap();
        find(path).unwrap()
    }

    /// Writes the WAL as a single file and restores the directory.
    fn restore(&self) -> Result<Storage, Error> {
        import(Source::DataDir(&self.write("0000000000000000-0000000000000000.wal")), None)
    }
}

/// Returns the live keys, separated by spaces.
fn keys(storage: &Storage) -> String {
    let view = View::new(storage.snapshot()).unwrap();
    let request = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let kvs = view.range(&request).unwrap().kvs;
    kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key)).collect::<Vec<_>>().join(" ")
}

/// Returns a directory whose bbolt file has entries 0 to 9 applied and holds keys b, c and d.
fn fixture() -> Fixture {
    let mut etcd = Fixture::new(&export(&store(history())));
    etcd.put(8, "before");
    etcd.put(9, "before");
    etcd
}

#[test]
fn replays_wal_after_consistent_index() {
    let mut etcd = fixture();
    etcd.put(10, "new");
    let conf_change = etcddisk::Entry { r#type: 1, term: 3, index: 11, ..Default::default() };
    etcd.record(2, conf_change.encode_to_vec());
    etcd.put(12, "replaced");
    etcd.put(12, "newer");
    etcd.commit(12);
    etcd.put(13, "newest");
    let restored = etcd.restore().unwrap();
    assert_eq!(keys(&restored), "b c d new newer newest");
    assert_eq!(View::new(restored.snapshot()).unwrap().revision().get(), 12);
}

#[test]
fn skips_v2_and_cluster_requests() {
    let mut etcd = fixture();
    let attributes = b"\x08\x05\x12\x03PUT\x1a\x1a/0/members/8e9e/attributes\"\x02{}";
    let data = Bytes::from_static(attributes);
    etcd.record(2, etcddisk::Entry { r#type: 0, term: 3, index: 10, data }.encode_to_vec());
    let version =
        InternalRaftRequest { cluster_version_set: Some("x".into()), ..Default::default() };
    etcd.entry(11, version);
    etcd.put(12, "new");
    etcd.commit(12);
    assert_eq!(keys(&etcd.restore().unwrap()), "b c d new");
}

/// Attributes a request to a user, at the auth revision at which authentication was enabled.
fn as_user(username: &str, request: InternalRaftRequest) -> InternalRaftRequest {
    let header = etcddisk::RequestHeader { id: 1, username: username.into(), auth_revision: 5 };
    InternalRaftRequest { header: Some(header), ..request }
}

#[test]
fn replays_auth_changes_like_etcd() {
    let mut etcd = fixture();
    let add = |name: &str| AuthUserAddRequest {
        name: name.into(),
        hashed_password: "cGFzc3dvcmQ=".into(),
        ..AuthUserAddRequest::default()
    };
    let add = |name| InternalRaftRequest { auth_user_add: Some(add(name)), ..Default::default() };
    let role = AuthRoleAddRequest { name: "root".into() };
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    let put = PutRequest { key: "denied".into(), ..PutRequest::default() };
    let compact = CompactionRequest { revision: 9, physical: false };
    let requests = [
        add("root"),
        add("other"),
        InternalRaftRequest { auth_role_add: Some(role), ..Default::default() },
        InternalRaftRequest { auth_user_grant_role: Some(grant), ..Default::default() },
        InternalRaftRequest { auth_enable: Some(AuthEnableRequest {}), ..Default::default() },
        as_user("other", InternalRaftRequest { put: Some(put), ..Default::default() }),
        as_user("other", add("denied")),
        // etcd authorizes compactions before proposing them.
        as_user("", InternalRaftRequest { compaction: Some(compact), ..Default::default() }),
        as_user("root", add("late")),
    ];
    for (index, request) in (10..).zip(requests) {
        etcd.entry(index, request);
    }
    etcd.commit(18);
    let restored = etcd.restore().unwrap();
    assert_eq!(keys(&restored), "b c d");
    let snapshot = restored.snapshot();
    let old = RangeRequest { key: "b".into(), revision: 8, ..RangeRequest::default() };
    View::new(restored.snapshot()).unwrap().range(&old).unwrap_err();
    let state = auth::table::State::read(&snapshot).unwrap();
    assert_eq!(state, auth::table::State { enabled: true, revision: 6 });
    let users = auth::table::users(&snapshot).unwrap();
    let names: Vec<_> = users.iter().map(|user| user.name.as_ref()).collect();
    assert_eq!(names, [&b"late"[..], b"other", b"root"]);
}

#[test]
fn reports_wal_gaps() {
    let mut short = fixture();
    short.commit(11);
    let error = short.restore().unwrap_err().to_string();
    assert!(error.ends_with("ends at entry 9, and 11 is committed"), "{error}");

    let mut gap = fixture();
    gap.put(11, "new");
    let error = gap.restore().unwrap_err().to_string();
    assert!(error.ends_with("has no entry before 11"), "{error}");

    let late = fixture();
    let dir = late.write("0000000000000003-0000000000000020.wal");
    let error = import(Source::DataDir(&dir), None).unwrap_err().to_string();
    assert!(error.ends_with("does not reach back to entry 10"), "{error}");
}

#[test]
fn reads_multiple_wal_files() {
    let mut etcd = fixture();
    etcd.put(10, "new");
    etcd.write("0000000000000000-0000000000000000.wal");
    etcd.log.clear();
    let checksum = etcd.checksum;
    etcd.record(4, Vec::new());
    etcd.put(11, "newer");
    etcd.commit(11);
    let dir = etcd.write("0000000000000001-000000000000000b.wal");
    let source = Source::DataDir(&dir);
    assert_eq!(keys(&import(source, None).unwrap()), "b c d new newer");
    let second = dir.wal.join("0000000000000001-000000000000000b.wal");
    fs::rename(second, dir.wal.join("0000000000000002-000000000000000b.wal")).unwrap();
    assert!(import(source, None).unwrap_err().to_string().contains("is missing a file before"));
    assert_ne!(checksum, 0);
}

/// A torn tail is tolerated; corruption before it is an error.
#[test]
fn truncates_torn_tail_and_rejects_corruption() {
    let mut etcd = fixture();
    etcd.put(10, "new");
    etcd.commit(10);
    let intact = etcd.log.len();
    etcd.put(11, "torn");
    let complete = etcd.log.clone();
    for length in intact..complete.len() {
        etcd.log = complete[..length].to_vec();
        assert_eq!(keys(&etcd.restore().unwrap()), "b c d new");
    }
    etcd.log = [&complete[..intact], &[0; 4096]].concat();
    assert_eq!(keys(&etcd.restore().unwrap()), "b c d new");
    for pos in (0..intact).step_by(7) {
        etcd.log = complete.clone();
        etcd.log[pos] ^= 0x55;
        // Must not panic. The corruption is either detected or lies in padding.
        let _ = etcd.restore();
    }
    etcd.log = complete.clone();
    let pos = complete.windows(3).position(|part| part == b"new").unwrap();
    etcd.log[pos] ^= 1;
    let error = etcd.restore().unwrap_err().to_string();
    assert!(error.ends_with("checksum mismatch"), "{error}");
}

#[test]
fn prefers_received_snapshot() {
    let newer = export(&store(history().into_iter().chain([put("received", "", 0)])));
    let mut etcd = Fixture::new(&export(&store(history())));
    let snap = etcd.dir.path().join("member/snap");
    fs::write(snap.join("000000000000000a.snap.db"), newer).unwrap();
    etcd.record(5, etcddisk::Snapshot { index: 10, term: 3 }.encode_to_vec());
    etcd.put(11, "new");
    etcd.commit(11);
    assert_eq!(keys(&etcd.restore().unwrap()), "b c d new received");
}

#[test]
fn drops_overwritten_entries() {
    let mut replaced = fixture();
    replaced.put(10, "never committed");
    replaced.put(9, "in the file");
    assert_eq!(keys(&replaced.restore().unwrap()), "b c d");

    let mut by_snapshot = fixture();
    by_snapshot.put(10, "never committed");
    by_snapshot.record(5, etcddisk::Snapshot { index: 9, term: 4 }.encode_to_vec());
    assert_eq!(keys(&by_snapshot.restore().unwrap()), "b c d");
}

#[test]
fn finds_last_entry_when_last_file_is_empty() {
    let mut etcd = fixture();
    etcd.write("0000000000000000-0000000000000000.wal");
    etcd.log.clear();
    etcd.record(4, Vec::new());
    etcd.record(3, etcddisk::HardState { term: 8, vote: 0, commit: 9 }.encode_to_vec());
    let wal = etcd.write("0000000000000001-000000000000000a.wal").open().unwrap().wal;
    assert_eq!((wal.last, wal.term), ((3, 9), 8));
}

#[test]
fn hashes_plaintext_passwords_of_etcd_3_4() {
    let mut etcd = fixture();
    let add =
        AuthUserAddRequest { name: "u".into(), password: "secret".into(), ..Default::default() };
    etcd.entry(10, InternalRaftRequest { auth_user_add: Some(add), ..Default::default() });
    let user = auth::table::user(&etcd.restore().unwrap().snapshot(), "u").unwrap().unwrap();
    assert!(bcrypt::verify("secret", str::from_utf8(&user.password).unwrap()).unwrap());
}

#[test]
fn check_predicts_import_failure() {
    let (mut etcd, scratch) = (fixture(), TempDir::new().unwrap());
    let mut check = |index, keys: [&'static str; 2]| {
        let put = |key: &'static str| {
            let put = PutRequest { key: key.into(), ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let txn = Some(TxnRequest { success: keys.map(put).to_vec(), ..Default::default() });
        etcd.entry(index, InternalRaftRequest { txn, ..Default::default() });
        etcd.write("0000000000000000-0000000000000000.wal").check(scratch.path())
    };
    check(10, ["a", "b"]).unwrap();
    let error = check(11, ["a", "a"]).unwrap_err().to_string();
    assert!(error.ends_with("a key is put twice"), "{error}");
    assert!(fs::read_dir(scratch.path()).unwrap().next().is_none());
}

#[test]
fn rejects_locked_directory() {
    let etcd = fixture();
    let lock = File::open(etcd.dir.path().join("member/snap/db")).unwrap();
    lock.lock().unwrap();
    let error = etcd.restore().unwrap_err().to_string();
    assert!(error.ends_with("is in use by another process; stop etcd first"), "{error}");
    drop(lock);
    assert!(find(Path::new("/no/such/directory")).is_none());
}
