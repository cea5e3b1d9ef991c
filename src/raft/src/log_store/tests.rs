//! Tests of the log store and state machine, including openraft's storage test suite.

use std::sync::Arc;

use openraft::{
    StorageError,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};

use super::LogStore;
use crate::{
    applied::ApplyProgress,
    apply::{Applier, ApplyHandle, GapPolicy},
    prefetch::{Reloader, prefetch},
    snapshot::outgoing::OutgoingSnapshots,
    type_config::{
        EncodedCommand, OpenEntry, OpenPayload, TypeConfig, entry_from_open, log_id_to_open,
    },
};
use orrery_raft_log::{FaultyFs, Log, Options};
use orrery_state_machine::{Payload, StateMachine};
use orrery_storage::{Location, Storage};
use orrery_types::{LogId, Revision};
use orrery_watch_hub::WatchHub;

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, ApplyHandle> for Builder {
    async fn build(&self) -> Result<((), LogStore, ApplyHandle), StorageError<TypeConfig>> {
        Ok(build(FaultyFs::new(1), Storage::open(Location::Memory).unwrap()))
    }
}

fn options() -> Options {
    Options::new("log", 64 << 10, 16 << 10)
}

fn build(files: FaultyFs, storage: Storage) -> ((), LogStore, ApplyHandle) {
    let (log, writer) = Log::open(Arc::new(files), options()).unwrap();
    tokio::spawn(writer.run());
    let applier = Applier {
        machine: StateMachine::open(storage.clone()).unwrap(),
        auth_cache: Default::default(),
        storage: storage.clone(),
        hub: WatchHub::new(storage.clone(), Revision::EMPTY_STORE),
        applied: ApplyProgress::default(),
        listener: Box::new(drop),
        settings: orrery_settings::Settings::default(),
        gaps: GapPolicy::Allow,
        tracer: Default::default(),
        formats: Default::default(),
    };
    // The suite purges entries that it never applied.
    let durable = Arc::new(|| Some(LogId { term: u64::MAX, node: u64::MAX, index: u64::MAX }));
    let reads = crate::LocalReads::for_test();
    let (handle, task) = applier.split(log.clone(), OutgoingSnapshots::new(1), reads.clone());
    tokio::spawn(task);
    ((), LogStore::new(log, durable, Default::default(), reads), handle)
}

#[tokio::test]
async fn passes_openraft_storage_suite() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test]
async fn purge_stops_at_durable_index() {
    let (_, mut store, _) = Builder.build().await.unwrap();
    let id = |index| LogId { term: 1, node: 1, index };
    let entry = |index| OpenEntry::new_blank(log_id_to_open(id(index)));
    store.append((0..10).map(entry), IOFlushed::noop()).await.unwrap();
    let purged = |store: &LogStore| store.log.state().purged.map(|id| id.index);

    store.durable = Arc::new(|| None);
    store.purge(log_id_to_open(id(5))).await.unwrap();
    assert_eq!(purged(&store), None);
    store.durable = Arc::new(move || Some(id(3)));
    store.purge(log_id_to_open(id(5))).await.unwrap();
    assert_eq!(purged(&store), Some(3));
    store.durable = Arc::new(move || Some(id(8)));
    store.purge(log_id_to_open(id(5))).await.unwrap();
    assert_eq!(purged(&store), Some(5));
}

/// Entries that conflict with a snapshot must not reappear after a power loss that follows the
/// install, or they would seem to continue from the snapshot and the member would reject its own
/// log. Truncation takes effect in memory first, so the install must wait until it is synced.
#[tokio::test]
async fn truncation_is_durable_before_snapshot_install() {
    let id = |term, index| LogId { term, node: 1, index };
    let other = Storage::open(Location::Memory).unwrap();
    let entry = orrery_state_machine::Entry { id: id(2, 5), payload: Payload::Blank };
    StateMachine::open(other.clone()).unwrap().apply(vec![entry]).unwrap();
    let (_, _, mut leader) = build(FaultyFs::new(0), other);
    for seed in 0..20 {
        let files = FaultyFs::new(seed);
        let (_, mut store, mut machine) =
            build(files.clone(), Storage::open(Location::Memory).unwrap());
        let entries = (0..10).map(|index| OpenEntry::new_blank(log_id_to_open(id(1, index))));
        store.append(entries, IOFlushed::noop()).await.unwrap();
        store.flushed().await.unwrap();

        store.truncate_after(None).await.unwrap();
        let snapshot = leader.get_current_snapshot().await.unwrap().unwrap();
        machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
        files.lose_power();
        let (log, _) = Log::open(Arc::new(files), options()).unwrap();
        assert_eq!(log.state().last, None, "seed {seed}");
    }
}

#[tokio::test]
async fn prefetch_is_bounded_and_reloads_every_command() {
    for (count, size) in [(40, 200_000), (3_000, 1_000)] {
        let (_, mut store, _) = Builder.build().await.unwrap();
        let entry = |index: u64| {
            let command = EncodedCommand::new(vec![index as u8; size].into());
            OpenEntry::new(
                log_id_to_open(LogId { term: 1, node: 1, index }),
                OpenPayload::Normal(command),
            )
        };
        store.append((0..count).map(entry), IOFlushed::noop()).await.unwrap();
        store.flushed().await.unwrap();

        let entries = prefetch(&store.log, 0, count).await.unwrap();
        let held = entries.iter().map(|entry| entry_from_open(entry.clone()).payload.len());
        assert!(held.sum::<usize>() < 2 << 20);
        assert_eq!(entries.len() as u64, count);
        let mut reloader = Reloader::default();
        for (index, prefetched) in (0..).zip(entries) {
            let following = (count - index - 1) as usize;
            assert_eq!(
                reloader.load(&store.log, prefetched, following).await.unwrap(),
                entry(index)
            );
        }
    }
}
