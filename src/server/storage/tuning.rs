//! RocksDB's options, each with its reason.

use std::path::{Path, PathBuf};

use nix::sys::resource::{Resource, getrlimit};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType,
    DEFAULT_COLUMN_FAMILY_NAME, Options, SliceTransform,
};

use super::{Format, Unit, column_families::Families, free_bytes, tables};

/// Bytes of file blocks kept in memory, including indexes and filters: a quarter of the GiB that a
/// member may use in total.
const BLOCK_CACHE_BYTES: usize = 256 << 20;

/// Writes wait when this many buffers are full, so that memory stays bounded on a slow disk.
const WRITE_BUFFERS: i32 = 4;

/// Bytes written to a file at a time. For more, Linux takes larger pieces of memory, which are
/// seldom among those that it has just used.
const FILE_WRITE_BYTES: u64 = 32 << 10;

/// Threads that flush and compact: as many as the smallest supported machine has cores.
const BACKGROUND_JOBS: i32 = 2;

/// Adjacent removed rows from which on RocksDB gets rid of them soon, not just when it gets to
/// them: a read there steps over them one by one, which takes some milliseconds for this many. With
/// a much lower number, files would be rewritten for everyday removals.
pub(super) const REMOVED_HEAP: usize = 64 << 10;

/// RocksDB writes each file of the last level once more, in case that it has rows which only a
/// reader kept alive. Files of revisions are left alone for a day: by then most are compacted.
pub(super) const LAST_LEVEL_REST_SECS: &str = "86400";

/// One in this many of the files that the process may open is kept open by a generation: the rest
/// is for the log, other members and clients.
const OPEN_FILES_PART: u64 = 8;

/// Files from which on all stay open, enough for 256 GiB: looking for an open one costs each read a
/// little.
const OPEN_FILES_ENOUGH: u64 = 32 << 10;

/// The options of all generations of a store, which share a cache.
pub(super) struct Tuning {
    cache: Cache,
    unit: Unit,
    dir: Option<PathBuf>,
}

impl Tuning {
    /// For a store in this directory, or in memory.
    pub(super) fn new(dir: Option<&Path>) -> Tuning {
        let unit = dir.map_or(Unit::LARGEST, Unit::of);
        Tuning {
            cache: Cache::new_lru_cache(BLOCK_CACHE_BYTES),
            unit,
            dir: dir.map(Path::to_owned),
        }
    }

    /// What holds for a RocksDB as a whole.
    pub(super) fn database() -> Options {
        let mut options = Options::default();
        // There is no write-ahead log that would bring the families to the same moment.
        options.set_atomic_flush(true);
        options.set_max_background_jobs(BACKGROUND_JOBS);
        options.set_bytes_per_sync(1 << 20);
        options.set_writable_file_max_buffer_size(FILE_WRITE_BYTES);
        options.set_max_open_files(open_files_max());
        options.set_max_log_file_size(16 << 20);
        options.set_keep_log_file_num(4);
        options
    }

    /// These families, of a store that is to be of `format`.
    pub(super) fn of(&self, families: &Families, format: Format) -> Vec<ColumnFamilyDescriptor> {
        let first = ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, self.first(format));
        let second = |name| ColumnFamilyDescriptor::new(name, self.revisions());
        [first].into_iter().chain(families.second().map(second)).collect()
    }

    fn first(&self, format: Format) -> Options {
        let mut blocks = self.blocks();
        // Rows are small, so a file's filter has a megabyte or more. In one piece, all of it would
        // be read for a search that misses it in the cache.
        blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        blocks.set_partition_filters(true);
        let mut options = self.any(&blocks);
        let is_version = |key: &[u8]| tables::of_all_versions(key).is_some();
        options.set_prefix_extractor(SliceTransform::create(
            "orrery.user-key",
            |key| tables::of_all_versions(key).unwrap_or(key),
            Some(is_version),
        ));
        // About ten bits for each key of a full memtable. Lookups of other keys then skip it.
        options.set_memtable_prefix_bloom_ratio(0.01);
        // The first levels are rewritten soon, so compressing them costs more than it saves.
        let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
        options.set_compression_per_level(&[none, none, lz4, lz4, lz4, lz4, lz4]);
        if format == Format::Two {
            // It has no values. Every four flushes rewrite its first level, so that must not be
            // much larger than they are.
            options.set_max_bytes_for_level_base(self.unit.times(1));
            options.set_target_file_size_base(self.unit.times(1) / 4);
        }
        options
    }

    pub(super) fn revisions(&self) -> Options {
        let mut options = self.any(&self.blocks());
        // The same on all levels, or a file would be rewritten to change levels.
        options.set_compression_type(DBCompressionType::Lz4);
        // Only revisions that exist are looked for.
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

    /// What holds for all families.
    fn any(&self, blocks: &BlockBasedOptions) -> Options {
        let mut options = Options::default();
        options.set_block_based_table_factory(blocks);
        options.set_write_buffer_size(usize::try_from(self.unit.times(1)).unwrap_or(usize::MAX));
        options.set_max_write_buffer_number(WRITE_BUFFERS);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_target_file_size_base(self.unit.times(1));
        options.set_max_bytes_for_level_base(self.unit.times(4));
        // Also bounds what one step of a defragmentation rewrites on each level.
        options.set_max_compaction_bytes(self.unit.times(4));
        // RocksDB starts compacting when it is opened, and a full disk would end the member.
        let free = self.dir.as_deref().and_then(|dir| free_bytes(dir).ok());
        options
            .set_disable_auto_compactions(free.is_some_and(|it| it < self.unit.compaction_bytes()));
        // Deletions also count if they are only half of the rows around them.
        options.add_compact_on_deletion_collector_factory(2 * REMOVED_HEAP, REMOVED_HEAP, 0.0);
        options
    }
}

