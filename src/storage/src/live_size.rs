//! The size of the live rows. RocksDB does not know the size of a row that a tombstone hides, so it
//! is measured by a scan, and later changes of known size are applied to the result.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use super::{Error, Snapshot, tables::Table};

/// Scans take at most 1/N of the time, and repeat once 1/N of the result may be obsolete.
const DIVISOR: u32 = 20;

/// A scan of this duration does not delay the next.
const SHORT_SCAN: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct LiveSize(Mutex<State>);

#[derive(Default)]
struct State {
    /// Bytes written since the store was opened, less those of removed rows whose size was known.
    written: i64,
    /// The last result, and the value of `written` at its start.
    measured: Option<(u64, i64)>,
    /// Estimated bytes that were deleted or overwritten since that start.
    obsolete: u64,
    started: Option<Instant>,
    next_scan: Option<Instant>,
}

impl LiveSize {
    pub(super) fn record_write(&self, bytes: u64, obsolete: u64) {
        let mut state = self.lock();
        state.written += bytes.cast_signed();
        state.obsolete = state.obsolete.saturating_add(obsolete);
    }

    /// Subtracts removed rows at once: on a large store, the next scan may be many minutes away.
    pub(super) fn record_removal(&self, bytes: u64) {
        self.lock().written -= bytes.cast_signed();
    }

    /// Returns the size, or `None` before the first scan.
    pub(super) fn bytes(&self) -> Option<u64> {
        let state = self.lock();
        state.measured.map(|(bytes, written)| bytes.saturating_add_signed(state.written - written))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Snapshot {
    /// Scans this new snapshot if the store's size in use is outdated. Returns false if it is too
    /// soon for another scan.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or the read is cancelled.
    pub fn measure_live_size(&self) -> Result<bool, Error> {
        let generation = self.generation();
        let start = Instant::now();
        let live = &generation.accounting.live;
        let size = generation.sizes().in_use;
        let has_deletions = generation.accounting.has_deletions(generation.stats());
        let written = {
            let mut state = live.lock();
            let is_unknown = state.measured.is_none() && has_deletions;
            if !is_unknown && state.obsolete <= size / u64::from(DIVISOR) {
                return Ok(true);
            } else if state.next_scan.is_some_and(|next| start < next) {
                return Ok(false);
            }
            state.obsolete = 0;
            state.written
        };
        let bytes = self.scan_live_size().inspect_err(|_| live.record_write(0, u64::MAX))?;
        let mut state = live.lock();
        // Of concurrent scans, the one that started last counts.
        if state.started <= Some(start) {
            state.measured = Some((bytes, written));
            state.started = Some(start);
            state.next_scan = Some(start + start.elapsed().saturating_sub(SHORT_SCAN) * DIVISOR);
        }
        Ok(true)
    }

    fn scan_live_size(&self) -> Result<u64, Error> {
        let mut bytes = 0;
        for (table, _) in Table::ALL.into_iter().filter(|(table, _)| *table != Table::Meta) {
            let mut cursor = self.uncached_cursor(table);
            cursor.seek(&[])?;
            while let Some((key, row)) = cursor.row() {
                bytes += (1 + key.len() + row.len()) as u64;
                cursor.step()?;
            }
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Location, Storage};

    #[test]
    fn size_in_use_is_exact_whichever_rows_are_deleted() {
        for (deleted, live) in [(0..5, 100 * 12), (5..105, 5 * 100_002)] {
            let storage = Storage::open(Location::Memory).unwrap();
            let snapshot = storage.snapshot();
            let (mut puts, mut deletions) = (snapshot.batch(), snapshot.batch());
            for key in 0..105 {
                puts.put(Table::Revisions, &[key], vec![0; if key < 5 { 100_000 } else { 10 }]);
            }
            puts.write().unwrap();
            deleted.for_each(|key| deletions.delete(Table::Revisions, &[key]));
            deletions.write().unwrap();
            assert!(storage.snapshot().measure_live_size().unwrap());
            let mut later = snapshot.batch();
            later.put(Table::Revisions, &[200], vec![0; 98]);
            later.write().unwrap();
            assert_eq!(storage.sizes().in_use, live + 100);
            let mut removal = snapshot.batch();
            removal.delete_stored(Table::Revisions, &[200], &[0; 98]);
            removal.write().unwrap();
            assert_eq!(storage.sizes().in_use, live, "without another scan");
        }
    }
}
