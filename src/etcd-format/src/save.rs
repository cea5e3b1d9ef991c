//! Exports the store's tables as the buckets of an etcd bbolt file.

use std::{
    fs::File,
    io::{self, BufWriter, Seek, Write},
};

use prost::Message;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::{Error, names};
use crate::bbolt::Writer;
use orrery_proto::{etcddisk, etcdserverpb::Member};
use orrery_storage::{
    Rows, Snapshot,
    tables::{MetaKey, Table},
};
use orrery_tables::{
    alarm::Alarms,
    lease,
    membership::{MemberRow, Members, Versions, table},
    mvcc::{
        Head,
        transfer::{VersionIter, etcd_key},
    },
};
use orrery_types::{SubRevision, Version};

/// The rows of a small bucket.
type BucketRows = Vec<(Vec<u8>, Vec<u8>)>;

/// etcd 3.6 rejects snapshots of a later version; earlier releases do not check.
pub(super) const STRICT_VERSION: Version = Version { major: 3, minor: 6 };

/// Writes the state as an etcd bbolt file to the empty `out`. Returns `out` and the file size.
pub fn save<W: Write + Seek>(snapshot: &Snapshot, out: W) -> Result<(W, u64), Error> {
    write(snapshot, Members::read(snapshot)?, out)
}

/// Writes a snapshot with a trailing digest that any etcd from 3.4 on can restore. `out` must be
/// empty and write to `file`.
pub fn save_portable(
    snapshot: &Snapshot,
    out: impl Write + Seek,
    mut file: &File,
) -> Result<(), Error> {
    let mut members = Members::read(snapshot)?;
    members.versions.cluster = members.versions.cluster.map(|version| version.min(STRICT_VERSION));
    write(snapshot, members, BufWriter::new(out))?.0.flush()?;
    let mut digest = digest_io::IoWrapper(Sha256::new());
    file.rewind()?;
    io::copy(&mut file, &mut digest)?;
    file.write_all(&digest.0.finalize())?;
    Ok(file.sync_all()?)
}

fn write<W: Write + Seek>(
    snapshot: &Snapshot,
    members: Members,
    out: W,
) -> Result<(W, u64), Error> {
    let mut writer = Writer::new(out)?;
    put_small(&mut writer, names::ALARM, alarms(snapshot)?)?;
    put_small(&mut writer, names::AUTH, auth(snapshot)?)?;
    put_table(&mut writer, names::AUTH_ROLES, snapshot, Table::Roles)?;
    put_table(&mut writer, names::AUTH_USERS, snapshot, Table::Users)?;
    put_small(&mut writer, names::CLUSTER, cluster(members.versions))?;
    put_keys(&mut writer, snapshot)?;
    put_small(&mut writer, names::LEASE, leases(snapshot)?)?;
    put_small(&mut writer, names::MEMBERS, member_rows(&members))?;
    put_small(&mut writer, names::MEMBERS_REMOVED, removed(&members))?;
    put_small(&mut writer, names::META, meta(snapshot, &members)?)?;
    Ok(writer.finish()?)
}

/// Writes a bucket, sorting the rows bytewise by key as bbolt requires.
fn put_small<W: Write + Seek>(
    writer: &mut Writer<W>,
    name: &str,
    mut rows: BucketRows,
) -> Result<(), Error> {
    rows.sort();
    let mut bucket = writer.bucket(name);
    for (key, value) in &rows {
        bucket.put(key, value)?;
    }
    Ok(bucket.finish()?)
}

/// Copies a table whose row format is the same as the bucket's.
fn put_table<W: Write + Seek>(
    writer: &mut Writer<W>,
    name: &str,
    rows: &dyn Rows,
    table: Table,
) -> Result<(), Error> {
    let mut bucket = writer.bucket(name);
    let mut cursor = rows.cursor(table);
    cursor.seek(&[])?;
    while let Some((key, value)) = cursor.row() {
        bucket.put(key, value)?;
        cursor.step()?;
    }
    Ok(bucket.finish()?)
}

/// Writes the rows that etcd would hold after finishing the compaction, so that HashKV matches.
fn put_keys<W: Write + Seek>(writer: &mut Writer<W>, rows: &Snapshot) -> Result<(), Error> {
    let mut bucket = writer.bucket(names::KEY);
    let mut retained = VersionIter::new(rows)?;
    while let Some(row) = retained.step()? {
        bucket.put(&etcd_key(row.rev, row.tombstone), row.message)?;
    }
    Ok(bucket.finish()?)
}

