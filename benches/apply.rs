//! Benchmarks applying committed entries to an on-disk store: puts of new and existing keys, and
//! compare-and-swap txns.

#![expect(clippy::unwrap_used, reason = "a benchmark")]

#[path = "stored/commands.rs"]
mod commands;
#[path = "stored/cpu_time.rs"]
mod cpu_time;

use criterion::{
    BatchSize, BenchmarkGroup, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main,
};
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{
        Compare, RangeRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
};
use orrery_state_machine::StateMachine;
use orrery_storage::{Location, Storage};
use tempfile::TempDir;

use crate::{
    commands::{Store, key_name, put, put_request, scatter},
    cpu_time::CpuTime,
};

/// Entries per apply batch.
const BATCHES: [u64; 3] = [1, 64, 1024];

/// Number of preloaded keys.
const KEYS: u64 = 100_000;

/// Returns a store with [`KEYS`] keys, spread over SST files and the memtable.
fn preload(dir: &TempDir) -> Store {
    let storage = Storage::open(Location::Directory(dir.path())).unwrap();
    let mut store = Store::new(StateMachine::open(storage.clone()).unwrap());
    store.fill_layers(&storage, KEYS);
    store
}

fn temp_dir() -> TempDir {
    TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Benchmarks each batch size. `operation` builds the n-th operation.
fn measure(
    group: &mut BenchmarkGroup<'_, CpuTime>,
    kind: &str,
    store: &mut Store,
    operation: impl Fn(u64) -> Operation,
) {
    let mut next = 0;
    for size in BATCHES {
        group.throughput(Throughput::Elements(size));
        group.bench_function(BenchmarkId::new(kind, size), |bencher| {
            // Shared by two closures: one generates entries, the other applies them.
            let store = std::cell::RefCell::new(&mut *store);
            let entries = || {
                let range = next..next + size;
                next += size;
                store.borrow_mut().entries(range.map(&operation))
            };
            let apply = |entries| store.borrow_mut().apply(entries);
            bencher.iter_batched(entries, apply, BatchSize::PerIteration);
        });
    }
}

/// Builds a Kubernetes-style update: put if the comparison holds, else get.
fn compare_and_swap(key: u64, version: i64) -> Operation {
    let compare = Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Version.into(),
        key: key_name(key),
        target_union: Some(TargetUnion::Version(version)),
        ..Compare::default()
    };
    let range = RangeRequest { key: key_name(key), ..RangeRequest::default() };
    Operation::Txn(TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(Request::RequestPut(put_request(key))) }],
        failure: vec![RequestOp { request: Some(Request::RequestRange(range)) }],
    })
}

fn apply(criterion: &mut Criterion<CpuTime>) {
    let mut group = criterion.benchmark_group("apply");
    let dir = temp_dir();
    let mut store = preload(&dir);
    let existing = |i| scatter(i) % KEYS;
    measure(&mut group, "put_existing", &mut store, |i| put(existing(i)));
    measure(&mut group, "put_fresh", &mut store, |i| put(KEYS + i));
    measure(&mut group, "txn_swap", &mut store, |i| compare_and_swap(existing(i), 0));
    measure(&mut group, "txn_lost", &mut store, |i| compare_and_swap(existing(i), i64::MAX));
    group.finish();
}

criterion_group! {
    name = benches;
    config = cpu_time::criterion();
    targets = apply
}
criterion_main!(benches);
