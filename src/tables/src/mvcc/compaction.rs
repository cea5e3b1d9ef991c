//! Incremental physical removal of versions below the compact revision.
//!
//! Each member compacts at its own pace, so nothing client-visible may depend on its progress. A
//! round targets the compact revision that was current when the round started:
//!
//! ```text
//! compact revision 8:   a: 2 5 9   b: 3 6x       (x: tombstone)
//! removed:              a: 2       b: 3 6x
//! ```
//!
//! The latest version of each key at or below the compact revision is kept, unless it is a
//! tombstone below it. A tombstone exactly at the compact revision is kept until the next round,
//! because a watch starting there must see it.
//!
//! A round scans the two tables in turn, each in its own key order, because looking up the key of
//! every revision would cost more than the original write. The first pass, [`sweep`], deletes
//! superseded versions from the index and collects the surviving revisions. The second pass deletes
//! all other revisions. Only the second pass persists its progress; a restart repeats the sweep.
//!
//! A revision's audit record is removed with its last row, so that of a live key is always kept.
//!
//! Between the passes a revision may have no index row, but its key always has one at or below the
//! compact revision. Older releases rely only on this when they resume a round.

mod sweep;

use super::{Head, history};
use orrery_storage::{
    Batch, Error, Rows, Snapshot, Storage, UpperBound,
    tables::{self, CompactionRow, MetaKey, Table},
};
use orrery_types::{Revision, SubRevision};
use sweep::Sweep;

/// Rows deleted per write batch. Each write blocks the applier until it completes.
const ROWS_PER_WRITE: usize = 200;

/// Index rows that count as one revision of a step's budget: they hold no values, and many are
/// kept.
const SWEPT_PER_REVISION: usize = 8;

/// The result of a compaction step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// More steps are needed.
    pub more: bool,
    /// Number of versions removed.
    pub removed: u64,
}

/// Physically removes compacted versions. A new compactor resumes from the persisted progress.
/// Steps must not run concurrently with each other, but may overlap any other operation.
#[derive(Default)]
pub struct Compactor {
    sweep: Option<Sweep>,
}

/// Runs compaction to completion and returns the number of versions removed.
pub fn finish(storage: &Storage) -> Result<u64, Error> {
    let Some(target) = Head::read(&storage.snapshot())?.compact_rev else { return Ok(0) };
    Ok(Compactor::default().step(storage, target, usize::MAX)?.removed)
}

impl Compactor {
    /// Continues the current round, or starts the next, towards `target`: a current or former
    /// compact revision of the store. Does roughly the work of removing `revisions` revisions.
    pub fn step(
        &mut self,
        storage: &Storage,
        target: Revision,
        revisions: usize,
    ) -> Result<Step, Error> {
        let mut step = Step { more: true, removed: 0 };
        let mut left = revisions;
        while step.more && left > 0 {
            let count = left.min(ROWS_PER_WRITE);
            let Step { more, removed } = self.write(&storage.snapshot(), target, count)?;
            step = Step { more, removed: step.removed + removed };
            left -= count;
        }
        Ok(step)
    }

    /// Like [`Compactor::step`], limited to a single write batch.
    fn write(
        &mut self,
        snapshot: &Snapshot,
        target: Revision,
        revisions: usize,
    ) -> Result<Step, Error> {
        // Restored only after a successful write, so that it is never ahead of the store.
        let sweep = self.sweep.take();
        let Some(mut round) = current_round(snapshot, target)? else {
            return Ok(Step { more: false, removed: 0 });
        };
        let sweep = sweep.filter(|sweep| sweep.matches(snapshot, &round));
        let mut sweep = sweep.unwrap_or_else(|| Sweep::new(snapshot, round));
        let mut batch = snapshot.batch();
        let removed = match sweep.kept() {
            Some(kept) => remove(snapshot, &mut batch, &mut round, kept, revisions)?,
            None => sweep.advance(snapshot, &mut batch, revisions * SWEPT_PER_REVISION)?,
        };
        batch.put(Table::Meta, &MetaKey::Compaction.key(), round.encode());
        batch.write()?;
        self.sweep = (round.next.main <= round.target).then_some(sweep);
        Ok(Step { more: self.sweep.is_some() || round.target < target, removed })
    }
}

