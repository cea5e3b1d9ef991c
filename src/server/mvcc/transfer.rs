//! Export of the full MVCC history in etcd's representation, and bulk load into an empty store.

use bytes::Bytes;
use prost::Message;

use super::{Head, compaction, history, index};
use crate::storage::{
    Batch, Cursor, Error, Rows, Snapshot,
    tables::{self, Table, VersionRow},
};
use base::{
    proto::mvccpb::KeyValue,
    types::{LeaseId, Revision, SubRevision},
};

/// One version of a key, in the encoding shared with etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored<'a> {
    pub at: SubRevision,
    pub tombstone: bool,
    /// An encoded `mvccpb.KeyValue`. For a tombstone, only the key is set.
    pub message: &'a [u8],
}

/// Iterates, oldest first, over the versions that survive compaction, regardless of the progress of
/// physical compaction.
pub struct Kept<'a> {
    rows: &'a dyn Rows,
    cursor: Cursor<'a>,
    /// Compacted versions may still be on disk up to this revision.
    unsure_up_to: Option<Revision>,
    /// Rows beyond this revision belong to an unfinished migration copy.
    newest: Revision,
    is_first: bool,
}

impl<'a> Kept<'a> {
    pub fn of(rows: &'a Snapshot) -> Result<Kept<'a>, Error> {
        let Head { revision: newest, floor } = Head::read(rows)?;
        let unsure_up_to = match floor {
            Some(floor) if !compaction::is_done(rows, floor)? => Some(floor),
            Some(_) | None => None,
        };
        let mut cursor = rows.cursor_over_all(Table::Revisions);
        cursor.seek(&[])?;
        Ok(Kept { rows, cursor, unsure_up_to, newest, is_first: true })
    }

    pub fn step(&mut self) -> Result<Option<Stored<'_>>, Error> {
        if !std::mem::take(&mut self.is_first) {
            self.cursor.step()?;
        }
        while let Some((key, row)) = self.cursor.row() {
            let at = history::parse_key(key)?;
            if self.unsure_up_to.is_none_or(|floor| at.main > floor)
                || self.is_kept(at, &history::key(row)?)?
            {
                break;
            }
            self.cursor.step()?;
        }
        let Some((key, row)) = self.cursor.row() else { return Ok(None) };
        let at = history::parse_key(key)?;
        let (tombstone, message) = history::split(row)?;
        Ok((at.main <= self.newest).then_some(Stored { at, tombstone, message }))
    }

    /// Returns whether a version at or below the compact revision survives: it is either live at
    /// that revision, or a tombstone that a watch starting there must see.
    fn is_kept(&self, at: SubRevision, key: &[u8]) -> Result<bool, Error> {
        let Some(floor) = self.unsure_up_to else { return Ok(true) };
        Ok(match index::newest(self.rows, key, floor)? {
            Some((main, VersionRow::Put { .. })) => main == at.main,
            Some((main, VersionRow::Tombstone { .. })) => main == at.main && main == floor,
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
    stored: Stored<'_>,
) -> Result<(Bytes, Option<LeaseId>), prost::DecodeError> {
    let kv = KeyValue::decode(Bytes::copy_from_slice(stored.message))?;
    put_decoded(batch, stored, &kv);
    Ok((kv.key, LeaseId::from_wire(kv.lease)))
}

/// Like [`put`], for an already decoded message.
pub fn put_decoded(batch: &mut Batch<'_>, stored: Stored<'_>, kv: &KeyValue) {
    let Stored { at, tombstone, message } = stored;
    let lease = LeaseId::from_wire(kv.lease);
    let version = match tombstone {
        true => VersionRow::Tombstone { sub: at.sub },
        false => VersionRow::Put {
            sub: at.sub,
            // etcd records a revision bump as an empty row.
            create_revision: Revision::from_wire(kv.create_revision).unwrap_or(at.main),
            version: kv.version,
            lease,
        },
    };
    let version_key = tables::version_key(&tables::escaped(&kv.key), at.main);
    batch.put(Table::Versions, &version_key, version.encode());
    let row = history::encoded(tombstone, message);
    batch.put(Table::Revisions, &tables::revision_key(at), row);
}

/// Removes up to `limit` versions starting at revision `from`, and returns them without values.
pub fn remove_from(
    batch: &mut Batch<'_>,
    from: Revision,
    most: usize,
) -> Result<Vec<(Revision, KeyValue)>, Error> {
    let mut found = Vec::new();
    let mut cursor = batch.cursor(Table::Revisions);
    cursor.seek(&tables::revision_key(SubRevision { main: from, sub: 0 }))?;
    while let Some((key, row)) = cursor.row().filter(|_| found.len() < most) {
        let kv = history::decode(Bytes::copy_from_slice(row))?.kv;
        let kv = KeyValue { key: Bytes::copy_from_slice(&kv.key), value: Bytes::new(), ..kv };
        found.push((history::parse_key(key)?, kv));
        cursor.step()?;
    }
    drop(cursor);
    for (at, kv) in &found {
        batch.delete(Table::Revisions, &tables::revision_key(*at));
        batch.delete(Table::Versions, &tables::version_key(&tables::escaped(&kv.key), at.main));
    }
    Ok(found.into_iter().map(|(at, kv)| (at.main, kv)).collect())
}

/// Writes the head after a bulk load. Set `is_compacted` if no compacted version was loaded.
pub fn put_head(batch: &mut Batch<'_>, head: Head, is_compacted: bool) {
    head.put(batch);
    if let Some(floor) = head.floor
        && is_compacted
    {
        compaction::put_done(batch, floor);
    }
}

/// Encodes a revision as etcd's backend key: `main _ sub`, followed by `t` for a tombstone.
pub fn etcd_key(revision: SubRevision, tombstone: bool) -> Vec<u8> {
    let ours = tables::revision_key(revision);
    let mut key = Vec::with_capacity(ours.len() + 2);
    key.extend_from_slice(&ours[..8]);
    key.push(b'_');
    key.extend_from_slice(&ours[8..]);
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
    fn revisions_are_written_as_etcd_writes_them() {
        let at = SubRevision { main: Revision::from_wire(0x1234).unwrap(), sub: 5 };
        let put = b"\0\0\0\0\0\0\x12\x34_\0\0\0\0\0\0\0\x05";
        assert_eq!(etcd_key(at, false), put);
        assert_eq!(parse_etcd_key(put), Some((at, false)));
        assert_eq!(parse_etcd_key(&etcd_key(at, true)), Some((at, true)));
        for wrong in [&b""[..], &put[..16], b"\0\0\0\0\0\0\x12\x34-\0\0\0\0\0\0\0\x05"] {
            assert_eq!(parse_etcd_key(wrong), None);
        }
        assert_eq!(parse_etcd_key(&[put, &b"x"[..]].concat()), None);
        assert_eq!(parse_etcd_key(&[0xFF; 17]), None);
    }
}
