//! The revisions table: row encoding, and scans of the event history.

use bytes::Bytes;
use prost::Message;

use super::{Change, Error, Head, Version, index};
use orrery_proto::mvccpb::{Event, KeyValue, event::EventType};
use orrery_storage::{
    Rows,
    metering::{self, Work},
    tables::{self, Table},
};
use orrery_types::{KeyRange, Revision, SubRevision};

const PUT: u8 = b'p';
const TOMBSTONE: u8 = b't';

/// Page limits, by count and by size, when listing the versions of one key.
const VERSIONS_MAX: usize = 50;
const VERSIONS_BYTES: usize = 4 << 20;

/// A row of the revisions table.
pub(super) struct RevisionRow {
    pub(super) tombstone: bool,
    /// For a tombstone, only the key is set.
    pub(super) kv: KeyValue,
}

pub(super) fn encode_put(kv: &KeyValue) -> Vec<u8> {
    encode(PUT, kv)
}

pub(super) fn encode_tombstone(key: Bytes) -> Vec<u8> {
    encode(TOMBSTONE, &KeyValue { key, ..KeyValue::default() })
}

fn encode(kind: u8, kv: &KeyValue) -> Vec<u8> {
    let mut row = Vec::with_capacity(1 + kv.encoded_len());
    row.push(kind);
    kv.encode_raw(&mut row);
    row
}

/// Builds a row from an already encoded `KeyValue`.
pub(super) fn encode_raw(tombstone: bool, message: &[u8]) -> Vec<u8> {
    let kind = if tombstone { TOMBSTONE } else { PUT };
    [&[kind], message].concat()
}

/// Splits a row into its tombstone flag and the encoded `KeyValue`.
pub(super) fn split(row: &[u8]) -> Result<(bool, &[u8]), orrery_storage::Error> {
    match row.split_first() {
        Some((&PUT, kv)) => Ok((false, kv)),
        Some((&TOMBSTONE, kv)) => Ok((true, kv)),
        Some(_) | None => Err(Table::Revisions.corrupt("neither put nor tombstone")),
    }
}

pub(super) fn decode(row: Bytes) -> Result<RevisionRow, orrery_storage::Error> {
    let (tombstone, kv) = split(&row)?;
    let kv = KeyValue::decode(row.slice_ref(kv))
        .map_err(|error| Table::Revisions.corrupt(error.to_string()))?;
    Ok(RevisionRow { tombstone, kv })
}

/// Extracts the user key from a row.
pub(super) fn key(row: &[u8]) -> Result<Bytes, orrery_storage::Error> {
    match peek_key(split(row)?.1) {
        Some(key) => Ok(Bytes::copy_from_slice(key)),
        None => Ok(decode(Bytes::copy_from_slice(row))?.kv.key),
    }
}

pub(super) fn parse_key(key: &[u8]) -> Result<SubRevision, orrery_storage::Error> {
    tables::parse_revision_key(key).ok_or_else(|| Table::Revisions.corrupt("key"))
}

pub(super) fn put_event(kv: KeyValue) -> Event {
    Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: None }
}

pub(super) fn delete_event(key: Bytes, rev: Revision) -> Event {
    let kv = KeyValue { key, mod_revision: rev.get(), ..KeyValue::default() };
    Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv: None }
}

/// See [`super::View::history`].
pub fn history(
    rows: &dyn Rows,
    head: Head,
    ranges: &[KeyRange],
    from: Revision,
    max_bytes: usize,
) -> Result<(Vec<Change>, Revision), Error> {
    bounded(rows, head, ranges, from, (max_bytes, usize::MAX))
}