fn leases(rows: &dyn Rows) -> Result<BucketRows, Error> {
    let row = |lease: lease::Lease| {
        let message = etcddisk::Lease {
            id: lease.id.get(),
            ttl: lease.ttl_secs,
            remaining_ttl: lease.remaining_secs.unwrap_or(0),
        };
        (lease.id.get().to_be_bytes().to_vec(), message.encode_to_vec())
    };
    Ok(lease::table::all(rows)?.into_iter().map(row).collect())
}

/// etcd encodes an alarm in the key and leaves the value empty.
fn alarms(rows: &dyn Rows) -> Result<BucketRows, Error> {
    let alarms = Alarms::read(rows)?.list(None);
    Ok(alarms.iter().map(|alarm| (alarm.encode_to_vec(), Vec::new())).collect())
}

/// Returns no rows if auth was never configured; etcd fills in the defaults.
fn auth(rows: &dyn Rows) -> Result<BucketRows, Error> {
    let Some(row) = rows.get(Table::Meta, &MetaKey::Auth.key())? else {
        return Ok(BucketRows::new());
    };
    let (enabled, revision) = row.split_first().ok_or_else(|| Table::Meta.corrupt("auth"))?;
    Ok(vec![
        (names::AUTH_ENABLED.into(), vec![*enabled]),
        (names::AUTH_REVISION.into(), revision.to_vec()),
    ])
}

/// Omits any downgrade in progress, because a restore creates a new cluster.
fn cluster(versions: Versions) -> BucketRows {
    let row = |version: Version| (names::CLUSTER_VERSION.into(), version.to_string().into());
    versions.cluster.map(row).into_iter().collect()
}

fn member_rows(members: &Members) -> BucketRows {
    let row = |row: &MemberRow| (member_key(row), MemberJson::encode(&row.member));
    members.rows.iter().map(row).collect()
}

fn removed(members: &Members) -> BucketRows {
    members.removed.iter().map(|row| (member_key(row), b"removed".to_vec())).collect()
}

fn member_key(row: &MemberRow) -> Vec<u8> {
    format!("{:x}", row.member.id).into_bytes()
}

fn meta(rows: &Snapshot, members: &Members) -> Result<BucketRows, Error> {
    let mut meta: BucketRows = vec![(names::CONF_STATE.into(), ConfState::encode(members))];
    if let Some(version) = members.versions.storage() {
        meta.push((names::STORAGE_VERSION.into(), version.to_string().into()));
    }
    if let Some(applied) = rows.position()?.applied {
        meta.push((names::CONSISTENT_INDEX.into(), applied.index.to_be_bytes().into()));
        let term = applied.term.max(table::min_term(rows)?);
        meta.push((names::TERM.into(), term.to_be_bytes().into()));
    }
    if let Some(compact_rev) = Head::read(rows)?.compact_rev {
        let key = etcd_key(SubRevision { main: compact_rev, sub: 0 }, false);
        meta.push((names::FINISHED_COMPACTION.into(), key.clone()));
        meta.push((names::SCHEDULED_COMPACTION.into(), key));
    }
    Ok(meta)
}

/// A member in the format of etcd's `members` bucket.
#[derive(Serialize)]
struct MemberJson<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[String]>::is_empty")]
    client_urls: &'a [String],
}

impl MemberJson<'_> {
    fn encode(member: &Member) -> Vec<u8> {
        let json = MemberJson {
            id: member.id,
            peer_urls: &member.peer_ur_ls,
            is_learner: member.is_learner,
            name: &member.name,
            client_urls: &member.client_ur_ls,
        };
        serde_json::to_vec(&json).expect("member is serializable")
    }
}

/// The Raft configuration in the format of etcd's `meta` bucket.
#[derive(Serialize)]
struct ConfState {
    voters: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
    auto_leave: bool,
}

impl ConfState {
    fn encode(members: &Members) -> Vec<u8> {
        let ids = |learners: bool| {
            let rows = members.rows.iter().filter(|row| row.member.is_learner == learners);
            rows.map(|row| row.member.id).collect()
        };
        let state = ConfState { voters: ids(false), learners: ids(true), auto_leave: false };
        serde_json::to_vec(&state).expect("conf state is serializable")
    }
}
