//! Store size accounting for the backend quota.
//!
//! The size is the uncompressed bytes of keys and values, for live rows and for overwritten or
//! deleted rows that are still in some file. RocksDB tombstones are excluded, so that deleting
//! never increases it. The size thus grows by roughly the bytes written, however compressible, and
//! shrinks on RocksDB compaction: automatic, or forced by [`super::Storage::reclaim`].
//!
//! The size in use is measured by a scan after deletions; see [`super::live_size`].
//!
//! With 100 keys, a 16 MiB quota fills after 218,000 puts of 8 bytes, 99,500 of 100 bytes or 15,700
//! of 1,000 bytes. etcd 3.7.3 takes 228,000, 94,000 and 12,700.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

use rocksdb::{DB, properties};

use super::{
    Error, Sizes, column_families::Families, engine::engine_error, live_size::LiveSize,
    tables::Table,
};

/// Bytes written between samples of the running totals, which determines the precision.
const SAMPLE_BYTES: u64 = 4 << 10;

/// Typical value size outside [`Table::Revisions`].
const SMALL_VALUE_BYTES: u64 = 64;

/// Tracks the size of the memtables and the SST files.
#[derive(Default)]
pub(super) struct SizeAccounting {
    history: Mutex<WriteHistory>,
    files: Mutex<Option<(u64, RowStats)>>,
    pub(super) live: LiveSize,
}

/// Reads RocksDB properties, aggregated over all column families.
#[derive(Clone, Copy)]
pub(super) struct DbStats<'a> {
    pub(super) db: &'a DB,
    pub(super) families: &'a Families,
}

/// Row count including deletions, and the total size of the rows that are not deletions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RowStats {
    rows: u64,
    deletions: u64,
    bytes: u64,
}

/// Samples of the totals written since the store was opened. Needed because RocksDB reports how
/// many rows are in memtables, but not their raw size.
#[derive(Default)]
struct WriteHistory {
    total: Totals,
    samples: VecDeque<Totals>,
}

/// Running write totals. Only `all` includes [`Table::Meta`] rows, which every batch overwrites.
#[derive(Clone, Copy, Default)]
struct Totals {
    all: u64,
    rows: u64,
    bytes: u64,
}

impl SizeAccounting {
    pub(super) fn record_write(&self, size: BatchSize) {
        lock(&self.history).add(size.totals);
        self.live.record_write(size.totals.bytes, size.obsolete_bytes);
    }

    pub(super) fn sizes(&self, db: DbStats<'_>) -> Sizes {
        let Sizes { on_disk, in_use } = self.files(db).plus(self.buffered(db)).sizes();
        Sizes { on_disk, in_use: self.live.bytes().unwrap_or(in_use).min(on_disk) }
    }

    /// Returns whether some file or memtable has a deletion.
    pub(super) fn has_deletions(&self, db: DbStats<'_>) -> bool {
        self.files(db).plus(self.buffered(db)).deletions > 0
    }

    pub(super) fn rows(&self, db: DbStats<'_>) -> u64 {
        self.files(db).plus(self.buffered(db)).rows
    }

    /// Returns the SST file statistics, cached until the next flush or compaction.
    fn files(&self, db: DbStats<'_>) -> RowStats {
        let version = db.sum(properties::CURRENT_SUPER_VERSION_NUMBER);
        let mut files = lock(&self.files);
        match *files {
            Some((cached, rows)) if cached == version => rows,
            Some(_) | None => {
                let rows = db.file_stats();
                *files = Some((version, rows));
                rows
            }
        }
    }

    /// Returns the memtable statistics.
    fn buffered(&self, db: DbStats<'_>) -> RowStats {
        let all = db.sum(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE)
            + db.sum(properties::NUM_ENTRIES_IMM_MEM_TABLES);
        let deletions = db.sum(properties::NUM_DELETES_ACTIVE_MEM_TABLE)
            + db.sum(properties::NUM_DELETES_IMM_MEM_TABLES);
        let mut history = lock(&self.history);
        let Totals { rows, bytes, .. } = history.tail(all);
        RowStats { rows, deletions: deletions.min(rows), bytes }
    }
}

