//! RocksDB options and the rationale for each.

use std::{
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use nix::sys::resource::{Resource, getrlimit};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DEFAULT_COLUMN_FAMILY_NAME, LruCacheOptions, Options, SliceTransform,
};

use super::{SizeUnit, column_families::Families, free_bytes, tables};

/// Block cache size, including indexes and filters, until a memory budget is set.
const BLOCK_CACHE_BYTES: usize = 256 << 20;

/// 16 shards, so that each can hold several index blocks even at the smallest budget.
const CACHE_SHARD_BITS: i32 = 4;

/// Writes stall when this many memtables are full, which bounds memory on a slow disk.
const WRITE_BUFFERS: i32 = 4;

/// Size of a single file write. For larger writes Linux allocates larger folios, which are rarely
/// recently used memory.
const FILE_WRITE_BYTES: u64 = 32 << 10;

/// Flush and compaction threads: the core count of the smallest supported machine.
const BACKGROUND_JOBS: i32 = 2;

/// Number of adjacent tombstones that triggers an early compaction. A read skips them one by one,
/// which takes a few milliseconds at this count. A much lower threshold would rewrite SSTs for
/// routine deletes.
pub(super) const TOMBSTONE_THRESHOLD: usize = 64 << 10;

/// RocksDB recompacts each bottommost SST in case it has rows that only a snapshot kept alive.
/// Delay this by a day for revision SSTs: by then most revisions have been compacted.
pub(super) const BOTTOMMOST_DELAY_SECS: &str = "86400";

/// A generation keeps at most 1/N of the process's file descriptor limit open. The rest is for the
/// Raft log, peers and clients.
const OPEN_FILES_DIVISOR: u64 = 8;

/// With at least this many descriptors (enough for 256 GiB), all SSTs stay open, which saves a
/// table cache lookup on every read.
const KEEP_ALL_OPEN_MIN: u64 = 32 << 10;

/// Options and block cache shared by all generations of a store.
pub(super) struct Tuning {
    cache: Cache,
    write_buffer_bytes: AtomicU64,
    unit: SizeUnit,
    dir: Option<PathBuf>,
}

impl Tuning {
    /// Creates the options for a store in `dir`, or in memory if `None`.
    pub(super) fn new(dir: Option<&Path>) -> Tuning {
        let unit = dir.map_or(SizeUnit::MAX, SizeUnit::for_dir);
        let mut cache = LruCacheOptions::default();
        cache.set_capacity(BLOCK_CACHE_BYTES);
        cache.set_num_shard_bits(CACHE_SHARD_BITS);
        Self {
            cache: Cache::new_lru_cache_opts(&cache),
            write_buffer_bytes: AtomicU64::new(unit.times(1)),
            unit,
            dir: dir.map(Path::to_owned),
        }
    }

    pub(super) fn resize_block_cache(&self, bytes: usize) {
        self.cache.clone().set_capacity(bytes);
    }

    /// Sets the memtable size of future generations, limited by the disk size, and returns it.
    pub(super) fn resize_write_buffer(&self, bytes: u64) -> u64 {
        let bytes = bytes.min(self.unit.times(1));
        self.write_buffer_bytes.store(bytes, Ordering::Relaxed);
        bytes
    }

    /// Returns the database-wide options.
    pub(super) fn db_options() -> Options {
        let mut options = Options::default();
        // Without a WAL, only an atomic flush keeps the column families consistent.
        options.set_atomic_flush(true);
        options.set_max_background_jobs(BACKGROUND_JOBS);
        options.set_bytes_per_sync(1 << 20);
        options.set_writable_file_max_buffer_size(FILE_WRITE_BYTES);
        options.set_max_open_files(max_open_files());
        options
    }

