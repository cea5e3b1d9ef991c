//! Tests that seeks do not iterate over RocksDB tombstones outside their range.

use rocksdb::{PerfMetric, WaitForCompactOptions};

use crate::{
    lease::table,
    storage::{
        Batch, End, Place, Rows, Storage,
        tables::{self, Table},
        tuning::REMOVED_HEAP,
    },
};
use base::types::{LeaseId, Revision};

/// More tombstones than a seek skips before it aborts.
const REMOVED: usize = 1000;

/// Returns the number of tombstones that RocksDB skips during `work`.
pub(crate) fn passed_over(work: impl FnOnce()) -> u64 {
    super::counted(PerfMetric::InternalDeleteSkippedCount, work)
}

fn version_key(number: usize) -> Vec<u8> {
    tables::version_key(&escaped(number), Revision::EMPTY_STORE)
}

fn escaped(number: usize) -> Vec<u8> {
    tables::escaped(format!("key {number:06}").as_bytes())
}

fn change(storage: &Storage, change: impl FnOnce(&mut Batch<'_>)) {
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    change(&mut batch);
    batch.write().unwrap();
}

/// Returns a store in which `keys` version rows were written, flushed and then deleted.
fn emptied(keys: usize) -> Storage {
    let storage = Storage::open(Place::Memory).unwrap();
    change(&storage, |batch| {
        (0..keys).for_each(|number| batch.put(Table::Versions, &version_key(number), "row"));
    });
    storage.flush().unwrap();
    change(&storage, |batch| {
        (0..keys).for_each(|number| batch.delete(Table::Versions, &version_key(number)));
    });
    storage
}

/// Seeks to several deleted rows, each followed by many more tombstones.
#[track_caller]
fn check(rows: &dyn Rows, passed_over_at_most: u64) {
    for number in [0, 1, REMOVED / 2] {
        let key = escaped(number);
        let searches: [(&str, &dyn Fn()); 3] = [
            ("a key", &|| {
                assert_eq!(rows.newest_version(&key, Revision::EMPTY_STORE).unwrap(), None);
            }),
            ("a prefix", &|| {
                let mut cursor = rows.cursor_to(Table::Versions, End::OfPrefix(&key));
                cursor.seek(&key).unwrap();
                assert_eq!(cursor.row(), None);
            }),
            ("a range", &|| {
                let end = escaped(number + 2);
                let mut cursor = rows.cursor_to(Table::Versions, End::Before(&end));
                cursor.seek(&key).unwrap();
                assert_eq!(cursor.row(), None);
            }),
        ];
        for (what, search) in searches {
            let passed_over = passed_over(search);
            assert!(passed_over <= passed_over_at_most, "{what} at {number}: {passed_over}");
        }
    }
}

#[test]
fn a_search_passes_over_removed_rows_up_to_its_end_and_no_further() {
    let storage = emptied(REMOVED);
    let snapshot = storage.snapshot();
    check(&snapshot, 2);
    let mut batch = snapshot.batch();
    check(&batch, 2);
    batch.put(Table::Versions, &version_key(REMOVED / 4), "another row");
    batch.put(Table::Versions, &version_key(2), "removed with the next line");
    batch.delete(Table::Versions, &version_key(2));
    batch.delete(Table::Versions, &version_key(1));
    check(&batch, 2);
}

#[test]
fn the_keys_of_a_lease_are_looked_for_among_its_own() {
    let storage = Storage::open(Place::Memory).unwrap();
    let leases = || (1..=REMOVED as i64).filter_map(LeaseId::from_wire);
    change(&storage, |batch| leases().for_each(|id| table::attach(batch, id, b"key")));
    storage.flush().unwrap();
    change(&storage, |batch| leases().for_each(|id| table::detach(batch, id, b"key")));
    let (snapshot, first) = (storage.snapshot(), leases().next().unwrap());
    let passed_over = passed_over(|| assert_eq!(table::keys(&snapshot, first).unwrap(), [""; 0]));
    assert!(passed_over <= 1, "{passed_over}");
}

#[test]
fn heaps_of_removed_rows_are_soon_gone_from_the_files() {
    let storage = emptied(REMOVED_HEAP);
    let walk = || {
        passed_over(|| {
            let snapshot = storage.snapshot();
            let mut cursor = snapshot.cursor(Table::Versions);
            cursor.seek(&[]).unwrap();
            assert_eq!(cursor.row(), None);
        })
    };
    assert_eq!(walk(), REMOVED_HEAP as u64);
    // The first write marks the memtable for flushing; the second triggers the flush.
    for _ in 0..2 {
        change(&storage, |batch| batch.put(Table::Leases, b"any", "row"));
    }
    let all_is_done = WaitForCompactOptions::default();
    storage.shared.current.load().db.wait_for_compact(&all_is_done).unwrap();
    assert_eq!(walk(), 0);
}