/// Like [`history`], but fails with [`Error::TOO_LARGE`] at a revision of over `max_events`.
pub(super) fn bounded(
    rows: &dyn Rows,
    head: Head,
    ranges: &[KeyRange],
    from: Revision,
    (max_bytes, max_events): (usize, usize),
) -> Result<(Vec<Change>, Revision), Error> {
    if let Some(compact_rev) = head.compact_rev
        && from < compact_rev
    {
        return Err(Error::Compacted(compact_rev));
    }
    let mut changes: Vec<Change> = Vec::new();
    let mut bytes = 0;
    let mut last = from;
    let mut cursor = rows.cursor(Table::Revisions);
    cursor.seek(&tables::revision_key(SubRevision { main: from, sub: 0 }))?;
    while let Some((key, row)) = cursor.row() {
        let rev = parse_key(key)?;
        // Rows beyond the head belong to an unfinished migration copy.
        if rev.main > head.revision {
            break;
        }
        if rev.main > last && bytes >= max_bytes {
            return Ok((changes, rev.main));
        }
        last = rev.main;
        bytes += key.len() + row.len();
        // Scanned rows are charged to the reader, regardless of which tenant owns the key.
        metering::record(&[], Work::row(row.len()));
        if let Some(event) = matching_event(ranges, rev.main, row)? {
            match changes.last_mut() {
                Some(change) if change.revision == rev.main => {
                    if change.events.len() >= max_events {
                        return Err(Error::TOO_LARGE);
                    }
                    change.events.push(event);
                }
                Some(_) | None => changes.push(Change { revision: rev.main, events: vec![event] }),
            }
        }
        cursor.step()?;
    }
    Ok((changes, from.max(head.revision.next())))
}

/// See [`super::View::first_change`].
pub(super) fn first_change(rows: &dyn Rows, revision: Revision) -> Result<Option<KeyValue>, Error> {
    let first = tables::revision_key(SubRevision { main: revision, sub: 0 });
    let mut cursor = rows.cursor(Table::Revisions);
    cursor.seek(&first)?;
    match cursor.row() {
        Some((key, row)) if parse_key(key)?.main == revision => {
            Ok(Some(decode(Bytes::copy_from_slice(row))?.kv))
        }
        Some(_) | None => Ok(None),
    }
}

pub(super) fn versions(
    rows: &dyn Rows,
    head: Head,
    key: &Bytes,
    before: Option<Revision>,
) -> Result<Vec<KeyValue>, Error> {
    let mut kvs = Vec::new();
    let mut bytes = 0;
    let mut rev = before.map_or(Some(head.revision), Revision::previous).min(Some(head.revision));
    while kvs.len() < VERSIONS_MAX
        && bytes < VERSIONS_BYTES
        && let Some(readable) = rev.filter(|rev| Some(*rev) >= head.compact_rev)
        && let Some((main, row)) = index::latest(rows, key, readable)?
    {
        let kv = match Version::new(main, row) {
            Some(version) => version.read(rows)?,
            // Other members may already have compacted this tombstone.
            None if Some(main) < head.compact_rev => break,
            None => KeyValue { key: key.clone(), mod_revision: main.get(), ..KeyValue::default() },
        };
        bytes += kv.value.len();
        rev = main.previous();
        kvs.push(kv);
    }
    Ok(kvs)
}

/// Decodes the row into an event if its key is in one of `ranges`.
fn matching_event(
    ranges: &[KeyRange],
    main: Revision,
    row: &[u8],
) -> Result<Option<Event>, orrery_storage::Error> {
    let (_, message) = split(row)?;
    if let Some(key) = peek_key(message)
        && !ranges.iter().any(|range| range.contains(key))
    {
        return Ok(None);
    }
    let RevisionRow { tombstone, kv } = decode(Bytes::copy_from_slice(row))?;
    if !ranges.iter().any(|range| range.contains(&kv.key)) {
        return Ok(None);
    }
    Ok(Some(if tombstone { delete_event(kv.key, main) } else { put_event(kv) }))
}

/// Extracts the key of an encoded `KeyValue` without a full decode. The key is always encoded as
/// the first field.
pub(super) fn peek_key(mut message: &[u8]) -> Option<&[u8]> {
    const KEY_FIELD: u8 = 1 << 3 | 2;
    message = message.strip_prefix(&[KEY_FIELD])?;
    let length = prost::encoding::decode_varint(&mut message).ok()?;
    message.get(..usize::try_from(length).ok()?)
}