impl DbStats<'_> {
    /// Returns the sum of an integer property over all families.
    pub(super) fn sum(self, name: &properties::PropName) -> u64 {
        let get = |family| self.db.property_int_value_cf(family, name).ok().flatten();
        self.families.all(self.db).filter_map(get).sum()
    }

    /// Returns the uncompressed size of the index blocks of the default column family.
    pub(super) fn key_index_bytes(self) -> Result<usize, Error> {
        let text = self.db.property_value(properties::AGGREGATED_TABLE_PROPERTIES);
        let text = text.map_err(engine_error)?;
        // RocksDB returns no text if it cannot read a file's properties.
        let text = text.ok_or_else(|| Error::Engine("cannot read the table properties".into()))?;
        Ok(property(&text, "index block size").try_into().unwrap_or(usize::MAX))
    }

    fn file_stats(self) -> RowStats {
        let name = properties::AGGREGATED_TABLE_PROPERTIES;
        let get = |family| self.db.property_value_cf(family, name).ok().flatten();
        let stats = self.families.all(self.db).filter_map(get).map(|text| parse(&text));
        stats.fold(RowStats::default(), RowStats::plus)
    }
}

impl RowStats {
    fn plus(self, other: RowStats) -> RowStats {
        RowStats {
            rows: self.rows + other.rows,
            deletions: self.deletions + other.deletions,
            bytes: self.bytes + other.bytes,
        }
    }

    /// Estimates the live size until it is measured: each deletion removes a row of average size.
    fn sizes(self) -> Sizes {
        let puts = self.rows.saturating_sub(self.deletions);
        let live = puts.saturating_sub(self.deletions);
        let in_use = u128::from(self.bytes) * u128::from(live) / u128::from(puts.max(1));
        let in_use = u64::try_from(in_use).unwrap_or(u64::MAX).min(self.bytes);
        Sizes { on_disk: self.bytes, in_use }
    }
}

impl WriteHistory {
    fn add(&mut self, batch: Totals) {
        // Sample before and after a large batch, whose row sizes may differ from earlier ones.
        if batch.bytes >= SAMPLE_BYTES && self.samples.back().is_none_or(|s| s.all < self.total.all)
        {
            self.samples.push_back(self.total);
        }
        self.total.all += batch.all;
        self.total.rows += batch.rows;
        self.total.bytes += batch.bytes;
        let sampled = self.samples.back().map_or(0, |sample| sample.bytes);
        if self.total.bytes - sampled >= SAMPLE_BYTES {
            self.samples.push_back(self.total);
        }
    }

    /// Returns the totals of the last `all` rows, counting [`Table::Meta`]. Drops older samples.
    fn tail(&mut self, all: u64) -> Totals {
        let from = self.total.all.saturating_sub(all);
        let mut before = Totals::default();
        while let Some(sample) = self.samples.front()
            && sample.all <= from
        {
            before = *sample;
            self.samples.pop_front();
        }
        // Keep this sample: the next call may reach back just as far.
        if before.all > 0 {
            self.samples.push_front(before);
        }
        let next = self.samples.iter().find(|sample| sample.all > from).copied();
        let start = interpolate(before, next.unwrap_or(self.total), from);
        Totals { all, rows: self.total.rows - start.rows, bytes: self.total.bytes - start.bytes }
    }
}

/// Interpolates linearly between two samples to the point where `all` rows had been written.
fn interpolate(before: Totals, after: Totals, all: u64) -> Totals {
    let done = all.saturating_sub(before.all);
    let span = after.all.saturating_sub(before.all);
    let part = |from: u64, to: u64| {
        let whole = u128::from(to.saturating_sub(from));
        let part = whole * u128::from(done.min(span)) / u128::from(span.max(1));
        from + u64::try_from(part).unwrap_or(u64::MAX)
    };
    Totals { all, rows: part(before.rows, after.rows), bytes: part(before.bytes, after.bytes) }
}

