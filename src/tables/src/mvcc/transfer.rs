//! Export of the full MVCC history in etcd's representation, and bulk load into an empty store.

use bytes::Bytes;
use prost::Message;

use super::{Head, compaction, history, index};
use orrery_proto::mvccpb::KeyValue;
use orrery_storage::{
    Batch, Cursor, Error, Rows, Snapshot,
    tables::{self, Table, VersionRow},
};
use orrery_types::{LeaseId, Revision, SubRevision};

/// One version of a key, in the encoding shared with etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawVersion<'a> {
    pub rev: SubRevision,
    pub tombstone: bool,
    /// An encoded `mvccpb.KeyValue`. For a tombstone, only the key is set.
    pub message: &'a [u8],
}

/// Iterates, oldest first, over the versions that survive compaction, regardless of the progress of
/// physical compaction.
pub struct VersionIter<'a> {
    rows: &'a dyn Rows,
    cursor: Cursor<'a>,
    /// Compacted versions may still be on disk up to this revision.
    compacting_to: Option<Revision>,
    /// Rows beyond this revision belong to an unfinished migration copy.
    head_rev: Revision,
    is_first: bool,
}

impl<'a> VersionIter<'a> {
    pub fn new(rows: &'a Snapshot) -> Result<VersionIter<'a>, Error> {
        let Head { revision: head_rev, compact_rev } = Head::read(rows)?;
        let compacting_to = match compact_rev {
            Some(compact_rev) if !compaction::is_done(rows, compact_rev)? => Some(compact_rev),
            Some(_) | None => None,
        };
        let mut cursor = rows.uncached_cursor(Table::Revisions);
        cursor.seek(&[])?;
        Ok(VersionIter { rows, cursor, compacting_to, head_rev, is_first: true })
    }

    pub fn step(&mut self) -> Result<Option<RawVersion<'_>>, Error> {
        if !std::mem::take(&mut self.is_first) {
            self.cursor.step()?;
        }
        while let Some((key, row)) = self.cursor.row() {
            let rev = history::parse_key(key)?;
            if self.compacting_to.is_none_or(|compact_rev| rev.main > compact_rev)
                || self.is_kept(rev, &history::key(row)?)?
            {
                break;
            }
            self.cursor.step()?;
        }
        let Some((key, row)) = self.cursor.row() else { return Ok(None) };
        let rev = history::parse_key(key)?;
        let (tombstone, message) = history::split(row)?;
        Ok((rev.main <= self.head_rev).then_some(RawVersion { rev, tombstone, message }))
    }

    /// Returns whether a version at or below the compact revision survives: it is either live at
    /// that revision, or a tombstone that a watch starting there must see.
    fn is_kept(&self, rev: SubRevision, key: &[u8]) -> Result<bool, Error> {
        let Some(compact_rev) = self.compacting_to else { return Ok(true) };
        Ok(match index::latest(self.rows, key, compact_rev)? {
            Some((main, VersionRow::Put { .. })) => main == rev.main,
            Some((main, VersionRow::Tombstone { .. })) => main == rev.main && main == compact_rev,
            None => false,
        })
    }
}

/// Adds a version to a bulk load, which must proceed oldest first. Returns the key and its lease.
///
/// # Errors
/// Fails if the message cannot be decoded.
pub fn put(
    batch: &mut Batch<'_>,
    raw: RawVersion<'_>,
) -> Result<(Bytes, Option<LeaseId>), prost::DecodeError> {
    let kv = KeyValue::decode(Bytes::copy_from_slice(raw.message))?;
    put_decoded(batch, raw, &kv);
    Ok((kv.key, LeaseId::from_wire(kv.lease)))
}

