//! Format compatibility: a data directory from an older build opens with all its contents, and a
//! newer format is rejected both on disk and in the peer handshake.
//!
//! `tests/fixtures/data/README.md` explains how to create a fixture.

use std::{
    fmt::Write as _,
    fs,
    io::{Read, Write as _},
    net::TcpStream,
    path::{Path, PathBuf, absolute},
    process::Command,
};

use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Client, Error, GetOptions, LeaseGrantOptions,
    LeaseTimeToLiveOptions, Permission, PermissionType, PutOptions, UserAddOptions, WatchOptions,
};
use orrery_testkit::{
    members::{Cluster, Setup},
    wait::DEADLINE,
};

/// The format that this build writes, except on witnesses. Changing it requires a fixture of the
/// old format.
const FORMAT: u32 = 1;

/// The fixture's credentials. The password is not a real secret.
const USER: (&str, &str) = ("root", "fixture");

/// About 30 years, so that the fixture's leases do not expire.
const LONG_TTL: i64 = 1_000_000_000;

/// The fixture's compact revision.
const COMPACT_REV: i64 = 12;

fn fixture(extension: &str) -> PathBuf {
    // Absolute, because tar changes directory.
    absolute(format!("tests/fixtures/data/format-{FORMAT}.{extension}")).unwrap()
}

fn tar(arguments: &[&str], dir: &Path, archive: &Path) {
    let mut command = Command::new("tar");
    command.args(arguments).arg("-f").arg(archive).arg("-C").arg(dir);
    if arguments.contains(&"--create") {
        command.arg(".");
    }
    assert!(command.status().unwrap().success(), "tar {arguments:?}");
}

/// Returns a one-member setup with a fixed cluster token, so that it can use data from another run.
fn one_member() -> Setup {
    let mut setup = Setup::new(1);
    setup.flags.push("--initial-cluster-token=fixture".to_owned());
    setup
}

/// Returns a one-member setup with the fixture extracted into its data directory.
fn from_fixture() -> Setup {
    let setup = one_member();
    fs::create_dir(&setup.data_dirs[0]).unwrap();
    tar(&["--extract", "--gzip"], &setup.data_dirs[0], &fixture("tar.gz"));
    setup
}

async fn as_root(cluster: &Cluster) -> Client {
    let options = cluster.client_options().with_user(USER.0, USER.1);
    Client::connect(cluster.endpoints(), Some(options)).await.unwrap()
}

/// Dumps all client-visible state, except values that depend on restarts or clocks.
async fn dump(client: &mut Client) -> Result<String, Error> {
    let mut out = String::new();
    let all_keys = || GetOptions::new().with_all_keys();
    let now = client.get("", Some(all_keys())).await?;
    let revision = now.header().unwrap().revision();
    for rev in COMPACT_REV..=revision {
        let hash = client.hash_kv(rev).await?;
        let compacted = hash.compact_version();
        writeln!(out, "revision {rev}: hash {} compacted {compacted}", hash.hash()).unwrap();
        for kv in client.get("", Some(all_keys().with_revision(rev))).await?.kvs() {
            let (key, value) = (kv.key_str()?, kv.value_str()?);
            let (created, changed) = (kv.create_revision(), kv.mod_revision());
            let (version, lease) = (kv.version(), kv.lease());
            writeln!(out, "  {key} = {value}  {created} {changed} {version} {lease}").unwrap();
        }
    }
    for lease in client.leases().await?.leases() {
        let keys = LeaseTimeToLiveOptions::new().with_keys();
        let lease = client.lease_time_to_live(lease.id(), Some(keys)).await?;
        let keys: Vec<_> = lease.keys().iter().map(|key| String::from_utf8_lossy(key)).collect();
        writeln!(out, "lease {}: {} {keys:?}", lease.id(), lease.granted_ttl()).unwrap();
    }
    for user in client.user_list().await?.users() {
        let roles = client.user_get(user).await?;
        writeln!(out, "user {user}: {:?}", roles.roles()).unwrap();
    }
    for role in client.role_list().await?.roles() {
        writeln!(out, "role {role}").unwrap();
        for perm in client.role_get(role).await?.permissions() {
            let (kind, key, end) = (perm.get_type(), perm.key_str()?, perm.range_end_str()?);
            let kind = PermissionType::try_from(kind).unwrap();
            writeln!(out, "  {kind:?} {key:?} {end:?}").unwrap();
        }
    }
    for alarm in client.alarm(AlarmAction::Get, AlarmType::None, None).await?.alarms() {
        writeln!(out, "alarm {:?} of {:x}", alarm.alarm(), alarm.member_id()).unwrap();
    }
    let list = client.member_list().await?;
    for member in list.members() {
        let (name, id, cluster) = (member.name(), member.id(), list.header().unwrap().cluster_id());
        writeln!(out, "member {name} {id:x} of {cluster:x}").unwrap();
    }
    Ok(out)
}