/// The row count and size of one batch.
#[derive(Default)]
pub(super) struct BatchSize {
    totals: Totals,
    /// An estimate of the rows that the batch deletes or overwrites; the maximum if unknown.
    obsolete_bytes: u64,
}

impl BatchSize {
    /// Counts a row by its full key. `bytes` is the key plus value length, or 0 for a deletion.
    pub(super) fn add(&mut self, key: &[u8], bytes: usize) {
        self.totals.all += 1;
        if key.first() != Some(&(Table::Meta as u8)) {
            self.totals.rows += 1;
            self.totals.bytes += bytes as u64;
            let is_in = |table: Table| key.first() == Some(&(table as u8));
            let obsolete = match bytes {
                0 if is_in(Table::Revisions) => u64::MAX,
                0 => key.len() as u64 + SMALL_VALUE_BYTES,
                _ if [Table::Leases, Table::Users, Table::Roles].into_iter().any(is_in) => {
                    bytes as u64
                }
                _ => 0,
            };
            self.obsolete_bytes = self.obsolete_bytes.saturating_add(obsolete);
        }
    }
}

/// Returns a field of RocksDB's `name=value; name (detail)=value; …` format. A missing one counts as
/// 0, since sizes are only estimates and there is no better source.
fn property(properties: &str, name: &str) -> u64 {
    let mut fields = properties.split(';').filter_map(|field| field.rsplit_once('='));
    let field = fields.find(|(key, _)| key.split('(').next().map(str::trim) == Some(name));
    field.and_then(|(_, value)| value.trim().parse().ok()).unwrap_or(0)
}

fn parse(properties: &str) -> RowStats {
    let field = |name| property(properties, name);
    let rows = field("# entries");
    let deletions = field("# deletions").min(rows);
    // RocksDB appends an 8-byte internal trailer to each key.
    let keys = field("raw key size").saturating_sub(8 * rows);
    let keys = u128::from(keys) * u128::from(rows - deletions) / u128::from(rows.max(1));
    let keys = u64::try_from(keys).unwrap_or(u64::MAX);
    RowStats { rows, deletions, bytes: keys + field("raw value size") }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_table_properties() {
        let text = "# data blocks=2; # entries=10; # deletions=4; # merge operands=0; \
                    raw key size=280; raw average key size=28.000000; raw value size=1000; \
                    data block size=900; index block size (user-key? 1, delta-value? 1)=70";
        assert_eq!(property(text, "index block size"), 70);
        assert_eq!(parse(text), RowStats { rows: 10, deletions: 4, bytes: 1120 });
        assert_eq!(parse(""), RowStats::default());
    }

    #[test]
    fn in_use_excludes_deleted_rows() {
        #[track_caller]
        fn check(rows: u64, deletions: u64, expected: (u64, u64)) {
            let Sizes { on_disk, in_use } = RowStats { rows, deletions, bytes: 1000 }.sizes();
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
    fn estimates_size_of_recent_rows() {
        let mut history = WriteHistory::default();
        for _ in 0..1000 {
            history.add(Totals { all: 3, rows: 1, bytes: 100 });
        }
        for _ in 0..10 {
            history.add(Totals { all: 3, rows: 1, bytes: 1 << 20 });
        }
        let size = |history: &mut WriteHistory, all| {
            let Totals { rows, bytes, .. } = history.tail(all);
            (rows, bytes)
        };
        assert_eq!(size(&mut history, 3030), (1010, 100_000 + (10 << 20)));
        assert_eq!(size(&mut history, 45), (15, 500 + (10 << 20)));
        assert_eq!(size(&mut history, 15), (5, 5 << 20));
        assert_eq!(size(&mut history, 0), (0, 0));
        assert!(history.samples.len() <= 2);
    }
}
