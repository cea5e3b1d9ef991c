//! Store size accounting for the backend quota.
//!
//! The size is the uncompressed bytes of keys and values, for live rows and for overwritten or
//! deleted rows that are still in some file. RocksDB tombstones are excluded, so that deleting
//! never increases it. The size thus grows by roughly the bytes written, however compressible, and
//! shrinks on RocksDB compaction: automatic, or forced by [`super::Storage::reclaim`].
//!
//! With 100 keys, a 16 MiB quota fills after 218,000 puts of 8 bytes, 99,500 of 100 bytes or 15,700
//! of 1,000 bytes. etcd 3.7.3 takes 228,000, 94,000 and 12,700.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

use rocksdb::{DB, properties};

use super::{Sizes, column_families::Families, tables::Table};

/// Bytes written between samples of the running totals, which determines the precision.
const MARK_BYTES: u64 = 4 << 10;

/// Tracks the size of the memtables and the SST files.
#[derive(Default)]
pub(super) struct Account {
    written: Mutex<Written>,
    files: Mutex<Option<(u64, Rows)>>,
}

/// Reads RocksDB properties, aggregated over all column families.
#[derive(Clone, Copy)]
pub(super) struct Stored<'a> {
    pub(super) db: &'a DB,
    pub(super) families: &'a Families,
}

/// Row count including deletions, and the total size of the rows that are not deletions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Rows {
    rows: u64,
    deletions: u64,
    bytes: u64,
}

/// Samples of the totals written since the store was opened. Needed because RocksDB reports how
/// many rows are in memtables, but not their raw size.
#[derive(Default)]
struct Written {
    total: Mark,
    marks: VecDeque<Mark>,
}

/// Running write totals. Only `all` includes [`Table::Meta`] rows, which every batch overwrites.
#[derive(Clone, Copy, Default)]
struct Mark {
    all: u64,
    rows: u64,
    bytes: u64,
}

impl Account {
    pub(super) fn wrote(&self, counted: Counted) {
        lock(&self.written).add(counted.0);
    }

    pub(super) fn sizes(&self, stored: Stored<'_>) -> Sizes {
        self.files(stored).plus(self.buffered(stored)).sizes()
    }

    pub(super) fn rows(&self, stored: Stored<'_>) -> u64 {
        self.files(stored).plus(self.buffered(stored)).rows
    }

    /// Returns the SST file statistics, cached until the next flush or compaction.
    fn files(&self, stored: Stored<'_>) -> Rows {
        let version = stored.number(properties::CURRENT_SUPER_VERSION_NUMBER);
        let mut files = lock(&self.files);
        match *files {
            Some((of, rows)) if of == version => rows,
            Some(_) | None => {
                let rows = stored.in_files();
                *files = Some((version, rows));
                rows
            }
        }
    }

    /// Returns the memtable statistics.
    fn buffered(&self, stored: Stored<'_>) -> Rows {
        let all = stored.number(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE)
            + stored.number(properties::NUM_ENTRIES_IMM_MEM_TABLES);
        let deletions = stored.number(properties::NUM_DELETES_ACTIVE_MEM_TABLE)
            + stored.number(properties::NUM_DELETES_IMM_MEM_TABLES);
        let mut written = lock(&self.written);
        let Mark { rows, bytes, .. } = written.newest(all);
        Rows { rows, deletions: deletions.min(rows), bytes }
    }
}

impl Stored<'_> {
    /// Returns the sum of an integer property over all families.
    pub(super) fn number(self, name: &properties::PropName) -> u64 {
        let of = |family| self.db.property_int_value_cf(family, name).ok().flatten();
        self.families.all(self.db).filter_map(of).sum()
    }

    fn in_files(self) -> Rows {
        let name = properties::AGGREGATED_TABLE_PROPERTIES;
        let of = |family| self.db.property_value_cf(family, name).ok().flatten();
        let each = self.families.all(self.db).filter_map(of).map(|text| parse(&text));
        each.fold(Rows::default(), Rows::plus)
    }
}

impl Rows {
    fn plus(self, other: Rows) -> Rows {
        Rows {
            rows: self.rows + other.rows,
            deletions: self.deletions + other.deletions,
            bytes: self.bytes + other.bytes,
        }
    }

    /// Estimates the live size, assuming that each deletion removes one row of average size.
    fn sizes(self) -> Sizes {
        let puts = self.rows.saturating_sub(self.deletions);
        let live = puts.saturating_sub(self.deletions);
        let in_use = u128::from(self.bytes) * u128::from(live) / u128::from(puts.max(1));
        let in_use = u64::try_from(in_use).unwrap_or(u64::MAX).min(self.bytes);
        Sizes { on_disk: self.bytes, in_use }
    }
}