/// Activates or deactivates the member's NOSPACE alarm.
async fn set_alarm(client: &mut Client, action: AlarmAction) {
    let mut options = AlarmOptions::new();
    options.with_member(client.status().await.unwrap().header().unwrap().member_id());
    client.alarm(action, AlarmType::Nospace, Some(options)).await.unwrap();
}

/// Writes the fixture's contents: some of every kind of state, partly deleted again.
async fn fill(cluster: &mut Cluster) {
    let mut client = cluster.client(0).await;
    for number in 0..3 {
        for key in ["a", "b", "c", "d"] {
            client.put(key, format!("{key}{number}"), None).await.unwrap();
        }
    }
    client.delete("b", None).await.unwrap();
    client.compact(COMPACT_REV, None).await.unwrap();
    let leased = || LeaseGrantOptions::new();
    client.lease_grant(LONG_TTL, Some(leased().with_id(7))).await.unwrap();
    client.lease_grant(LONG_TTL, Some(leased().with_id(8))).await.unwrap();
    client.put("leased", "7", Some(PutOptions::new().with_lease(7))).await.unwrap();
    // The restart flushes the store. Later writes exist only in the Raft log.
    cluster.stop(0).await;
    cluster.restart(&[0]).await.unwrap();

    let mut client = cluster.client(0).await;
    client.put("b", "again", None).await.unwrap();
    client.delete("c", None).await.unwrap();
    client.lease_revoke(8).await.unwrap();
    set_alarm(&mut client, AlarmAction::Activate).await;
    client.role_add("reader").await.unwrap();
    let read = Permission::new(PermissionType::Read, "a").with_range_end("c");
    client.role_grant_permission("reader", read).await.unwrap();
    client.user_add("reader", "", Some(UserAddOptions::new().with_no_pwd())).await.unwrap();
    client.user_grant_role("reader", "reader").await.unwrap();
    client.user_add(USER.0, USER.1, None).await.unwrap();
    client.role_add("root").await.unwrap();
    client.user_grant_role(USER.0, "root").await.unwrap();
    client.auth_enable().await.unwrap();
}

#[tokio::test]
#[ignore = "writes tests/fixtures/data"]
async fn make() {
    let mut cluster = one_member().start().await;
    fill(&mut cluster).await;
    let mut root = as_root(&cluster).await;
    let contents = dump(&mut root).await.unwrap();
    // Simulate a crash, so that the log has entries that the store lacks.
    cluster.kill(&[0]);
    let sparse =
        ["--create", "--gzip", "--sparse", "--hole-detection=raw", "--owner=0", "--group=0"];
    let mut arguments = sparse.to_vec();
    // Exclude the disk reserve, the lock file and RocksDB's info logs.
    arguments.extend(["--exclude=reserve", "--exclude=lock", "--exclude=LOG*"]);
    tar(&arguments, cluster.data_dir(0), &fixture("tar.gz"));
    fs::write(fixture("txt"), contents).unwrap();
}

#[tokio::test]
async fn opens_data_dir_of_older_build() {
    let mut cluster = from_fixture().start().await;
    let expected = fs::read_to_string(fixture("txt")).unwrap();
    assert_eq!(dump(&mut as_root(&cluster).await).await.unwrap(), expected);

    // The alarm is still active, the history can be watched, and new writes persist.
    let mut root = as_root(&cluster).await;
    let full = root.put("new", "", None).await.unwrap_err().to_string();
    assert!(full.contains("etcdserver: mvcc: database space exceeded"), "{full}");
    let from = WatchOptions::new().with_all_keys().with_start_revision(COMPACT_REV);
    let mut watch = root.watch("", Some(from)).await.unwrap();
    let mut revisions = Vec::new();
    while revisions.last().is_none_or(|last| *last < 17) {
        let resp = watch.message().await.unwrap().unwrap();
        revisions.extend(resp.events().iter().map(|event| event.kv().unwrap().mod_revision()));
    }
    assert_eq!(revisions, [12, 13, 14, 15, 16, 17]);
    set_alarm(&mut root, AlarmAction::Deactivate).await;
    root.put("new", "1", None).await.unwrap();
    cluster.stop(0).await;
    cluster.restart(&[0]).await.unwrap();
    let resp = as_root(&cluster).await.get("new", None).await.unwrap();
    assert_eq!(resp.kvs()[0].value(), b"1");
}

