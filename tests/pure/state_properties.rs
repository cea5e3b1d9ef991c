//! Property tests of state machine determinism over random logs.

use bytes::Bytes;
use orrery_model::KeySpace;
use orrery_proto::{
    command::{
        AccountSet, Bootstrap, ClusterVersionSet, Command, DowngradeSet, ForceNewCluster, Labels,
        MemberAdd, MemberPublish, Timing, TimingSet, command::Operation,
    },
    etcdserverpb::{Member, MemberPromoteRequest, MemberRemoveRequest, RangeRequest},
    mvccpb::{Event, KeyValue, event::EventType},
    region::{Account, Location, Recovery},
};
use orrery_state_machine::{ApplyResult, Entry, Payload, Rejection, StateMachine, View};
use orrery_storage::{Rows, Scope, Storage, tables::Table};
use orrery_tables::mvcc::{
    self,
    compaction::{self, Compactor},
};
use orrery_testkit::directory::crash_copy;
use orrery_types::{KeyRange, LeaseId, LogId, Revision};
use proptest::prelude::*;
use tempfile::TempDir;

use super::commands;

fn compact_step(compactor: &mut Compactor, storage: &Storage) {
    if let Some(rev) = view(storage).keys().compact_rev() {
        compactor.step(storage, rev, 2).unwrap();
    }
}

/// Generates log payloads, including membership changes and blank entries.
fn payload() -> impl Strategy<Value = Payload> {
    let command =
        |operation| Payload::Command(Command { operation: Some(operation), ..Command::default() });
    prop_oneof![
        20 => commands::operation().prop_map(command),
        3 => membership().prop_map(command),
        1 => Just(Payload::Blank),
        1 => any::<u8>().prop_map(|byte| Payload::Membership(Bytes::from(vec![byte]))),
    ]
}

fn membership() -> impl Strategy<Value = Operation> {
    let member = |id: u64, is_learner| Member {
        id,
        peer_ur_ls: vec![format!("http://{id}")],
        is_learner,
        ..Member::default()
    };
    let id = || 1..5u64;
    prop_oneof![
        (id(), id()).prop_map(move |(cluster_id, id)| {
            Operation::Bootstrap(Bootstrap { cluster_id, members: vec![member(id, false)] })
        }),
        (id(), any::<bool>()).prop_map(move |(id, learner)| Operation::MemberAdd(MemberAdd {
            member: Some(member(id, learner)),
            max_learners: 1,
            strict: false,
        })),
        id().prop_map(|id| Operation::MemberRemove(MemberRemoveRequest { id })),
        id().prop_map(|id| Operation::MemberPromote(MemberPromoteRequest { id })),
        (version(), version())
            .prop_map(|(from, to)| Operation::ClusterVersionSet(ClusterVersionSet { from, to })),
        version().prop_map(|target| Operation::DowngradeSet(DowngradeSet { target })),
        (id(), id(), prop::option::of(recovery())).prop_map(move |(cluster_id, id, recovery)| {
            let member = Some(member(id, false));
            let force = ForceNewCluster { member, cluster_id, recovery, history_id: 7 };
            Operation::ForceNewCluster(force)
        }),
        (id(), 0..2u64, prop::option::of(labels())).prop_map(|(id, incarnation, labels)| {
            let (name, client_urls) = ("name".into(), Vec::new());
            let req = MemberPublish { id, name, client_urls, incarnation, labels, history: None };
            Operation::MemberPublish(req)
        }),
        policy().prop_map(|account| Operation::AccountSet(AccountSet { account })),
        (0..4u64, 0..3u64).prop_map(|(version, election)| {
            let timing = Timing { version, heartbeat_ms: 100, election_ms: election * 1000 };
            Operation::TimingSet(TimingSet { timing: Some(timing) })
        }),
    ]
}

/// Generates a recovery to a past or nearby revision.
fn recovery() -> impl Strategy<Value = Recovery> {
    (0..5u64, 0..90i64).prop_map(|(cluster_id, revision)| Recovery { cluster_id, revision })
}

/// Generates a region policy, usually a valid one.
fn policy() -> impl Strategy<Value = Option<Account>> {
    let location = |(priority, location_name): (u32, &str)| Location {
        location_name: location_name.to_owned(),
        failover_priority: priority,
        offline: priority == 2,
    };
    let names = Just(vec!["eastus", "westeurope", "mars"]).prop_shuffle();
    let policy = (names, 0..4usize, 0..4u64).prop_map(move |(names, count, version)| Account {
        locations: (0..).zip(names).take(count).map(location).collect(),
        version,
        ..Account::default()
    });
    prop::option::of(policy)
}

