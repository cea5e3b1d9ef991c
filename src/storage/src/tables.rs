//! The on-disk schema: all tables and their key and value encodings.
//!
//! The first byte of a full key is its table id; `column_families.rs` maps keys to column families.
//! All ids here are stored on disk and must never change. Integers in keys are big-endian, so that
//! rows sort numerically; integers in values are LEB128 varints.

mod meta_key;

pub use meta_key::{AtRestore, MetaKey, Subject};

use crate::Error;
use orrery_types::{LeaseId, LogId, MemberId, Revision, SubRevision};

/// The row format version, stored in `MetaKey::Format`. Stores with another value are rejected.
pub(super) const FORMAT: u64 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Table {
    /// Key: a [`MetaKey`] byte. Value: documented on each variant.
    Meta = 0,
    /// Key: main revision (u64), sub-revision (u64). Value: `b'p'` (put) or `b't'` (tombstone),
    /// then the `mvccpb.KeyValue` exactly as HashKV hashes it. A tombstone sets only the key.
    Revisions = 1,
    /// Key: user key (see [`escape`]), inverted main revision (u64), so the newest version sorts
    /// first. Value: [`VersionRow`].
    Versions = 2,
    /// Key: [`lease_key`]. Value: [`LeaseRow`].
    Leases = 3,
    /// Key: [`lease_key`], user key. Value: empty.
    LeaseKeys = 4,
    /// Key: member id (u64). Value: 0, or 1 and the incarnation (u64); then `etcdserverpb.Member`.
    Members = 5,
    /// Key: member id (u64). Value: as in [`Table::Members`].
    RemovedMembers = 6,
    /// Key: user name. Value: `authpb.User`, as in etcd's bucket.
    Users = 7,
    /// Key: role name. Value: `authpb.Role`, as in etcd's bucket.
    Roles = 8,
    /// Key: alarm type (u32), member id (u64). Value: empty.
    Alarms = 9,
    /// Key: member id (u64). Value: `orrery.Labels`; no row for a member without labels.
    MemberLabels = 10,
    /// Key: connection name. Value: `orrery.Connection`.
    Connections = 11,
    /// Key: main revision (u64). Value: the `orrery.AuditRecord` of that revision's changes.
    Origins = 12,
    /// Key: sequence number (u64). Value: an `orrery.AuditRecord` that changed no key.
    AuditRecords = 13,
}

impl Table {
    /// All tables, with their names for messages.
    pub const ALL: [(Table, &str); 14] = [
        (Table::Meta, "meta"),
        (Table::Revisions, "revisions"),
        (Table::Versions, "versions"),
        (Table::Leases, "leases"),
        (Table::LeaseKeys, "lease keys"),
        (Table::Members, "members"),
        (Table::RemovedMembers, "removed members"),
        (Table::Users, "users"),
        (Table::Roles, "roles"),
        (Table::Alarms, "alarms"),
        (Table::MemberLabels, "member labels"),
        (Table::Connections, "connections"),
        (Table::Origins, "origins"),
        (Table::AuditRecords, "audit records"),
    ];

    pub fn name(self) -> &'static str {
        let row = Table::ALL.iter().find(|(table, _)| *table == self);
        row.expect("Table::ALL lists every table").1
    }

    /// Returns the error for an undecodable row of this table.
    pub fn corrupt(self, reason: impl Into<String>) -> Error {
        Error::Corrupt { table: self.name(), reason: reason.into() }
    }

    /// Returns the full RocksDB key: the table id followed by `key`.
    pub(super) fn key(self, key: &[u8]) -> Vec<u8> {
        let mut full = Vec::with_capacity(1 + key.len());
        full.push(self as u8);
        full.extend_from_slice(key);
        full
    }
}

/// The current revision and the compact revision. Value: 2 varints; the second is the compact
/// revision plus 1, or 0 if the store was never compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadRow {
    pub revision: Revision,
    pub compact_rev: Option<Revision>,
}

/// Progress of the physical removal of compacted revisions. Value: 4 varints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionRow {
    /// The compact revision completed by the previous round.
    pub done: Revision,
    /// The compact revision of the current round.
    pub target: Revision,
    /// The next revision to examine; past `target` once the round is complete.
    pub next: SubRevision,
}

/// The metadata of one version of a key. Value: a kind byte, then varints; see `encode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionRow {
    Put { sub: i64, create_revision: Revision, version: i64, lease: Option<LeaseId> },
    Tombstone { sub: i64 },
}

/// A lease. Value: 2 varints; the second is 0 if there is no checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRow {
    pub ttl_secs: i64,
    pub remaining_secs: Option<i64>,
}

