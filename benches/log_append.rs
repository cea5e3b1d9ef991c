//! Benchmarks durable Raft log appends on a real disk.

#![expect(clippy::unwrap_used, reason = "a benchmark")]

use std::{sync::mpsc, thread};

use bytes::Bytes;
use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use orrery_raft_log::{Entry, EntryKind, Log, Options, OsFs};
use orrery_types::LogId;
use tempfile::TempDir;

/// Entries per append.
const BATCHES: [u64; 3] = [1, 64, 1024];
const ENTRY_BYTES: usize = 300;

/// Same values as the server.
const SEGMENT_BYTES: u64 = 64 << 20;
const CACHE_BYTES: usize = 32 << 20;

/// Entries retained after a purge, so that segments are recycled as in the server.
const RETAINED_ENTRIES: u64 = 100_000;

fn id(index: u64) -> LogId {
    LogId { term: 1, node: 1, index }
}

fn append(log: &Log, entries: Vec<Entry>) {
    let (sender, done) = mpsc::channel();
    log.append(entries, Box::new(move |result| sender.send(result).unwrap()));
    done.recv().unwrap().unwrap();
}

fn log_append(criterion: &mut Criterion) {
    let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let options = Options::new(dir.path().to_owned(), SEGMENT_BYTES, CACHE_BYTES);
    let (log, writer) = Log::open(std::sync::Arc::new(OsFs), options).unwrap();
    let handle = thread::spawn(|| futures::executor::block_on(writer.run()));

    let payload = Bytes::from(vec![0xA5; ENTRY_BYTES]);
    let mut next = 1;
    let mut group = criterion.benchmark_group("log_append");
    for size in BATCHES {
        group.throughput(Throughput::Elements(size));
        group.bench_function(BenchmarkId::new("durable", size), |bencher| {
            let entries = || -> Vec<Entry> {
                let indexes = next..next + size;
                next += size;
                if next % RETAINED_ENTRIES < size && next > RETAINED_ENTRIES * 2 {
                    log.purge(id(next - RETAINED_ENTRIES));
                }
                let entry = |index| Entry {
                    id: id(index),
                    kind: EntryKind::Command,
                    payload: payload.clone(),
                };
                indexes.map(entry).collect()
            };
            bencher.iter_batched(entries, |entries| append(&log, entries), BatchSize::PerIteration);
        });
    }
    group.finish();
    drop(log);
    handle.join().unwrap();
}

criterion_group!(benches, log_append);
criterion_main!(benches);