#[tokio::test]
async fn converted_store_opens_again() {
    let mut cluster = from_fixture().start().await;
    let expected = fs::read_to_string(fixture("txt")).unwrap();
    let current = cluster.data_dir(0).join("member/state/CURRENT");
    assert_eq!(fs::read_to_string(&current).unwrap(), "state-1 format 2\n");
    cluster.stop(0).await;
    cluster.restart(&[0]).await.unwrap();
    assert_eq!(dump(&mut as_root(&cluster).await).await.unwrap(), expected);
}

/// Returns the path of the first log segment.
fn segment(data_dir: &Path) -> PathBuf {
    let files = fs::read_dir(data_dir.join("log")).unwrap();
    let mut segments: Vec<PathBuf> = files
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    segments.sort();
    segments.remove(0)
}

/// Position of the format version in a segment header, after the magic bytes.
const FORMAT_FIELD: std::ops::Range<usize> = 8..12;

#[test]
fn identity_file_and_log_record_format() {
    let setup = from_fixture();
    let dir = &setup.data_dirs[0];
    let identity = fs::read_to_string(dir.join("orrery.json")).unwrap();
    assert!(identity.contains(&format!("\"format\": {FORMAT},")), "{identity}");
    let header = fs::read(segment(dir)).unwrap();
    assert_eq!(header[FORMAT_FIELD], FORMAT.to_le_bytes());
}

#[tokio::test]
async fn rejects_data_dir_of_newer_format() {
    let setup = from_fixture();
    let dir = setup.data_dirs[0].clone();
    let mut cluster = setup.prepare();
    let identity = dir.join("orrery.json");
    let before = fs::read_to_string(&identity).unwrap();
    fs::write(&identity, before.replacen("\"format\": 1", "\"format\": 999", 1)).unwrap();
    cluster.restart(&[0]).await.unwrap_err();
    let log = cluster.log(0);
    let newest = orrery_proto::Format::NEWEST;
    let msg = format!(
        "has format 999, and this release reads formats up to {newest}; start a newer release"
    );
    assert!(log.contains(&msg), "{log}");

    fs::write(&identity, before).unwrap();
    let segment = segment(&dir);
    let mut bytes = fs::read(&segment).unwrap();
    bytes[FORMAT_FIELD].copy_from_slice(&3_u32.to_le_bytes());
    fs::write(&segment, bytes).unwrap();
    cluster.restart(&[0]).await.unwrap_err();
    let new_log = cluster.log(0)[log.len()..].to_owned();
    assert!(new_log.contains("format 3"), "{new_log}");
}

/// The handshake has only the fields common to all formats: magic, format, length and checksum.
#[tokio::test]
async fn rejects_peer_with_newer_format() {
    let cluster = Setup::new(1).start().await;
    let mut peer = TcpStream::connect(cluster.peer_address(0)).unwrap();
    peer.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut hello = b"\0orrery\n".to_vec();
    hello.extend(999_u16.to_le_bytes());
    hello.extend(6_u16.to_le_bytes());
    hello.extend(*b"future");
    hello.extend(crc32c::crc32c(&hello).to_le_bytes());
    peer.write_all(&hello).unwrap();
    let mut resp = Vec::new();
    // The member may close the connection with a reset.
    let _ = peer.read_to_end(&mut resp);
    let prefix = [&b"\0orrery\n"[..], &orrery_proto::Format::NEWEST.0.to_le_bytes()].concat();
    assert!(resp.starts_with(&prefix), "{resp:?}");
    let text = String::from_utf8_lossy(&resp);
    assert!(text.contains("its connections have a newer format"), "{text}");
}