impl HeadRow {
    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::new();
        put_varint(&mut row, self.revision.get());
        put_varint(&mut row, self.compact_rev.map_or(0, |rev| rev.next().get()));
        row
    }

    pub fn decode(mut row: &[u8]) -> Option<HeadRow> {
        let revision = Revision::from_wire(varint(&mut row)?)?;
        let compact_rev = match varint(&mut row)? {
            0 => None,
            1 => Some(Revision::ZERO),
            next => Some(Revision::from_wire(next)?.previous()?),
        };
        row.is_empty().then_some(HeadRow { revision, compact_rev })
    }
}

impl CompactionRow {
    /// Returns the value of `next` that marks the round as complete.
    pub fn end(&self) -> SubRevision {
        SubRevision { main: self.target.next(), sub: 0 }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::new();
        put_varint(&mut row, self.done.get());
        put_varint(&mut row, self.target.get());
        put_varint(&mut row, self.next.main.get());
        put_varint(&mut row, self.next.sub);
        row
    }

    pub fn decode(mut row: &[u8]) -> Option<CompactionRow> {
        let done = Revision::from_wire(varint(&mut row)?)?;
        let target = Revision::from_wire(varint(&mut row)?)?;
        let main = Revision::from_wire(varint(&mut row)?)?;
        let next = SubRevision { main, sub: varint(&mut row)? };
        row.is_empty().then_some(CompactionRow { done, target, next })
    }
}

impl VersionRow {
    const TOMBSTONE: u8 = 0;
    const PUT: u8 = 1;
    const PUT_WITH_LEASE: u8 = 2;

    pub fn sub(&self) -> i64 {
        match self {
            VersionRow::Put { sub, .. } | VersionRow::Tombstone { sub } => *sub,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(16);
        match *self {
            VersionRow::Tombstone { sub } => {
                row.push(VersionRow::TOMBSTONE);
                put_varint(&mut row, sub);
            }
            VersionRow::Put { sub, create_revision, version, lease } => {
                row.push(if lease.is_some() { Self::PUT_WITH_LEASE } else { Self::PUT });
                put_varint(&mut row, sub);
                put_varint(&mut row, create_revision.get());
                put_varint(&mut row, version);
                row.extend(lease.into_iter().flat_map(|lease| lease.get().to_be_bytes()));
            }
        }
        row
    }

    pub fn decode(row: &[u8]) -> Option<VersionRow> {
        let (kind, mut row) = row.split_first()?;
        let sub = varint(&mut row)?;
        if *kind == VersionRow::TOMBSTONE {
            return row.is_empty().then_some(VersionRow::Tombstone { sub });
        }
        let create_revision = Revision::from_wire(varint(&mut row)?)?;
        let version = varint(&mut row)?;
        let lease = match *kind {
            VersionRow::PUT => row.is_empty().then_some(None)?,
            VersionRow::PUT_WITH_LEASE => {
                Some(LeaseId::from_wire(i64::from_be_bytes(row.try_into().ok()?))?)
            }
            _ => return None,
        };
        Some(VersionRow::Put { sub, create_revision, version, lease })
    }
}

impl LeaseRow {
    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::new();
        put_varint(&mut row, self.ttl_secs);
        put_varint(&mut row, self.remaining_secs.unwrap_or(0));
        row
    }

    pub fn decode(mut row: &[u8]) -> Option<LeaseRow> {
        let ttl_secs = varint(&mut row)?;
        let remaining = varint(&mut row)?;
        let remaining_secs = (remaining != 0).then_some(remaining);
        row.is_empty().then_some(LeaseRow { ttl_secs, remaining_secs })
    }
}

pub fn revision_key(rev: SubRevision) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&rev.main.get().to_be_bytes());
    key[8..].copy_from_slice(&rev.sub.to_be_bytes());
    key
}

/// Returns the [`Table::Origins`] row key, which is also the prefix of the revision's rows in
/// [`Table::Revisions`].
pub fn origin_key(main: Revision) -> [u8; 8] {
    main.get().to_be_bytes()
}

pub fn parse_revision_key(key: &[u8]) -> Option<SubRevision> {
    let (main, sub) = key.split_first_chunk()?;
    let main = Revision::from_wire(i64::from_be_bytes(*main))?;
    Some(SubRevision { main, sub: i64::from_be_bytes(sub.try_into().ok()?) })
}

/// Encodes a user key in an order-preserving, prefix-free form: a zero byte becomes `00 FF`, and
/// `00 01` terminates the key.
pub fn escape(key: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(key.len() + 2 + 8);
    if key.contains(&0) {
        for part in key.split_inclusive(|byte| *byte == 0) {
            escaped.extend_from_slice(part);
            escaped.extend(part.ends_with(&[0]).then_some(0xFF));
        }
    } else {
        escaped.extend_from_slice(key);
    }
    escaped.extend([0, 1]);
    escaped
}

