//! Imports the buckets of an etcd bbolt file into the store's tables.

use std::{collections::BTreeSet, fs::File, path::Path};

use prost::Message;

use super::{
    Bump, ClusterSpec, Error, EtcdDataDir, RestoreResult, finalize::finalize, names, replay,
};
use crate::bbolt::Database;
use orrery_proto::{etcddisk, etcdserverpb::AlarmMember, mvccpb::KeyValue};
use orrery_state_machine::StateMachine;
use orrery_storage::{Batch, Location, Storage, tables::Table};
use orrery_tables::{
    alarm::{Alarm, Alarms, Kind},
    auth,
    lease::{self, Lease},
    mvcc::{
        Head, LiveKeys,
        transfer::{self, RawVersion, parse_etcd_key},
    },
};
use orrery_types::{LeaseId, MemberId, Revision};

/// Bytes of rows per write batch.
const BATCH_BYTES: usize = 4 << 20;

/// Lease attachments per write batch.
const BATCH_ATTACHMENTS: usize = 10_000;

/// The source of a restore.
#[derive(Clone, Copy, Debug)]
pub enum Source<'a> {
    /// A snapshot file.
    File(&'a Path),
    /// An etcd data directory.
    DataDir(&'a EtcdDataDir),
}

/// Restores `source` into an empty store. `progress` receives the bytes read and the total.
pub fn restore(
    source: Source<'_>,
    storage: &Storage,
    bump: Option<Bump>,
    spec: &ClusterSpec,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<RestoreResult, Error> {
    let (database, entries, term) = match source {
        Source::File(path) => {
            let io_error = |error| Error::File { path: path.to_owned(), error };
            let database = Database::open(File::open(path).map_err(io_error)?)?;
            let term = meta_number(&database, names::TERM)?;
            (database, Vec::new(), term)
        }
        Source::DataDir(etcd) => {
            let opened = etcd.open()?;
            (opened.database, opened.wal.entries, opened.wal.term)
        }
    };
    import(&database, &entries, storage, progress)?;
    drop(database);
    finalize(storage, term, bump, spec)
}

/// Loads a file into an empty store, and applies the entries that follow it.
pub(super) fn import(
    database: &Database,
    entries: &[etcddisk::Entry],
    storage: &Storage,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), Error> {
    load(database, storage, progress)?;
    replay::replay(&mut StateMachine::open(storage.clone())?, entries)
}

/// Validates everything that [`import`] would read from the file, without storing it.
pub(super) fn check(database: &Database) -> Result<(), Error> {
    compact_revision(database)?;
    if let Some(mut rows) = database.bucket(names::KEY.as_bytes())? {
        while let Some((key, message)) = rows.next_row()? {
            let bad = |reason: &str| row_error(names::KEY, format!("{}: {reason}", hex(key)));
            parse_etcd_key(key).ok_or_else(|| bad("no revision"))?;
            KeyValue::decode(message).map_err(|error| bad(&error.to_string()))?;
        }
    }
    let storage = Storage::open(Location::Memory)?;
    load_small_buckets(database, &mut storage.snapshot().batch()).map(drop)
}

/// Reads an integer from the `meta` bucket; 0 if it is absent.
pub(super) fn meta_number(database: &Database, name: &str) -> Result<u64, Error> {
    let meta = database.load_bucket(names::META)?;
    let bytes = meta.get(name.as_bytes()).map_or(&[0; 8][..], Vec::as_slice).try_into();
    let invalid = |_| row_error(names::META, format!("{name} is not a number"));
    bytes.map(u64::from_be_bytes).map_err(invalid)
}

/// Loads everything except the old cluster's identity and membership.
fn load(
    database: &Database,
    storage: &Storage,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), Error> {
    let (compact_rev, is_compacted) = compact_revision(database)?;
    let newest = load_keys(database, storage, progress)?;
    let revision = newest.into_iter().chain(compact_rev).fold(Revision::EMPTY_STORE, Ord::max);
    let head = Head { revision, compact_rev };
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    transfer::put_head(&mut batch, head, is_compacted);
    let leases = load_small_buckets(database, &mut batch)?;
    batch.write()?;
    attach(storage, head, &leases)
}

/// Loads leases, alarms, users and roles. Returns the lease IDs.
fn load_small_buckets(
    database: &Database,
    batch: &mut Batch<'_>,
) -> Result<BTreeSet<LeaseId>, Error> {
    let leases = load_leases(database, batch)?;
    // A restore drops the alarms later, but they determine which WAL entries are rejected.
    load_alarms(database, batch)?;
    if let Some(state) = auth_state(database)? {
        state.put(batch);
    }
    copy_bucket(database, batch, names::AUTH_USERS, Table::Users)?;
    copy_bucket(database, batch, names::AUTH_ROLES, Table::Roles)?;
    Ok(leases)
}

/// Returns the compact revision, and whether etcd had finished that compaction.
pub(super) fn compact_revision(database: &Database) -> Result<(Option<Revision>, bool), Error> {
    let meta = database.load_bucket(names::META)?;
    let revision = |name: &str| match meta.get(name.as_bytes()) {
        None => Ok(None),
        // 0 is not a valid revision, but it is a valid compact revision.
        Some(key) if key.starts_with(&[0; 8]) => Ok(Some(Revision::ZERO)),
        Some(key) => match parse_etcd_key(key) {
            Some((rev, _)) => Ok(Some(rev.main)),
            None => Err(row_error(names::META, format!("{name} is not a revision"))),
        },
    };
    let finished = revision(names::FINISHED_COMPACTION)?;
    let compacted = finished.max(revision(names::SCHEDULED_COMPACTION)?);
    Ok((compacted, compacted == finished))
}

/// Loads the `key` bucket and returns its highest revision.
fn load_keys(
    database: &Database,
    storage: &Storage,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Option<Revision>, Error> {
    let Some(mut rows) = database.bucket(names::KEY.as_bytes())? else { return Ok(None) };
    let (mut newest, mut read) = (None, 0);
    loop {
        let snapshot = storage.snapshot();
        let (mut batch, mut bytes) = (snapshot.batch(), 0);
        while bytes < BATCH_BYTES
            && let Some((key, message)) = rows.next_row()?
        {
            bytes += key.len() + message.len();
            let bad = |reason: &str| row_error(names::KEY, format!("{}: {reason}", hex(key)));
            let (rev, tombstone) = parse_etcd_key(key).ok_or_else(|| bad("no revision"))?;
            transfer::put(&mut batch, RawVersion { rev, tombstone, message })
                .map_err(|error| bad(&error.to_string()))?;
            newest = Some(rev.main);
        }
        batch.write()?;
        if bytes == 0 {
            return Ok(newest);
        }
        read += bytes as u64;
        progress(read, database.size());
    }
}

fn load_leases(database: &Database, batch: &mut Batch<'_>) -> Result<BTreeSet<LeaseId>, Error> {
    let mut ids = BTreeSet::new();
    let Some(mut rows) = database.bucket(names::LEASE.as_bytes())? else { return Ok(ids) };
    while let Some((key, message)) = rows.next_row()? {
        let bad = |reason: String| row_error(names::LEASE, format!("{}: {reason}", hex(key)));
        let message = etcddisk::Lease::decode(message).map_err(|error| bad(error.to_string()))?;
        let id = LeaseId::from_wire(message.id).ok_or_else(|| bad("no id".to_owned()))?;
        let remaining_secs = (message.remaining_ttl > 0).then_some(message.remaining_ttl);
        lease::table::put(batch, &Lease { id, ttl_secs: message.ttl, remaining_secs });
        ids.insert(id);
    }
    Ok(ids)
}

/// Rebuilds the lease attachments from the live keys.
fn attach(storage: &Storage, head: Head, leases: &BTreeSet<LeaseId>) -> Result<(), Error> {
    let snapshot = storage.snapshot();
    let mut live = LiveKeys::full_scan(&snapshot, head.revision)?;
    let (mut batch, mut count) = (snapshot.batch(), 0);
    while let Some(version) = live.step()? {
        let Some(id) = version.lease.filter(|id| leases.contains(id)) else { continue };
        lease::table::attach(&mut batch, id, &live.key()?);
        count += 1;
        if count % BATCH_ATTACHMENTS == 0 {
            std::mem::replace(&mut batch, snapshot.batch()).write()?;
        }
    }
    Ok(batch.write()?)
}

fn load_alarms(database: &Database, batch: &mut Batch<'_>) -> Result<(), Error> {
    let mut alarms = Alarms::default();
    for key in database.load_bucket(names::ALARM)?.into_keys() {
        let alarm = AlarmMember::decode(key.as_slice())
            .map_err(|error| row_error(names::ALARM, error.to_string()))?;
        if let Some(kind) = Kind::from_wire(alarm.alarm) {
            alarms.activate(batch, Alarm { kind, member: MemberId(alarm.member_id) });
        }
    }
    Ok(())
}

/// Returns the auth state, or `None` if the file has none.
pub(super) fn auth_state(database: &Database) -> Result<Option<auth::table::State>, Error> {
    let rows = database.load_bucket(names::AUTH)?;
    let Some(revision) = rows.get(names::AUTH_REVISION.as_bytes()) else { return Ok(None) };
    let revision = revision.as_slice().try_into().map(u64::from_be_bytes);
    let revision = revision
        .map_err(|_| row_error(names::AUTH, format!("{} is not a number", names::AUTH_REVISION)))?;
    let enabled = rows.get(names::AUTH_ENABLED.as_bytes()).is_some_and(|row| row == &[1]);
    Ok(Some(auth::table::State { enabled, revision }))
}

/// Copies a bucket whose row format is the same as the table's.
fn copy_bucket(
    database: &Database,
    batch: &mut Batch<'_>,
    bucket: &'static str,
    table: Table,
) -> Result<(), Error> {
    let Some(mut rows) = database.bucket(bucket.as_bytes())? else { return Ok(()) };
    while let Some((key, value)) = rows.next_row()? {
        batch.put(table, key, value.to_vec());
    }
    Ok(())
}

pub(super) fn row_error(bucket: &'static str, reason: String) -> Error {
    Error::Row { bucket, reason }
}

fn hex(key: &[u8]) -> String {
    key.iter().map(|byte| format!("{byte:02x}")).collect()
}
