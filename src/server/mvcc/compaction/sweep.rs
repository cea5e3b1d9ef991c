//! The first pass of a round: through the index, where a key's versions are next to each other.

use super::ROWS_PER_WRITE;
use crate::{
    mvcc::index,
    storage::{
        Batch, Error, Snapshot,
        tables::{self, CompactionRow, Table},
    },
};
use base::types::SubRevision;

/// Removes the versions that were replaced by the round's floor. Holds 16 bytes for each key that
/// was changed in the round.
pub(super) struct Sweep {
    /// [`Snapshot::store`]: a store that has been installed since is not swept.
    store: u64,
    /// As it was when the sweep began.
    round: CompactionRow,
    /// The row to go on with; `None` after the last.
    next: Option<Vec<u8>>,
    /// The last key whose version at the floor was found, escaped.
    key: Vec<u8>,
    kept: Vec<SubRevision>,
}

impl Sweep {
    pub(super) fn new(snapshot: &Snapshot, round: CompactionRow) -> Sweep {
        let (store, next) = (snapshot.store(), Some(Vec::new()));
        Sweep { store, round, next, key: Vec::new(), kept: Vec::new() }
    }

    pub(super) fn is_of(&self, snapshot: &Snapshot, round: &CompactionRow) -> bool {
        self.store == snapshot.store() && self.round.target == round.target
    }

    /// The revisions of the round that are their key's newest at its floor, in order; `None` until
    /// all have been found.
    pub(super) fn kept(&self) -> Option<&[SubRevision]> {
        self.next.is_none().then_some(&self.kept)
    }

    /// Looks at up to this many rows. Returns how many revisions it has removed: those that earlier
    /// rounds have kept, since the second pass does not come to them.
    pub(super) fn go_on(
        &mut self,
        snapshot: &Snapshot,
        batch: &mut Batch<'_>,
        rows: usize,
    ) -> Result<u64, Error> {
        let Some(next) = &self.next else { return Ok(0) };
        let mut cursor = snapshot.cursor_over_all(Table::Versions);
        cursor.seek(next)?;
        let (mut versions, mut revisions) = (0, 0);
        for _ in 0..rows {
            let Some((row_key, row)) = cursor.row().filter(|_| versions < ROWS_PER_WRITE) else {
                break;
            };
            let (key, main, row) = index::parse(row_key, row)?;
            let at = SubRevision { main, sub: row.sub() };
            if key == self.key {
                batch.delete_replaced(row_key);
                versions += 1;
                if at < self.round.next {
                    batch.delete(Table::Revisions, &tables::revision_key(at));
                    revisions += 1;
                }
            } else if main <= self.round.target {
                key.clone_into(&mut self.key);
                self.kept.extend((at >= self.round.next).then_some(at));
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