/// The limit in RocksDB's terms, where -1 means no limit.
fn open_files_max() -> i32 {
    // If the limit is unknown, the usual default.
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(limit, _)| limit);
    let part = Some(limit / OPEN_FILES_PART).filter(|part| *part < OPEN_FILES_ENOUGH);
    part.and_then(|part| i32::try_from(part).ok()).unwrap_or(-1)
}

#[cfg(test)]
mod tests {
    use rocksdb::{
        DB, Env, ReadOptions,
        perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats},
    };

    use super::*;
    use crate::storage::tables::Table;
    use base::types::Revision;

    const KEYS: u32 = 50_000;

    fn key(number: u32, main: i64) -> Vec<u8> {
        let key = tables::escaped(number.to_string().as_bytes());
        Table::Versions.key(&tables::version_key(&key, Revision::from_wire(main).unwrap()))
    }

    /// Even numbers with the revisions 2 and 5, in files of the last level. The cache holds
    /// nothing, as where the filters of tens of millions of keys crowd each other out.
    fn filled() -> DB {
        let mut options =
            Tuning { cache: Cache::new_lru_cache(1), ..Tuning::new(None) }.first(Format::Two);
        options.create_if_missing(true);
        options.set_env(&Env::mem_env().unwrap());
        let db = DB::open(&options, "/state").unwrap();
        for main in [2, 5] {
            (0..KEYS).for_each(|number| db.put(key(2 * number, main), []).unwrap());
        }
        db.compact_range(None::<&[u8]>, None::<&[u8]>);
        // A file that has only been moved from the first level still has its filter pinned.
        drop(db);
        DB::open(&options, "/state").unwrap()
    }

    fn search(db: &DB, key: &[u8]) -> Option<Vec<u8>> {
        let mut options = ReadOptions::default();
        options.set_prefix_same_as_start(true);
        let mut rows = db.raw_iterator_opt(options);
        rows.seek(key);
        rows.key().map(<[u8]>::to_vec)
    }

    #[test]
    fn a_search_reads_little_although_the_cache_holds_nothing() {
        let (db, mut read) = (filled(), PerfContext::default());
        set_perf_stats(PerfStatsLevel::EnableCount);
        for (number, is_stored) in [(KEYS, true), (KEYS + 1, false)] {
            read.reset();
            assert_eq!(search(&db, &key(number, 9)).is_some(), is_stored);
            let bytes = read.metric(PerfMetric::BlockReadByte);
            assert!((1..32 << 10).contains(&bytes), "{bytes} for {number}");
        }
    }

    #[test]
    fn a_lookup_skips_the_memtable_unless_it_has_the_key() {
        let (db, mut read) = (filled(), PerfContext::default());
        db.put(key(2, 7), []).unwrap();
        set_perf_stats(PerfStatsLevel::EnableCount);
        for (number, found, skips) in [(2, Some(7), 0), (3, None, 1), (4, Some(5), 1)] {
            read.reset();
            assert_eq!(search(&db, &key(number, 9)), found.map(|main| key(number, main)));
            assert_eq!(read.metric(PerfMetric::BloomMemtableMissCount), skips, "{number}");
        }
    }

    #[test]
    fn no_version_is_missed_where_two_parts_of_a_filter_meet() {
        let db = filled();
        for number in (0..2 * KEYS).step_by(2) {
            for (at, found) in [(9, 5), (4, 2)] {
                assert_eq!(search(&db, &key(number, at)), Some(key(number, found)));
            }
        }
    }
}
