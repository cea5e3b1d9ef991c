//! HashKV, bit-identical to what etcd computes once its compaction has finished.
//!
//! The result never depends on the progress of this member's physical compaction.

use super::{Error, HashKv, Head, history, index::Live, transfer::etcd_key};
use crate::storage::{
    self, End, Rows, Snapshot,
    tables::{self, Table},
};
use base::types::{Revision, SubRevision};

/// etcd hashes the bucket name first.
const BUCKET: &[u8] = b"key";

pub(super) fn hash_kv(snapshot: &Snapshot, head: Head, revision: i64) -> Result<HashKv, Error> {
    if revision < 0 {
        let hash = crc32c::crc32c(BUCKET);
        return Ok(HashKv { hash, compact_revision: head.floor, hash_revision: revision });
    }
    hash_at(snapshot, head.floor, head.readable(revision)?, false)
}

/// Returns the hash recorded by a compaction at `rev`, given the previous compact revision.
pub(super) fn hash_before(
    snapshot: &Snapshot,
    floor: Option<Revision>,
    at: Revision,
) -> Result<HashKv, Error> {
    // etcd's compaction also treats tombstones at its own revision as live.
    let deletes = deletes_at(snapshot, at)?;
    hash_at(snapshot, floor, at, deletes)
}

/// Returns the hash of a store with the same history but compact revision `compacted`, or `None` if
/// this store lacks data that such a store has up to `revision`.
pub(super) fn hash_as_if(
    snapshot: &Snapshot,
    head: Head,
    floor: Option<Revision>,
    revision: i64,
) -> Result<Option<u32>, Error> {
    // A compaction at revision 0 removes nothing.
    let has_all = head.floor.filter(|ours| *ours > Revision::BEFORE_ALL) <= floor;
    match head.readable(revision) {
        Ok(at) if has_all && floor <= Some(at) => {
            Ok(Some(hash_at(snapshot, floor, at, false)?.hash))
        }
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Hashes the store at the existing revision `rev`. `deletes` is set if `rev` has tombstones that
/// etcd treats as live.
fn hash_at(
    snapshot: &Snapshot,
    floor: Option<Revision>,
    at: Revision,
    deletes: bool,
) -> Result<HashKv, Error> {
    let kept = match floor {
        Some(floor) => kept_below(snapshot, floor, at, deletes)?,
        None => Vec::new(),
    };
    let hash = hash(snapshot, floor, at, &kept)?;
    Ok(HashKv { hash, compact_revision: floor, hash_revision: at.get() })
}

/// Returns the sorted revisions at or below `compacted` that are hashed: those live at `rev`.
///
/// If no key is live at `rev`, etcd hashes everything its compaction kept, that is, the versions
/// live at `compacted`.
fn kept_below(
    snapshot: &Snapshot,
    floor: Revision,
    at: Revision,
    deletes: bool,
) -> Result<Vec<SubRevision>, storage::Error> {
    let (mut kept, any) = current(snapshot, floor, at)?;
    if !any && !deletes {
        kept = current(snapshot, floor, floor)?.0;
    }
    kept.sort_unstable();
    Ok(kept)
}

/// Returns the revisions at or below `compacted` that are live at `rev`, and whether any key is
/// live at `rev`.
fn current(
    snapshot: &Snapshot,
    floor: Revision,
    at: Revision,
) -> Result<(Vec<SubRevision>, bool), storage::Error> {
    let mut live = Live::over_all(snapshot, at)?;
    let (mut kept, mut any) = (Vec::new(), false);
    while let Some(version) = live.step()? {
        any = true;
        if version.at.main <= floor {
            kept.push(version.at);
        }
    }
    Ok((kept, any))
}

/// Returns whether revision `rev` deleted a key.
fn deletes_at(snapshot: &Snapshot, at: Revision) -> Result<bool, storage::Error> {
    let end = tables::revision_key(SubRevision { main: at.next(), sub: 0 });
    let mut cursor = snapshot.cursor_to(Table::Revisions, End::Before(&end));
    cursor.seek(&tables::revision_key(SubRevision { main: at, sub: 0 }))?;
    while let Some((_, row)) = cursor.row() {
        if history::split(row)?.0 {
            return Ok(true);
        }
        cursor.step()?;
    }
    Ok(false)
}

fn hash(
    snapshot: &Snapshot,
    floor: Option<Revision>,
    at: Revision,
    kept: &[SubRevision],
) -> Result<u32, storage::Error> {
    let mut hash = crc32c::crc32c(BUCKET);
    let mut kept = kept.iter().peekable();
    let mut cursor = snapshot.cursor_over_all(Table::Revisions);
    cursor.seek(&[])?;
    while let Some((key, row)) = cursor.row() {
        let revision = history::parse_key(key)?;
        if revision.main > at {
            break;
        }
        if floor.is_none_or(|floor| revision.main > floor) || kept.next_if_eq(&&revision).is_some()
        {
            let (tombstone, message) = history::split(row)?;
            hash = crc32c::crc32c_append(hash, &etcd_key(revision, tombstone));
            hash = crc32c::crc32c_append(hash, message);
        }
        cursor.step()?;
    }
    Ok(hash)
}