/// Like [`put`], for an already decoded message.
pub fn put_decoded(batch: &mut Batch<'_>, raw: RawVersion<'_>, kv: &KeyValue) {
    let RawVersion { rev, tombstone, message } = raw;
    let lease = LeaseId::from_wire(kv.lease);
    let version = if tombstone {
        VersionRow::Tombstone { sub: rev.sub }
    } else {
        VersionRow::Put {
            sub: rev.sub,
            // etcd records a revision bump as an empty row.
            create_revision: Revision::from_wire(kv.create_revision).unwrap_or(rev.main),
            version: kv.version,
            lease,
        }
    };
    let version_key = tables::version_key(&tables::escape(&kv.key), rev.main);
    batch.put(Table::Versions, &version_key, version.encode());
    let row = history::encode_raw(tombstone, message);
    batch.put(Table::Revisions, &tables::revision_key(rev), row);
}

/// Removes up to `limit` versions starting at revision `from`, and returns them without values.
pub fn remove_from(
    batch: &mut Batch<'_>,
    from: Revision,
    limit: usize,
) -> Result<Vec<(Revision, KeyValue)>, Error> {
    let mut removed = Vec::new();
    let mut cursor = batch.cursor(Table::Revisions);
    cursor.seek(&tables::revision_key(SubRevision { main: from, sub: 0 }))?;
    while let Some((key, row)) = cursor.row().filter(|_| removed.len() < limit) {
        let kv = history::decode(Bytes::copy_from_slice(row))?.kv;
        let kv = KeyValue { key: Bytes::copy_from_slice(&kv.key), value: Bytes::new(), ..kv };
        removed.push((history::parse_key(key)?, kv));
        cursor.step()?;
    }
    drop(cursor);
    for (rev, kv) in &removed {
        batch.delete(Table::Revisions, &tables::revision_key(*rev));
        batch.delete(Table::Versions, &tables::version_key(&tables::escape(&kv.key), rev.main));
    }
    Ok(removed.into_iter().map(|(rev, kv)| (rev.main, kv)).collect())
}

/// Writes the head after a bulk load. Set `is_compacted` if no compacted version was loaded.
pub fn put_head(batch: &mut Batch<'_>, head: Head, is_compacted: bool) {
    head.put(batch);
    if let Some(compact_rev) = head.compact_rev
        && is_compacted
    {
        compaction::mark_done(batch, compact_rev);
    }
}

/// Encodes a revision as etcd's backend key: `main _ sub`, followed by `t` for a tombstone.
pub fn etcd_key(revision: SubRevision, tombstone: bool) -> Vec<u8> {
    let encoded = tables::revision_key(revision);
    let mut key = Vec::with_capacity(encoded.len() + 2);
    key.extend_from_slice(&encoded[..8]);
    key.push(b'_');
    key.extend_from_slice(&encoded[8..]);
    if tombstone {
        key.push(b't');
    }
    key
}

/// Parses etcd's backend key into a revision and a tombstone flag.
pub fn parse_etcd_key(key: &[u8]) -> Option<(SubRevision, bool)> {
    let (main, rest) = key.split_first_chunk()?;
    let (sub, rest) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let main = Revision::from_wire(i64::from_be_bytes(*main))?;
    let sub = i64::from_be_bytes(*sub);
    let tombstone = match rest {
        [] => false,
        [b't'] => true,
        [..] => return None,
    };
    (sub >= 0).then_some((SubRevision { main, sub }, tombstone))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_keys_match_etcd() {
        let rev = SubRevision { main: Revision::from_wire(0x1234).unwrap(), sub: 5 };
        let put = b"\0\0\0\0\0\0\x12\x34_\0\0\0\0\0\0\0\x05";
        assert_eq!(etcd_key(rev, false), put);
        assert_eq!(parse_etcd_key(put), Some((rev, false)));
        assert_eq!(parse_etcd_key(&etcd_key(rev, true)), Some((rev, true)));
        for invalid in [&b""[..], &put[..16], b"\0\0\0\0\0\0\x12\x34-\0\0\0\0\0\0\0\x05"] {
            assert_eq!(parse_etcd_key(invalid), None);
        }
        assert_eq!(parse_etcd_key(&[put, &b"x"[..]].concat()), None);
        assert_eq!(parse_etcd_key(&[0xFF; 17]), None);
    }
}
