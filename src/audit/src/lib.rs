//! Audit records: who changed what. They are part of the replicated state, so all members agree.
//!
//! The record of a revision is kept as long as one of the revision's rows, which makes it available
//! to `orrery blame`. Each member removes the other records once they are old and in its audit log.

pub mod chain;
pub mod export;
pub mod line;
pub mod record;
mod stdout_copy;
pub mod verify;

use std::iter::Peekable;

use prost::Message;

use orrery_proto::{
    audit::{AuditPosition, AuditRecord, BlameRequest, BlameResponse, KeyBlame},
    care::HistoryIdentity,
};
use orrery_storage::{
    Batch, Cursor, Error, Rows, Snapshot,
    tables::{self, MetaKey, Table},
};
use orrery_tables::mvcc;
use orrery_types::{KeyRange, Revision};
use record::NewRecord;

/// The streams of an audit log: the replicated records, and what only one member sees.
pub const CHANGES: &str = "changes";
pub const EVENTS: &str = "events";

/// Keys per page of [`blame`].
const BLAME_KEYS_MAX: usize = 500;

/// The records after a position, in order.
pub struct Records<'a>([Peekable<TableRecords<'a>>; 2]);

struct TableRecords<'a>(Table, Cursor<'a>);

/// Returns the position; its sequence number is 0 if auditing was never enabled.
pub fn position(rows: &dyn Rows) -> Result<AuditPosition, Error> {
    let row = rows.get(Table::Meta, &MetaKey::AuditPosition.key())?.unwrap_or_default();
    AuditPosition::decode(row).map_err(|_| Table::Meta.corrupt("audit position"))
}

/// Returns a history ID as lines have it; empty if it is unknown.
pub fn history_name(id: u64) -> String {
    if id == 0 { String::new() } else { HistoryIdentity { id, ..Default::default() }.name() }
}

pub fn put_position(batch: &mut Batch<'_>, position: AuditPosition) {
    batch.put(Table::Meta, &MetaKey::AuditPosition.key(), position.encode_to_vec());
}

/// Stores the record of a command that left the store at `revision`.
pub fn put(batch: &mut Batch<'_>, record: NewRecord, revision: Revision) {
    if record.keys > 0 {
        batch.put(Table::Origins, &tables::origin_key(revision), record.encode(0));
    } else {
        let key = record.sequence.to_be_bytes();
        batch.put(Table::AuditRecords, &key, record.encode(revision.get()));
    }
}

/// Returns the record of the changes at `revision`, unless auditing was off.
pub fn origin(rows: &dyn Rows, revision: i64) -> Result<Option<AuditRecord>, Error> {
    get(rows, Table::Origins, revision.to_be_bytes())
}

/// Returns the record with this sequence number if it changed no key, and is still kept.
pub fn other_record(rows: &dyn Rows, sequence: u64) -> Result<Option<AuditRecord>, Error> {
    get(rows, Table::AuditRecords, sequence.to_be_bytes())
}

/// Removes up to `limit` of the records in `sequences` that changed no key. Returns the sequence
/// number from which to continue.
pub fn trim(
    snapshot: &Snapshot,
    sequences: std::ops::Range<u64>,
    limit: usize,
) -> Result<u64, Error> {
    let (mut batch, mut next) = (snapshot.batch(), sequences.end);
    let records = TableRecords::seek(snapshot, Table::AuditRecords, sequences.start.to_be_bytes())?;
    for (count, record) in records.enumerate() {
        let sequence = record?.sequence;
        if sequence >= sequences.end || count == limit {
            next = next.min(sequence);
            break;
        }
        batch.delete(Table::AuditRecords, &sequence.to_be_bytes());
    }
    batch.write().map(|()| next)
}

/// Returns a page of the latest changes to a range of keys.
///
/// # Errors
/// Fails if the revision is not readable.
pub fn blame(view: &mvcc::View, request: &BlameRequest) -> Result<BlameResponse, mvcc::Error> {
    let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
    let mut keys = Vec::new();
    let (revision, next) = view.latest_changes(&range, request.revision, BLAME_KEYS_MAX, |kv| {
        let record = origin(view.snapshot(), kv.mod_revision)?;
        let manager = orrery_values::manager(&kv.value).unwrap_or_default();
        let (revision, version) = (kv.mod_revision, kv.version);
        // The key would keep the whole value in memory.
        keys.push(KeyBlame { key: kv.key.to_vec().into(), revision, version, record, manager });
        Ok(())
    })?;
    let has_records = position(view.snapshot())?.sequence > 0;
    Ok(BlameResponse {
        keys,
        next: next.unwrap_or_default(),
        revision: revision.get(),
        has_records,
    })
}

fn get(rows: &dyn Rows, table: Table, key: [u8; 8]) -> Result<Option<AuditRecord>, Error> {
    rows.get(table, &key)?.map(|row| decode(table, &key, &row)).transpose()
}

fn decode(table: Table, key: &[u8], row: &[u8]) -> Result<AuditRecord, Error> {
    let mut record = AuditRecord::decode(row).map_err(|error| table.corrupt(error.to_string()))?;
    if table == Table::Origins {
        record.revision = i64::from_be_bytes(key.try_into().map_err(|_| table.corrupt("key"))?);
    }
    Ok(record)
}

impl<'a> Records<'a> {
    /// Starts after the record `sequence`, which left the store at `revision`.
    pub fn after(snapshot: &'a Snapshot, sequence: u64, revision: i64) -> Result<Self, Error> {
        let (sequence, revision) = (sequence.saturating_add(1), revision.saturating_add(1));
        let origins = TableRecords::seek(snapshot, Table::Origins, revision.to_be_bytes())?;
        let others = TableRecords::seek(snapshot, Table::AuditRecords, sequence.to_be_bytes())?;
        Ok(Records([origins.peekable(), others.peekable()]))
    }
}

impl Iterator for Records<'_> {
    type Item = Result<AuditRecord, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        // An error sorts first, and the end of a table last.
        let [origin, other] = self.0.each_mut().map(|table| {
            table.peek().map_or(u64::MAX, |next| next.as_ref().map_or(0, |record| record.sequence))
        });
        self.0[usize::from(other < origin)].next()
    }
}

impl<'a> TableRecords<'a> {
    fn seek(snapshot: &'a Snapshot, table: Table, from: [u8; 8]) -> Result<Self, Error> {
        let mut cursor = snapshot.uncached_cursor(table);
        cursor.seek(&from)?;
        Ok(TableRecords(table, cursor))
    }
}

impl Iterator for TableRecords<'_> {
    type Item = Result<AuditRecord, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let record = self.1.row().map(|(key, row)| decode(self.0, key, row))?;
        Some(self.1.step().and(record))
    }
}
