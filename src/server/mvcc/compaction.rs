//! Removes what lies below the compaction floor, a little at a time.
//!
//! Each member does this at its own pace, so nothing that a client can see may depend on how far it
//! has got. A round works towards the floor that it found at its start:
//!
//! ```text
//! floor 8, keys a and b:   a: 2 5 9   b: 3 6x       (x: tombstone)
//! removed:                 a: 2       b: 3 6x
//! ```
//!
//! The newest version of each key at or below the floor stays, unless it is a tombstone below the
//! floor. A tombstone exactly at the floor stays until the next round: a watch that opens there
//! must see it.
//!
//! A round passes through the two tables one after the other, each in its own order: searching for
//! each revision's key would cost more than writing it did. First the [`sweep`] removes the
//! replaced versions from the index and notes the others, then the revisions go that it has not
//! noted. Only the second pass stores how far it is; after a restart the sweep is made again.
//!
//! In between, a revision may lack its version, but its key always has one up to the floor. Earlier
//! releases rely on no more than that when they take over a round.

mod sweep;

use super::{Head, history};
use crate::storage::{
    Batch, Error, Rows, Snapshot, Storage,
    tables::{self, CompactionRow, MetaKey, Table},
};
use base::types::{Revision, SubRevision};
use sweep::Sweep;

/// Rows that are removed with one write. The apply thread waits for each write to end.
const ROWS_PER_WRITE: usize = 200;

/// Rows of the index that count as one revision of a step: they have no values, and many stay.
const SWEPT_PER_REVISION: usize = 8;

/// What a step did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// There is more to do.
    pub more: bool,
    /// Versions that were removed.
    pub removed: u64,
}

/// Removes what is compacted from a store. A new one goes on where any other has stopped. Steps
/// must not run at the same time as each other, but may run alongside anything else.
#[derive(Default)]
pub struct Compactor {
    sweep: Option<Sweep>,
}

/// Removes all that is below the store's floor, and returns how many versions that were.
pub fn finish(storage: &Storage) -> Result<u64, Error> {
    let Some(floor) = Head::read(&storage.snapshot())?.floor else { return Ok(0) };
    Ok(Compactor::default().step(storage, floor, usize::MAX)?.removed)
}

impl Compactor {
    /// Goes on with the current round, or begins the next one, towards a floor that the store has
    /// or has had. Does about the work of removing this many revisions.
    pub fn step(
        &mut self,
        storage: &Storage,
        floor: Revision,
        revisions: usize,
    ) -> Result<Step, Error> {
        let (mut step, mut left) = (Step { more: true, removed: 0 }, revisions);
        while step.more && left > 0 {
            let part = left.min(ROWS_PER_WRITE);
            let Step { more, removed } = self.write(&storage.snapshot(), floor, part)?;
            (step, left) = (Step { more, removed: step.removed + removed }, left - part);
        }
        Ok(step)
    }

    /// As [`Compactor::step`], with a single write.
    fn write(
        &mut self,
        snapshot: &Snapshot,
        floor: Revision,
        revisions: usize,
    ) -> Result<Step, Error> {
        // Put back only after the write: it must not be ahead of the store.
        let sweep = self.sweep.take();
        let Some(mut round) = begin(snapshot, floor)? else {
            return Ok(Step { more: false, removed: 0 });
        };
        let sweep = sweep.filter(|sweep| sweep.is_of(snapshot, &round));
        let mut sweep = sweep.unwrap_or_else(|| Sweep::new(snapshot, round));
        let mut batch = snapshot.batch();
        let removed = match sweep.kept() {
            Some(kept) => remove(snapshot, &mut batch, (&mut round, kept), revisions)?,
            None => sweep.go_on(snapshot, &mut batch, revisions * SWEPT_PER_REVISION)?,
        };
        batch.put(Table::Meta, &MetaKey::Compaction.key(), round.encode());
        batch.write()?;
        self.sweep = (round.next.main <= round.target).then_some(sweep);
        Ok(Step { more: self.sweep.is_some() || round.target < floor, removed })
    }
}

/// Whether everything below this floor has been removed.
pub(super) fn is_done(rows: &dyn Rows, floor: Revision) -> Result<bool, Error> {
    Ok(begin(rows, floor)?.is_none())
}

/// Records that nothing is left below the floor, for a store that was filled that way.
pub(super) fn put_done(batch: &mut Batch<'_>, floor: Revision) {
    if floor < Revision::EMPTY_STORE {
        return;
    }
    let round = next_round(floor, floor);
    let round = CompactionRow { next: round.end(), ..round };
    batch.put(Table::Meta, &MetaKey::Compaction.key(), round.encode());
}

/// The round to continue; `None` if everything below the floor has been removed.
fn begin(rows: &dyn Rows, floor: Revision) -> Result<Option<CompactionRow>, Error> {
    let round = match rows.get(Table::Meta, &MetaKey::Compaction.key())? {
        Some(row) => {
            CompactionRow::decode(&row).ok_or_else(|| Table::Meta.corrupt("compaction"))?
        }
        None => next_round(Revision::EMPTY_STORE, floor),
    };
    if round.next.main <= round.target {
        Ok(Some(round))
    } else if round.target < floor {
        Ok(Some(next_round(round.target, floor)))
    } else {
        Ok(None)
    }
}

/// Starts at the floor of the previous round, which left tombstones there.
fn next_round(done: Revision, target: Revision) -> CompactionRow {
    CompactionRow { done, target, next: SubRevision { main: done, sub: 0 } }
}

/// The second pass: looks at the round's next revisions, and returns how many were removed. `kept`
/// are those that the sweep has left in the index.
fn remove(
    snapshot: &Snapshot,
    batch: &mut Batch<'_>,
    (round, kept): (&mut CompactionRow, &[SubRevision]),
    revisions: usize,
) -> Result<u64, Error> {
    let mut removed = 0;
    let mut kept = kept[kept.partition_point(|at| *at < round.next)..].iter().peekable();
    let mut cursor = snapshot.cursor_over_all(Table::Revisions);
    cursor.seek(&tables::revision_key(round.next))?;
    for looked_at in 0.. {
        let at = cursor.key().map(history::parse_key).transpose()?;
        round.next = at.filter(|at| at.main <= round.target).unwrap_or(round.end());
        let (at, Some((row_key, row))) = (round.next, cursor.row()) else { break };
        if at == round.end() || looked_at == revisions {
            break;
        }
        let is_newest = kept.next_if_eq(&&at).is_some();
        let is_forgotten = is_newest && history::split(row)?.0 && at.main < round.target;
        if is_forgotten {
            let key = tables::escaped(&history::key(row)?);
            batch.delete(Table::Versions, &tables::version_key(&key, at.main));
        }
        if is_forgotten || !is_newest {
            batch.delete(Table::Revisions, row_key);
            removed += 1;
        }
        cursor.step()?;
    }
    // After one that is missing none has been recognised, so this batch must not be written.
    match kept.next_if(|at| **at < round.next) {
        Some(at) => Err(Table::Revisions.corrupt(format!("{at:?} is missing"))),
        None => Ok(removed),
    }
}