impl Written {
    fn add(&mut self, batch: Mark) {
        // Sample before and after a large batch, whose row sizes may differ from earlier ones.
        if batch.bytes >= MARK_BYTES && self.marks.back().is_none_or(|it| it.all < self.total.all) {
            self.marks.push_back(self.total);
        }
        self.total.all += batch.all;
        self.total.rows += batch.rows;
        self.total.bytes += batch.bytes;
        let marked = self.marks.back().map_or(0, |mark| mark.bytes);
        if self.total.bytes - marked >= MARK_BYTES {
            self.marks.push_back(self.total);
        }
    }

    /// Returns the totals of the last `all` rows, counting [`Table::Meta`]. Drops older samples.
    fn newest(&mut self, all: u64) -> Mark {
        let from = self.total.all.saturating_sub(all);
        let mut before = Mark::default();
        while let Some(mark) = self.marks.front()
            && mark.all <= from
        {
            before = *mark;
            self.marks.pop_front();
        }
        // Keep this sample: the next call may reach back just as far.
        if before.all > 0 {
            self.marks.push_front(before);
        }
        let next = self.marks.iter().find(|mark| mark.all > from).copied();
        let start = between(before, next.unwrap_or(self.total), from);
        Mark { all, rows: self.total.rows - start.rows, bytes: self.total.bytes - start.bytes }
    }
}

/// Interpolates linearly between two samples to the point where `all` rows had been written.
fn between(before: Mark, after: Mark, all: u64) -> Mark {
    let (done, span) = (all.saturating_sub(before.all), after.all.saturating_sub(before.all));
    let part = |from: u64, to: u64| {
        let whole = u128::from(to.saturating_sub(from));
        let part = whole * u128::from(done.min(span)) / u128::from(span.max(1));
        from + u64::try_from(part).unwrap_or(u64::MAX)
    };
    Mark { all, rows: part(before.rows, after.rows), bytes: part(before.bytes, after.bytes) }
}

/// The row count and size of one batch.
#[derive(Default)]
pub(super) struct Counted(Mark);

impl Counted {
    /// Counts a row by its full key. `bytes` is the key plus value length, or 0 for a deletion.
    pub(super) fn add(&mut self, key: &[u8], bytes: usize) {
        self.0.all += 1;
        if key.first() != Some(&(Table::Meta as u8)) {
            self.0.rows += 1;
            self.0.bytes += bytes as u64;
        }
    }
}

/// Parses RocksDB's `name=value; name=value; …` format. Missing fields count as 0, since sizes are
/// only estimates and there is no better source.
fn parse(properties: &str) -> Rows {
    let field = |name: &str| {
        let mut fields = properties.split(';').filter_map(|field| field.split_once('='));
        let value = fields.find(|(found, _)| found.trim() == name).map(|(_, value)| value.trim());
        value.and_then(|value| value.parse::<u64>().ok()).unwrap_or(0)
    };
    let rows = field("# entries");
    let deletions = field("# deletions").min(rows);
    // RocksDB appends an 8-byte internal trailer to each key.
    let keys = field("raw key size").saturating_sub(8 * rows);
    let keys = u128::from(keys) * u128::from(rows - deletions) / u128::from(rows.max(1));
    let keys = u64::try_from(keys).unwrap_or(u64::MAX);
    Rows { rows, deletions, bytes: keys + field("raw value size") }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_properties_of_files_are_read() {
        let text = "# data blocks=2; # entries=10; # deletions=4; # merge operands=0; \
                    raw key size=280; raw average key size=28.000000; raw value size=1000; \
                    data block size=900";
        assert_eq!(parse(text), Rows { rows: 10, deletions: 4, bytes: 1120 });
        assert_eq!(parse(""), Rows::default());
    }

    #[test]
    fn rows_that_were_deleted_are_not_in_use() {
        #[track_caller]
        fn check(rows: u64, deletions: u64, expected: (u64, u64)) {
            let Sizes { on_disk, in_use } = Rows { rows, deletions, bytes: 1000 }.sizes();
            assert_eq!((on_disk, in_use), expected);
        }
        check(10, 0, (1000, 1000));
        check(12, 2, (1000, 800));
        check(10, 5, (1000, 0));
        // A deleted row may never have existed.
        check(10, 8, (1000, 0));
        check(0, 0, (1000, 0));
    }

    #[test]
    fn the_newest_rows_are_as_large_as_they_were_written() {
        let mut written = Written::default();
        for _ in 0..1000 {
            written.add(Mark { all: 3, rows: 1, bytes: 100 });
        }
        for _ in 0..10 {
            written.add(Mark { all: 3, rows: 1, bytes: 1 << 20 });
        }
        let size = |written: &mut Written, all| {
            let Mark { rows, bytes, .. } = written.newest(all);
            (rows, bytes)
        };
        assert_eq!(size(&mut written, 3030), (1010, 100_000 + (10 << 20)));
        assert_eq!(size(&mut written, 45), (15, 500 + (10 << 20)));
        assert_eq!(size(&mut written, 15), (5, 5 << 20));
        assert_eq!(size(&mut written, 0), (0, 0));
        assert!(written.marks.len() <= 2);
    }
}
