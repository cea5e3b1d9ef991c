//! Benchmarks gets, ranges and counts, opening a new view per read as a request does.

#![expect(clippy::unwrap_used, reason = "a benchmark")]

#[path = "stored/commands.rs"]
mod commands;
#[path = "stored/cpu_time.rs"]
mod cpu_time;

use bytes::Bytes;
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use orrery_proto::etcdserverpb::RangeRequest;
use orrery_state_machine::{StateMachine, View};
use orrery_storage::{Location, Storage};
use tempfile::TempDir;

use crate::{
    commands::{Store, key_name, scatter},
    cpu_time::CpuTime,
};

const KEYS: u64 = 100_000;

/// Location of the latest versions.
#[derive(Clone, Copy, Debug)]
enum Layout {
    /// Steady state: most in one SST file, every fifth key in newer files or the memtable.
    Layered,
    /// All in the memtable, in write order, with older versions in an SST file.
    Buffered,
}

fn preload(dir: &TempDir, layout: Layout) -> Storage {
    let storage = Storage::open(Location::Directory(dir.path())).unwrap();
    let mut store = Store::new(StateMachine::open(storage.clone()).unwrap());
    match layout {
        Layout::Layered => store.fill_layers(&storage, KEYS),
        Layout::Buffered => {
            store.fill(0..KEYS);
            storage.flush().unwrap();
            // A factor coprime to `KEYS` visits every key.
            store.fill((0..KEYS).map(|key| key * 70_001 % KEYS));
        }
    }
    storage
}

fn request(first: u64, limit: i64) -> RangeRequest {
    let range_end = if limit == 1 { Bytes::new() } else { Bytes::from_static(b"\0") };
    RangeRequest { key: key_name(first), range_end, limit, ..RangeRequest::default() }
}

/// Builds an unlimited range over `first..end`, so that no further keys are counted.
fn between(first: u64, end: u64) -> RangeRequest {
    RangeRequest { key: key_name(first), range_end: key_name(end), ..RangeRequest::default() }
}

fn read(storage: &Storage, request: &RangeRequest) -> usize {
    let view = View::new(storage.snapshot()).unwrap();
    view.keys().range(request).unwrap().kvs.len()
}

fn measure(criterion: &mut Criterion<CpuTime>, layout: Layout) {
    let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let storage = preload(&dir, layout);
    let mut group = criterion.benchmark_group(format!("range/{layout:?}").to_lowercase());
    let mut seq = 0;
    let mut key = |margin: u64| {
        seq += 1;
        scatter(seq) % (KEYS - margin)
    };

    group.bench_function("view", |bencher| {
        bencher.iter(|| View::new(storage.snapshot()).unwrap());
    });
    group.bench_function("get", |bencher| {
        bencher.iter(|| assert_eq!(read(&storage, &request(key(0), 1)), 1));
    });
    group.bench_function("get_missing", |bencher| {
        bencher.iter(|| assert_eq!(read(&storage, &request(KEYS + key(0), 1)), 0));
    });
    for size in [100, 1000] {
        group.throughput(Throughput::Elements(size));
        group.bench_function(format!("keys/{size}"), |bencher| {
            bencher.iter(|| {
                let first = key(size);
                assert_eq!(read(&storage, &between(first, first + size)), size as usize);
            });
        });
    }
    group.throughput(Throughput::Elements(KEYS));
    group.bench_function("count", |bencher| {
        let request = RangeRequest { count_only: true, ..between(0, KEYS) };
        let view = View::new(storage.snapshot()).unwrap();
        bencher.iter(|| assert_eq!(view.keys().range(&request).unwrap().count, KEYS as i64));
    });
    group.finish();
}

fn range(criterion: &mut Criterion<CpuTime>) {
    measure(criterion, Layout::Layered);
    measure(criterion, Layout::Buffered);
}

criterion_group! {
    name = benches;
    config = cpu_time::criterion();
    targets = range
}
criterion_main!(benches);