/// Returns whether physical compaction up to `target` is complete.
pub(super) fn is_done(rows: &dyn Rows, target: Revision) -> Result<bool, Error> {
    Ok(current_round(rows, target)?.is_none())
}

/// Marks compaction up to `target` as complete, for a store loaded with already compacted data.
pub(super) fn mark_done(batch: &mut Batch<'_>, target: Revision) {
    if target < Revision::EMPTY_STORE {
        return;
    }
    let round = next_round(target, target);
    let round = CompactionRow { next: round.end(), ..round };
    batch.put(Table::Meta, &MetaKey::Compaction.key(), round.encode());
}

/// Returns the round to run, or `None` if compaction up to `target` is complete.
fn current_round(rows: &dyn Rows, target: Revision) -> Result<Option<CompactionRow>, Error> {
    let round = match rows.get(Table::Meta, &MetaKey::Compaction.key())? {
        Some(row) => {
            CompactionRow::decode(&row).ok_or_else(|| Table::Meta.corrupt("compaction"))?
        }
        None => next_round(Revision::EMPTY_STORE, target),
    };
    if round.next.main <= round.target {
        Ok(Some(round))
    } else if round.target < target {
        Ok(Some(next_round(round.target, target)))
    } else {
        Ok(None)
    }
}

/// Starts a round at the previous round's target, where tombstones may remain.
fn next_round(done: Revision, target: Revision) -> CompactionRow {
    CompactionRow { done, target, next: SubRevision { main: done, sub: 0 } }
}

/// Runs part of the second pass and returns the number of revisions removed. `kept` lists the
/// revisions that the sweep left in the index.
fn remove(
    snapshot: &Snapshot,
    batch: &mut Batch<'_>,
    round: &mut CompactionRow,
    kept: &[SubRevision],
    revisions: usize,
) -> Result<u64, Error> {
    let mut removed = 0;
    let has_origins = has_origins(snapshot)?;
    let mut kept = kept[kept.partition_point(|rev| *rev < round.next)..].iter().peekable();
    let mut cursor = snapshot.uncached_cursor(Table::Revisions);
    cursor.seek(&tables::revision_key(round.next))?;
    for scanned in 0.. {
        let rev = cursor.key().map(history::parse_key).transpose()?;
        round.next = rev.filter(|rev| rev.main <= round.target).unwrap_or(round.end());
        let (rev, Some((row_key, row))) = (round.next, cursor.row()) else { break };
        if rev == round.end() || scanned == revisions {
            break;
        }
        let is_latest = kept.next_if_eq(&&rev).is_some();
        let is_dead = is_latest && history::split(row)?.0 && rev.main < round.target;
        if is_dead {
            let key = tables::escape(&history::key(row)?);
            batch.delete(Table::Versions, &tables::version_key(&key, rev.main));
        }
        if is_dead || !is_latest {
            batch.delete_stored(Table::Revisions, row_key, row);
            removed += 1;
        }
        cursor.step()?;
        let origin = tables::origin_key(rev.main);
        let is_last = || !cursor.key().is_some_and(|next| next.starts_with(&origin));
        if has_origins && (is_dead || !is_latest) && is_last() {
            match rev.sub {
                0 => batch.delete(Table::Origins, &origin),
                _ => remove_unused_origin(batch, rev.main)?,
            }
        }
    }
    // A missing revision stops all later entries of `kept` from matching, so this batch must not be
    // written.
    match kept.next_if(|rev| **rev < round.next) {
        Some(rev) => Err(Table::Revisions.corrupt(format!("{rev:?} is missing"))),
        None => Ok(removed),
    }
}

/// Returns whether auditing has ever been enabled.
fn has_origins(rows: &dyn Rows) -> Result<bool, Error> {
    Ok(rows.get(Table::Meta, &MetaKey::AuditPosition.key())?.is_some())
}

/// Removes the audit record of revision `main`, unless the revision still has a row.
fn remove_unused_origin(batch: &mut Batch<'_>, main: Revision) -> Result<(), Error> {
    let key = tables::origin_key(main);
    let mut rows = batch.cursor_to(Table::Revisions, UpperBound::Prefix(&key));
    rows.seek(&key)?;
    let is_unused = rows.key().is_none();
    drop(rows);
    if is_unused {
        batch.delete(Table::Origins, &key);
    }
    Ok(())
}
