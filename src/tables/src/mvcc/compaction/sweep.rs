//! First pass of a compaction round: scans the index, where the versions of a key are adjacent.

use super::{ROWS_PER_WRITE, has_origins, remove_unused_origin};
use crate::mvcc::index;
use orrery_storage::{
    Batch, Error, Snapshot,
    tables::{self, CompactionRow, Table},
};
use orrery_types::SubRevision;

/// Deletes the versions that are superseded at the round's target revision. Uses 16 bytes of memory
/// per key modified in the round.
pub(super) struct Sweep {
    /// [`Snapshot::generation_id`] at the start. Installing a snapshot invalidates the sweep.
    generation: u64,
    /// State of the round when the sweep started.
    round: CompactionRow,
    /// Row key to resume from; `None` once the scan is complete.
    next: Option<Vec<u8>>,
    /// The last key (escaped) whose version at the target revision was found.
    key: Vec<u8>,
    kept: Vec<SubRevision>,
}

impl Sweep {
    pub(super) fn new(snapshot: &Snapshot, round: CompactionRow) -> Sweep {
        let generation = snapshot.generation_id();
        let next = Some(Vec::new());
        Sweep { generation, round, next, key: Vec::new(), kept: Vec::new() }
    }

    pub(super) fn matches(&self, snapshot: &Snapshot, round: &CompactionRow) -> bool {
        self.generation == snapshot.generation_id() && self.round.target == round.target
    }

    /// Returns the sorted revisions of the round that are their key's latest at the target
    /// revision, or `None` until the scan is complete.
    pub(super) fn kept(&self) -> Option<&[SubRevision]> {
        self.next.is_none().then_some(&self.kept)
    }

    /// Scans up to `rows` rows. Also deletes superseded revisions kept by earlier rounds, which the
    /// second pass does not visit, and returns their count.
    pub(super) fn advance(
        &mut self,
        snapshot: &Snapshot,
        batch: &mut Batch<'_>,
        rows: usize,
    ) -> Result<u64, Error> {
        let Some(next) = &self.next else { return Ok(0) };
        let mut cursor = snapshot.uncached_cursor(Table::Versions);
        cursor.seek(next)?;
        let mut versions = 0;
        let mut revisions = 0;
        let has_origins = has_origins(snapshot)?;
        for _ in 0..rows {
            let Some((row_key, row)) = cursor.row().filter(|_| versions < ROWS_PER_WRITE) else {
                break;
            };
            let (key, main, row) = index::parse(row_key, row)?;
            let rev = SubRevision { main, sub: row.sub() };
            if key == self.key {
                batch.delete_replaced(row_key);
                versions += 1;
                if rev < self.round.next {
                    batch.delete(Table::Revisions, &tables::revision_key(rev));
                    revisions += 1;
                    if has_origins {
                        remove_unused_origin(batch, main)?;
                    }
                }
            } else if main <= self.round.target {
                key.clone_into(&mut self.key);
                self.kept.extend((rev >= self.round.next).then_some(rev));
            }
            cursor.step()?;
        }
        self.next = cursor.key().map(<[u8]>::to_vec);
        if self.next.is_none() {
            self.kept.sort_unstable();
        }
        Ok(revisions)
    }
}