    /// Returns the descriptors of `families`.
    pub(super) fn descriptors(&self, families: &Families) -> Vec<ColumnFamilyDescriptor> {
        let main = ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, self.default_cf());
        let revisions = |name| ColumnFamilyDescriptor::new(name, self.revisions_cf());
        [main].into_iter().chain(families.revisions().map(revisions)).collect()
    }

    fn default_cf(&self) -> Options {
        let mut blocks = self.blocks();
        // Rows are small, so an SST's filter is 1 MB or more. Without partitioning, every cache
        // miss would read the whole filter.
        blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        blocks.set_partition_filters(true);
        let mut options = self.common(&blocks);
        let is_version = |key: &[u8]| tables::version_prefix(key).is_some();
        options.set_prefix_extractor(SliceTransform::create(
            "orrery.user-key",
            |key| tables::version_prefix(key).unwrap_or(key),
            Some(is_version),
        ));
        // About 10 bits per key of a full memtable, so that lookups of absent keys skip it.
        options.set_memtable_prefix_bloom_ratio(0.01);
        // The first levels are rewritten soon, so compressing them costs more than it saves.
        let none = DBCompressionType::None;
        let lz4 = DBCompressionType::Lz4;
        options.set_compression_per_level(&[none, none, lz4, lz4, lz4, lz4, lz4]);
        // This column family holds no user values. Its base level is rewritten every 4 flushes,
        // so the level must not be much larger than those flushes.
        options.set_max_bytes_for_level_base(self.unit.times(1));
        options.set_target_file_size_base(self.unit.times(1) / 4);
        options
    }

    pub(super) fn revisions_cf(&self) -> Options {
        let mut options = self.common(&self.blocks());
        // Trivial moves between levels require the same compression on every level.
        options.set_compression_type(DBCompressionType::Lz4);
        // Lookups only ever target revisions that exist.
        options.set_optimize_filters_for_hits(true);
        options
    }

    fn blocks(&self) -> BlockBasedOptions {
        let mut blocks = BlockBasedOptions::default();
        blocks.set_block_cache(&self.cache);
        blocks.set_bloom_filter(10.0, false);
        blocks.set_cache_index_and_filter_blocks(true);
        blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
        blocks.set_block_size(16 << 10);
        blocks.set_format_version(5);
        blocks
    }

    /// Returns the options common to all column families.
    fn common(&self, blocks: &BlockBasedOptions) -> Options {
        let mut options = Options::default();
        options.set_block_based_table_factory(blocks);
        let write_buffer = self.write_buffer_bytes.load(Ordering::Relaxed);
        options.set_write_buffer_size(usize::try_from(write_buffer).unwrap_or(usize::MAX));
        options.set_max_write_buffer_number(WRITE_BUFFERS);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_target_file_size_base(self.unit.times(1));
        options.set_max_bytes_for_level_base(self.unit.times(4));
        // Also bounds how much one defragmentation step rewrites per level.
        options.set_max_compaction_bytes(self.unit.times(4));
        // RocksDB starts compacting on open, and running out of disk space is fatal.
        let free = self.dir.as_deref().and_then(|dir| free_bytes(dir).ok());
        let is_low = free.is_some_and(|free| free < self.unit.compaction_bytes());
        options.set_disable_auto_compactions(is_low);
        // The window is twice the threshold, so a tombstone density of 50% also triggers.
        let window = 2 * TOMBSTONE_THRESHOLD;
        options.add_compact_on_deletion_collector_factory(window, TOMBSTONE_THRESHOLD, 0.0);
        options
    }
}

/// Returns the value for `max_open_files`; -1 means unlimited.
fn max_open_files() -> i32 {
    // Assume the common default if the limit cannot be read.
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(limit, _)| limit);
    let part = Some(limit / OPEN_FILES_DIVISOR).filter(|part| *part < KEEP_ALL_OPEN_MIN);
    part.and_then(|part| i32::try_from(part).ok()).unwrap_or(-1)
}

#[cfg(test)]
mod tests {
    use rocksdb::{
        DB, Env, ReadOptions,
        perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats},
    };

    use super::*;
    use crate::{engine::MEMORY_DIR, tables::Table};
    use orrery_types::Revision;

    const KEYS: u32 = 50_000;

    fn key(number: u32, main: i64) -> Vec<u8> {
        let key = tables::escape(number.to_string().as_bytes());
        Table::Versions.key(&tables::version_key(&key, Revision::from_wire(main).unwrap()))
    }

    /// Returns a database with even keys at revisions 2 and 5 in the bottommost level. The block
    /// cache holds nothing, as when the filters of tens of millions of keys thrash it.
    fn populated_db() -> DB {
        let mut options =
            Tuning { cache: Cache::new_lru_cache(1), ..Tuning::new(None) }.default_cf();
        options.create_if_missing(true);
        options.set_env(&Env::mem_env().unwrap());
        let db = DB::open(&options, MEMORY_DIR).unwrap();
        for main in [2, 5] {
            (0..KEYS).for_each(|number| db.put(key(2 * number, main), []).unwrap());
        }
        db.compact_range(None::<&[u8]>, None::<&[u8]>);
        // Reopen, because an SST trivially moved from L0 still has its filter pinned.
        drop(db);
        DB::open(&options, MEMORY_DIR).unwrap()
    }

    fn seek(db: &DB, key: &[u8]) -> Option<Vec<u8>> {
        let mut options = ReadOptions::default();
        options.set_prefix_same_as_start(true);
        let mut rows = db.raw_iterator_opt(options);
        rows.seek(key);
        rows.key().map(<[u8]>::to_vec)
    }

    #[test]
    fn seek_reads_few_bytes_with_cold_cache() {
        let (db, mut perf) = (populated_db(), PerfContext::default());
        set_perf_stats(PerfStatsLevel::EnableCount);
        for (number, is_stored) in [(KEYS, true), (KEYS + 1, false)] {
            perf.reset();
            assert_eq!(seek(&db, &key(number, 9)).is_some(), is_stored);
            let bytes = perf.metric(PerfMetric::BlockReadByte);
            assert!((1..32 << 10).contains(&bytes), "{bytes} for {number}");
        }
    }

    #[test]
    fn memtable_bloom_filter_skips_absent_keys() {
        let (db, mut perf) = (populated_db(), PerfContext::default());
        db.put(key(2, 7), []).unwrap();
        set_perf_stats(PerfStatsLevel::EnableCount);
        for (number, want, skips) in [(2, Some(7), 0), (3, None, 1), (4, Some(5), 1)] {
            perf.reset();
            assert_eq!(seek(&db, &key(number, 9)), want.map(|main| key(number, main)));
            assert_eq!(perf.metric(PerfMetric::BloomMemtableMissCount), skips, "{number}");
        }
    }

    #[test]
    fn finds_versions_at_filter_partition_boundaries() {
        let db = populated_db();
        for number in (0..2 * KEYS).step_by(2) {
            for (at, want) in [(9, 5), (4, 2)] {
                assert_eq!(seek(&db, &key(number, at)), Some(key(number, want)));
            }
        }
    }
}