/// Returns the exclusive upper bound of all versions of an escaped `key`.
pub fn versions_end(key: &[u8]) -> Vec<u8> {
    let mut end = key.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

/// Returns the row key for the version of an escaped `key` at `rev`.
pub fn version_key(key: &[u8], rev: Revision) -> Vec<u8> {
    let mut row = Vec::with_capacity(key.len() + 8);
    row.extend_from_slice(key);
    row.extend((!rev.get()).to_be_bytes());
    row
}

/// Splits a [`Table::Versions`] row key into the escaped user key and the revision.
pub fn parse_version_key(row: &[u8]) -> Option<(&[u8], Revision)> {
    let (key, rev) = row.split_last_chunk()?;
    key.ends_with(&[0, 1]).then_some(())?;
    Some((key, Revision::from_wire(!i64::from_be_bytes(*rev))?))
}

/// The prefix extractor for Bloom filters: returns the part of a full key that all versions of a
/// user key share, or `None` for other rows.
pub(super) fn version_prefix(key: &[u8]) -> Option<&[u8]> {
    let (prefix, _) = key.split_last_chunk::<8>()?;
    (prefix.first() == Some(&(Table::Versions as u8)) && prefix.ends_with(&[0, 1]))
        .then_some(prefix)
}

/// Reverses [`escape`] without copying, unless the key has a zero byte.
pub fn unescape_borrowed(escaped: &[u8]) -> Option<&[u8]> {
    escaped.strip_suffix(&[0, 1]).filter(|key| !key.contains(&0))
}

/// Reverses [`escape`].
pub fn unescape(escaped: &[u8]) -> Option<Vec<u8>> {
    if let Some(key) = unescape_borrowed(escaped) {
        return Some(key.to_vec());
    }
    let mut rest = escaped.strip_suffix(&[0, 1])?;
    let mut key = Vec::with_capacity(rest.len());
    while let Some((byte, tail)) = rest.split_first() {
        key.push(*byte);
        rest = if *byte == 0 { tail.strip_prefix(&[0xFF])? } else { tail };
    }
    Some(key)
}

/// Encodes a lease id with the sign bit flipped, so that ids sort as signed numbers.
pub fn lease_key(id: LeaseId) -> [u8; 8] {
    (id.get() ^ i64::MIN).to_be_bytes()
}

/// Returns the [`Table::LeaseKeys`] row key that attaches `key` to a lease.
pub fn attachment_key(id: LeaseId, key: &[u8]) -> Vec<u8> {
    [&lease_key(id), key].concat()
}

/// Splits a [`Table::Leases`] or [`Table::LeaseKeys`] row key into the lease id and the remainder.
pub fn parse_lease_key(row: &[u8]) -> Option<(LeaseId, &[u8])> {
    let (id, tail) = row.split_first_chunk()?;
    Some((LeaseId::from_wire(i64::from_be_bytes(*id) ^ i64::MIN)?, tail))
}

pub fn member_key(id: MemberId) -> [u8; 8] {
    id.0.to_be_bytes()
}

pub fn parse_member_key(row: &[u8]) -> Option<MemberId> {
    Some(MemberId(u64::from_be_bytes(row.try_into().ok()?)))
}

pub fn alarm_key(kind: u32, id: MemberId) -> [u8; 12] {
    let mut row = [0; 12];
    row[..4].copy_from_slice(&kind.to_be_bytes());
    row[4..].copy_from_slice(&id.0.to_be_bytes());
    row
}

pub fn parse_alarm_key(row: &[u8]) -> Option<(u32, MemberId)> {
    let (kind, id) = row.split_first_chunk()?;
    Some((u32::from_be_bytes(*kind), parse_member_key(id)?))
}

pub fn encode_log_id(id: LogId) -> [u8; 24] {
    let mut row = [0; 24];
    row[..8].copy_from_slice(&id.term.to_be_bytes());
    row[8..16].copy_from_slice(&id.node.to_be_bytes());
    row[16..].copy_from_slice(&id.index.to_be_bytes());
    row
}

/// Splits a row into its leading log id and the remainder.
pub fn decode_log_id(row: &[u8]) -> Option<(LogId, &[u8])> {
    let (term, row) = row.split_first_chunk()?;
    let (node, row) = row.split_first_chunk()?;
    let (index, row) = row.split_first_chunk()?;
    let [term, node, index] = [term, node, index].map(|raw| u64::from_be_bytes(*raw));
    Some((LogId { term, node, index }, row))
}

/// Appends a LEB128 varint: 7 bits per byte, least significant first, with a continuation bit.
fn put_varint(row: &mut Vec<u8>, number: i64) {
    let mut rest = number.cast_unsigned();
    while rest >= 0x80 {
        row.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    row.push(rest as u8);
}

fn varint(row: &mut &[u8]) -> Option<i64> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = row.split_first()?;
        *row = rest;
        number |= u64::from(byte & 0x7F).checked_shl(shift)?;
        if byte & 0x80 == 0 {
            return Some(number.cast_signed());
        }
    }
    None
}

#[cfg(test)]
mod tests;
