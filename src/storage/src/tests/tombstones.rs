//! Tests that seeks do not iterate over RocksDB tombstones outside their range.

use rocksdb::WaitForCompactOptions;

use crate::{
    Batch, Location, Rows, Storage, UpperBound,
    perf_counters::count_skipped,
    tables::{self, Table},
    tuning::TOMBSTONE_THRESHOLD,
};
use orrery_types::Revision;

/// Far more tombstones than a bounded seek may skip.
const TOMBSTONES: usize = 1000;

fn version_key(number: usize) -> Vec<u8> {
    tables::version_key(&escaped(number), Revision::EMPTY_STORE)
}

fn escaped(number: usize) -> Vec<u8> {
    tables::escape(format!("key {number:06}").as_bytes())
}

fn write_batch(storage: &Storage, build: impl FnOnce(&mut Batch<'_>)) {
    let snapshot = storage.snapshot();
    let mut batch = snapshot.batch();
    build(&mut batch);
    batch.write().unwrap();
}

/// Returns a store in which `keys` version rows were written, flushed and then deleted.
fn store_with_tombstones(keys: usize) -> Storage {
    let storage = Storage::open(Location::Memory).unwrap();
    write_batch(&storage, |batch| {
        (0..keys).for_each(|number| batch.put(Table::Versions, &version_key(number), "row"));
    });
    storage.flush().unwrap();
    write_batch(&storage, |batch| {
        (0..keys).for_each(|number| batch.delete(Table::Versions, &version_key(number)));
    });
    storage
}

/// Seeks to several deleted rows, each followed by many more tombstones.
#[track_caller]
fn check(rows: &dyn Rows, max_skipped: u64) {
    for number in [0, 1, TOMBSTONES / 2] {
        let key = escaped(number);
        let searches: [(&str, &dyn Fn()); 3] = [
            ("a key", &|| {
                assert_eq!(rows.newest_version(&key, Revision::EMPTY_STORE).unwrap(), None);
            }),
            ("a prefix", &|| {
                let mut cursor = rows.cursor_to(Table::Versions, UpperBound::Prefix(&key));
                cursor.seek(&key).unwrap();
                assert_eq!(cursor.row(), None);
            }),
            ("a range", &|| {
                let end = escaped(number + 2);
                let mut cursor = rows.cursor_to(Table::Versions, UpperBound::Before(&end));
                cursor.seek(&key).unwrap();
                assert_eq!(cursor.row(), None);
            }),
        ];
        for (name, search) in searches {
            let skipped = count_skipped(search);
            assert!(skipped <= max_skipped, "{name} at {number}: {skipped}");
        }
    }
}

/// To find that a key is absent, an unbounded seek skips every tombstone up to the next live row.
/// Refilling a deleted prefix of 300,000 keys then blocks all writes for 14 to 26 s per transaction
/// of 100 puts.
#[test]
fn seek_stops_skipping_tombstones_at_upper_bound() {
    let storage = store_with_tombstones(TOMBSTONES);
    let snapshot = storage.snapshot();
    check(&snapshot, 2);
    let mut batch = snapshot.batch();
    check(&batch, 2);
    batch.put(Table::Versions, &version_key(TOMBSTONES / 4), "another row");
    batch.put(Table::Versions, &version_key(2), "removed with the next line");
    batch.delete(Table::Versions, &version_key(2));
    batch.delete(Table::Versions, &version_key(1));
    check(&batch, 2);
}

#[test]
fn tombstone_runs_trigger_compaction() {
    let storage = store_with_tombstones(TOMBSTONE_THRESHOLD);
    let scan = || {
        count_skipped(|| {
            let snapshot = storage.snapshot();
            let mut cursor = snapshot.cursor(Table::Versions);
            cursor.seek(&[]).unwrap();
            assert_eq!(cursor.row(), None);
        })
    };
    assert_eq!(scan(), TOMBSTONE_THRESHOLD as u64);
    // The first write marks the memtable for flushing; the second triggers the flush.
    for _ in 0..2 {
        write_batch(&storage, |batch| batch.put(Table::Leases, b"any", "row"));
    }
    let options = WaitForCompactOptions::default();
    storage.inner.current.load().db.wait_for_compact(&options).unwrap();
    assert_eq!(scan(), 0);
}
