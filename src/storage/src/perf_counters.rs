//! RocksDB's thread-local counters, with which tests limit the work of a read.

use rocksdb::PerfMetric;

/// Returns the number of tombstones that RocksDB skips during `work`.
pub fn count_skipped(work: impl FnOnce()) -> u64 {
    perf_count(PerfMetric::InternalDeleteSkippedCount, work)
}

/// Returns the bytes that iterators read on this thread during `work`.
pub fn bytes_scanned(work: impl FnOnce()) -> u64 {
    perf_count(PerfMetric::IterReadBytes, work)
}

/// Returns the increase of a thread-local RocksDB perf counter during `work`.
fn perf_count(metric: PerfMetric, work: impl FnOnce()) -> u64 {
    rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::EnableCount);
    let mut context = rocksdb::PerfContext::default();
    context.reset();
    work();
    context.metric(metric)
}