fn labels() -> impl Strategy<Value = Labels> {
    let region = prop_oneof![Just(""), Just("eastus"), Just("westeurope")];
    let labels = |(region, role): (&str, i32)| Labels {
        region: region.to_owned(),
        role,
        ..Labels::default()
    };
    (region, 0..3).prop_map(labels)
}

fn version() -> impl Strategy<Value = String> {
    prop_oneof![Just(""), Just("3.6.0"), Just("3.7.0"), Just("x")].prop_map(str::to_owned)
}

fn log(max: usize) -> impl Strategy<Value = Vec<Entry>> {
    let number = |payloads: Vec<Payload>| {
        let entry =
            |(i, payload)| Entry { id: LogId { term: 1, node: 1, index: i as u64 + 1 }, payload };
        payloads.into_iter().enumerate().map(entry).collect()
    };
    prop::collection::vec(payload(), 0..max).prop_map(number)
}

fn memory() -> Storage {
    Storage::open(orrery_storage::Location::Memory).unwrap()
}

fn apply(storage: &Storage, entries: &[Entry]) -> Vec<ApplyResult> {
    let mut machine = StateMachine::open(storage.clone()).unwrap();
    machine.apply(entries.to_vec()).unwrap()
}

/// Returns every row of every table. This differs between members whose physical compaction has
/// progressed differently.
fn rows(storage: &Storage) -> Vec<(&'static str, Bytes, Bytes)> {
    let snapshot = storage.snapshot();
    let mut rows = Vec::new();
    for (table, name) in Table::ALL {
        let mut cursor = snapshot.cursor(table);
        cursor.seek(&[]).unwrap();
        while let Some((key, value)) = cursor.row() {
            rows.push((name, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            cursor.step().unwrap();
        }
    }
    rows
}

/// Dumps all client-visible state as a string.
fn visible(storage: &Storage) -> String {
    let view = view(storage);
    let keys = view.keys();
    let oldest = keys.compact_rev().map_or(1, Revision::get).max(1);
    let mut dump = String::new();
    for rev in oldest..=keys.revision().get() {
        let request = RangeRequest { revision: rev, ..all_keys() };
        dump += &format!("{:?}\n{:?}\n", keys.range(&request).unwrap(), keys.hash_kv(rev).unwrap());
    }
    let all = [KeyRange::From(Bytes::new())];
    let from = Revision::from_wire(oldest).unwrap();
    dump += &format!("{:?}\n", keys.history(&all, from, usize::MAX).unwrap());
    for lease in view.leases().unwrap() {
        dump += &format!("{lease:?} {:?}\n", view.lease_keys(lease.id).unwrap());
    }
    dump += &format!("{:?}\n", view.region_policy().unwrap());
    dump + &format!("{:?}\n{:?}", view.members().unwrap(), view.position().unwrap())
}

fn view(storage: &Storage) -> View {
    View::new(storage.snapshot()).unwrap()
}

fn all_keys() -> RangeRequest {
    let zero = Bytes::from_static(b"\0");
    RangeRequest { key: zero.clone(), range_end: zero, ..RangeRequest::default() }
}

/// Returns the model's changes in revision `rev`, sorted by key.
fn changes(model: &KeySpace, rev: i64) -> Vec<(Bytes, Option<KeyValue>)> {
    let (before, after) = (model.at(rev - 1), model.at(rev));
    let deleted =
        before.keys().filter(|key| !after.contains_key(*key)).map(|key| (key.clone(), None));
    let put = after.values().filter(|kv| kv.mod_revision == rev);
    let mut changes: Vec<_> =
        deleted.chain(put.map(|kv| (kv.key.clone(), Some(kv.clone())))).collect();
    changes.sort_by(|a, b| a.0.cmp(&b.0));
    changes
}

/// Converts the real store's events, which are in execution order, to the format of `changes`.
fn event_changes(events: &[Event], rev: i64) -> Vec<(Bytes, Option<KeyValue>)> {
    let mut sorted: Vec<_> = events
        .iter()
        .map(|event| {
            let kv = event.kv.clone().unwrap();
            assert_eq!((kv.mod_revision, &event.prev_kv), (rev, &None));
            let put = event.r#type == EventType::Put as i32;
            (kv.key.clone(), put.then_some(kv))
        })
        .collect();
    sorted.sort_by(|a, b| a.0.cmp(&b.0));
    sorted
}

fn check_against_model(storage: &Storage, model: &KeySpace) -> Result<(), TestCaseError> {
    let view = view(storage);
    let keys = view.keys();
    prop_assert_eq!(keys.revision().get(), model.revision());
    prop_assert_eq!(keys.compact_rev().map(Revision::get), model.compact_rev);
    let oldest = model.compact_rev.unwrap_or(1).max(1);
    for rev in oldest..=model.revision() {
        let kvs = keys.range(&RangeRequest { revision: rev, ..all_keys() }).unwrap().kvs;
        prop_assert_eq!(kvs, model.at(rev).values().cloned().collect::<Vec<_>>(), "at {}", rev);
    }
    let from = Revision::from_wire(oldest).unwrap();
    let (history, next) = keys.history(&[KeyRange::From(Bytes::new())], from, usize::MAX).unwrap();
    prop_assert_eq!(next.get(), model.revision() + 1);
    let mut history = history.into_iter();
    for rev in oldest.max(2)..=model.revision() {
        let change = history.next().unwrap();
        prop_assert_eq!(change.revision.get(), rev);
        prop_assert_eq!(event_changes(&change.events, rev), changes(model, rev), "at {}", rev);
    }
    for (id, (ttl_secs, remaining_secs)) in &model.leases {
        let lease_id = LeaseId::from_wire(*id).unwrap();
        let lease = view.lease(lease_id).unwrap().unwrap();
        prop_assert_eq!((lease.ttl_secs, lease.remaining_secs), (*ttl_secs, *remaining_secs));
        prop_assert_eq!(view.lease_keys(lease_id).unwrap(), model.lease_keys(*id));
    }
    prop_assert_eq!(view.leases().unwrap().len(), model.leases.len());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn batching_does_not_affect_state(
        log in log(60),
        sizes in prop::collection::vec(1..9usize, 60),
    ) {
        let (whole, batched) = (memory(), memory());
        let at_once = apply(&whole, &log);
        let mut machine = StateMachine::open(batched.clone()).unwrap();
        let (mut in_batches, mut rest) = (Vec::new(), &log[..]);
        for size in sizes {
            let (batch, tail) = rest.split_at(size.min(rest.len()));
            in_batches.extend(machine.apply(batch.to_vec()).unwrap());
            rest = tail;
        }
        prop_assert_eq!(at_once, in_batches);
        prop_assert_eq!(rows(&whole), rows(&batched));
    }

    #[test]
    fn compaction_progress_does_not_affect_replies(
        log in log(60),
        pauses in prop::collection::vec(any::<bool>(), 60),
    ) {
        let (eager, lazy, mut compactor) = (memory(), memory(), Compactor::default());
        for (entry, pause) in log.iter().zip(pauses) {
            let entry = std::slice::from_ref(entry);
            prop_assert_eq!(apply(&eager, entry), apply(&lazy, entry));
            compaction::finish(&eager).unwrap();
            if !pause {
                compact_step(&mut compactor, &lazy);
            }
        }
        prop_assert_eq!(visible(&eager), visible(&lazy));
        compaction::finish(&lazy).unwrap();
        let data_rows = |storage| rows(storage).into_iter().filter(|row| row.0 != "meta");
        prop_assert!(data_rows(&eager).eq(data_rows(&lazy)));
    }

    #[test]
    fn backlog_is_invisible_to_commands_and_readers(
        log in log(60),
        steps in prop::collection::vec(0..20u8, 60),
    ) {
        let (direct, deferred) = (memory(), memory());
        // The task never runs, so only flushes and the backlog's limits write it.
        let _task = deferred.backlog_task();
        for (entry, step) in log.iter().zip(steps) {
            let entry = std::slice::from_ref(entry);
            prop_assert_eq!(apply(&deferred, entry), apply(&direct, entry));
            for storage in [&direct, &deferred] {
                match step {
                    0 => storage.flush().unwrap(),
                    1..5 => compaction::finish(storage).map(drop).unwrap(),
                    _ => {}
                }
            }
            prop_assert_eq!(deferred.snapshot().checksum(), direct.snapshot().checksum());
        }
        prop_assert_eq!(visible(&deferred), visible(&direct));
        deferred.flush().unwrap();
        prop_assert_eq!(deferred.durable(), log.last().map(|entry| entry.id));
    }

    #[test]
    fn rejected_command_changes_only_applied_index(log in log(40)) {
        let storage = memory();
        for entry in log {
            let before = rows(&storage);
            let applied = apply(&storage, std::slice::from_ref(&entry)).remove(0);
            if applied.reply.is_err() {
                prop_assert!(applied.events.is_empty() && applied.leases.is_empty());
                prop_assert!(!applied.members_changed);
                let without_applied = |rows: Vec<(&'static str, Bytes, Bytes)>| {
                    let is_applied = |row: &(&str, Bytes, Bytes)| row.0 == "meta" && row.1 == [1][..];
                    rows.into_iter().filter(|row| !is_applied(row)).collect::<Vec<_>>()
                };
                prop_assert_eq!(without_applied(rows(&storage)), without_applied(before));
            }
            prop_assert_eq!(view(&storage).position().unwrap().applied, Some(entry.id));
        }
    }

    /// Holds whether the state came from the log, a full snapshot or a cluster-only snapshot.
    #[test]
    fn witness_stores_only_cluster_metadata(log in log(60)) {
        let (full, witness) = (memory(), memory().with_scope(Scope::Cluster));
        apply(&full, &log);
        apply(&witness, &log);
        let snapshot = full.snapshot();
        for scope in [Scope::Everything, Scope::Cluster] {
            let restored = memory().with_scope(Scope::Cluster);
            let mut import = restored.begin_import().unwrap();
            for chunk in snapshot.export_scope(scope) {
                import.chunk(chunk.unwrap()).unwrap();
            }
            import.finish(&snapshot.position().unwrap()).unwrap();
            prop_assert_eq!(rows(&restored), rows(&witness));
        }
        let data_tables = ["revisions", "versions", "leases", "lease keys", "users", "roles"];
        prop_assert!(rows(&witness).iter().all(|(table, ..)| !data_tables.contains(table)));
        prop_assert_eq!(view(&witness).members().unwrap(), view(&full).members().unwrap());
    }

    #[test]
    fn snapshot_plus_log_tail_matches_full_log(
        log in log(60),
        cut in 0..60usize,
        compacted in any::<bool>(),
    ) {
        let (head, tail) = log.split_at(cut.min(log.len()));
        let (from, to) = (memory(), memory());
        apply(&from, head);
        if compacted {
            compact_step(&mut Compactor::default(), &from);
        }
        // The receiver's previous state must not matter.
        apply(&to, &tail[..tail.len().min(3)]);
        let snapshot = from.snapshot();
        let expected = apply(&from, tail);

        let mut import = to.begin_import().unwrap();
        for chunk in snapshot.export() {
            import.chunk(chunk.unwrap()).unwrap();
        }
        import.finish(&snapshot.position().unwrap()).unwrap();
        prop_assert_eq!(apply(&to, tail), expected);
        prop_assert_eq!(rows(&to), rows(&from));
    }

    #[test]
    fn replies_and_reads_match_model(
        operations in prop::collection::vec(commands::operation(), 0..50),
        reads in prop::collection::vec(commands::range_request(), 10),
        steps in prop::collection::vec(0..3usize, 50),
    ) {
        let (storage, mut model) = (memory(), KeySpace::new());
        let mut machine = StateMachine::open(storage.clone()).unwrap();
        let mut compactor = Compactor::default();
        for (index, (operation, steps)) in operations.into_iter().zip(steps).enumerate() {
            let expected = model.apply(&operation);
            let id = LogId { term: 1, node: 1, index: index as u64 + 1 };
            let command = Command { operation: Some(operation.clone()), ..Command::default() };
            let entry = Entry { id, payload: Payload::Command(command) };
            let applied = machine.apply(vec![entry]).unwrap().remove(0);
            match (&applied.reply, &expected) {
                (Err(Rejection::Malformed(_)), Err(Rejection::Malformed(_))) => {}
                (reply, expected) => prop_assert_eq!(reply, expected, "{:?}", operation),
            }
            let rev = applied.revision.get();
            prop_assert_eq!(rev, model.revision());
            if !applied.events.is_empty() {
                prop_assert_eq!(event_changes(&applied.events.to_vec(), rev), changes(&model, rev));
            }
            for _ in 0..steps {
                compact_step(&mut compactor, &storage);
            }
        }
        check_against_model(&storage, &model)?;
        for read in reads {
            let actual = view(&storage).keys().range(&read).map_err(|error| match error {
                mvcc::Error::Compacted(revision) => Rejection::Compacted(revision),
                mvcc::Error::FutureRevision(revision) => Rejection::FutureRevision(revision),
                mvcc::Error::Storage(error) => panic!("{error}"),
            });
            prop_assert_eq!(actual, model.range(&read), "{:?}", read);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn crash_replay_reaches_same_state(
        log in log(60),
        flushed in 0..60usize,
        crashed in 0..60usize,
    ) {
        let crashed = crashed.min(log.len());
        let flushed = flushed.min(crashed);
        let (dir, image) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let storage = Storage::open(orrery_storage::Location::Directory(dir.path())).unwrap();
        let mut replies = apply(&storage, &log[..flushed]);
        storage.flush().unwrap();
        replies.extend(apply(&storage, &log[flushed..crashed]));
        compaction::finish(&storage).unwrap();
        crash_copy(dir.path(), image.path());
        replies.extend(apply(&storage, &log[crashed..]));

        let reopened = Storage::open(orrery_storage::Location::Directory(image.path())).unwrap();
        let position = view(&reopened).position().unwrap();
        prop_assert_eq!(reopened.durable(), position.applied);
        let from = position.applied.map_or(0, |id| id.index as usize);
        prop_assert_eq!(from, flushed);
        prop_assert_eq!(apply(&reopened, &log[from..]), replies[from..].to_vec());
        prop_assert_eq!(visible(&reopened), visible(&storage));
    }
}
