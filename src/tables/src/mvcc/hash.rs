//! HashKV, bit-identical to what etcd computes once its compaction has finished.
//!
//! The result never depends on the progress of this member's physical compaction.

use super::{Error, HashKv, Head, history, index::LiveKeys, transfer::etcd_key};
use orrery_storage::{
    Rows, Snapshot, UpperBound,
    tables::{self, Table},
};
use orrery_types::{Revision, SubRevision};

/// etcd hashes the bucket name first.
const BUCKET: &[u8] = b"key";

pub(super) fn hash_kv(snapshot: &Snapshot, head: Head, revision: i64) -> Result<HashKv, Error> {
    if revision < 0 {
        let hash = crc32c::crc32c(BUCKET);
        return Ok(HashKv { hash, compact_revision: head.compact_rev, hash_revision: revision });
    }
    hash_at(snapshot, head.compact_rev, head.resolve(revision)?, false)
}

/// Returns the hash recorded by a compaction at `rev`, given the previous compact revision.
pub(super) fn compaction_hash(
    snapshot: &Snapshot,
    compacted: Option<Revision>,
    rev: Revision,
) -> Result<HashKv, Error> {
    // etcd's compaction also treats tombstones at its own revision as live.
    let deletes = has_tombstone(snapshot, rev)?;
    hash_at(snapshot, compacted, rev, deletes)
}

/// Returns the hash of a store with the same history but compact revision `compacted`, or `None` if
/// this store lacks data that such a store has up to `revision`.
pub(super) fn hash_compacted(
    snapshot: &Snapshot,
    head: Head,
    compacted: Option<Revision>,
    revision: i64,
) -> Result<Option<u32>, Error> {
    // A compaction at revision 0 removes nothing.
    let has_all = head.compact_rev.filter(|local| *local > Revision::ZERO) <= compacted;
    match head.resolve(revision) {
        Ok(rev) if has_all && compacted <= Some(rev) => {
            Ok(Some(hash_at(snapshot, compacted, rev, false)?.hash))
        }
        Ok(_) | Err(_) => Ok(None),
    }
}

/// Hashes the store at the existing revision `rev`. `deletes` is set if `rev` has tombstones that
/// etcd treats as live.
fn hash_at(
    snapshot: &Snapshot,
    compacted: Option<Revision>,
    rev: Revision,
    deletes: bool,
) -> Result<HashKv, Error> {
    let kept = match compacted {
        Some(compacted) => kept_below(snapshot, compacted, rev, deletes)?,
        None => Vec::new(),
    };
    let hash = hash(snapshot, compacted, rev, &kept)?;
    Ok(HashKv { hash, compact_revision: compacted, hash_revision: rev.get() })
}

/// Returns the sorted revisions at or below `compacted` that are hashed: those live at `rev`.
///
/// If no key is live at `rev`, etcd hashes everything its compaction kept, that is, the versions
/// live at `compacted`.
fn kept_below(
    snapshot: &Snapshot,
    compacted: Revision,
    rev: Revision,
    deletes: bool,
) -> Result<Vec<SubRevision>, orrery_storage::Error> {
    let (mut kept, any) = live_revs(snapshot, compacted, rev)?;
    if !any && !deletes {
        kept = live_revs(snapshot, compacted, compacted)?.0;
    }
    kept.sort_unstable();
    Ok(kept)
}

/// Returns the revisions at or below `compacted` that are live at `rev`, and whether any key is
/// live at `rev`.
fn live_revs(
    snapshot: &Snapshot,
    compacted: Revision,
    rev: Revision,
) -> Result<(Vec<SubRevision>, bool), orrery_storage::Error> {
    let mut live = LiveKeys::full_scan(snapshot, rev)?;
    let mut kept = Vec::new();
    let mut any = false;
    while let Some(version) = live.step()? {
        any = true;
        if version.rev.main <= compacted {
            kept.push(version.rev);
        }
    }
    Ok((kept, any))
}

/// Returns whether revision `rev` deleted a key.
fn has_tombstone(snapshot: &Snapshot, rev: Revision) -> Result<bool, orrery_storage::Error> {
    let end = tables::revision_key(SubRevision { main: rev.next(), sub: 0 });
    let mut cursor = snapshot.cursor_to(Table::Revisions, UpperBound::Before(&end));
    cursor.seek(&tables::revision_key(SubRevision { main: rev, sub: 0 }))?;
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
    compacted: Option<Revision>,
    rev: Revision,
    kept: &[SubRevision],
) -> Result<u32, orrery_storage::Error> {
    let mut hash = crc32c::crc32c(BUCKET);
    let mut kept = kept.iter().peekable();
    let mut cursor = snapshot.uncached_cursor(Table::Revisions);
    cursor.seek(&[])?;
    while let Some((key, row)) = cursor.row() {
        let revision = history::parse_key(key)?;
        if revision.main > rev {
            break;
        }
        if compacted.is_none_or(|compacted| revision.main > compacted)
            || kept.next_if_eq(&&revision).is_some()
        {
            let (tombstone, message) = history::split(row)?;
            hash = crc32c::crc32c_append(hash, &etcd_key(revision, tombstone));
            hash = crc32c::crc32c_append(hash, message);
        }
        cursor.step()?;
    }
    Ok(hash)
}
