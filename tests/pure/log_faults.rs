//! Model-based tests of the Raft log under disk faults and power loss. After each reopen, all
//! acknowledged writes must be present, followed by a prefix of the unacknowledged ones. With
//! encryption, the key also changes at random, and no key stream may be used twice.

mod key_streams;

use std::{
    io,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use futures::{FutureExt, executor::LocalPool, task::LocalSpawnExt};
use orrery_encryption::{DataKey, Keyring};
use orrery_raft_log::{Entry, EntryKind, Error, Fault, FaultyFs, Log, Options, State};
use orrery_types::{LogId, Vote};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use key_streams::KeyStreams;

const STEPS: usize = 40;

/// The log's state, except `committed`, which has weaker durability.
#[derive(Clone, Debug, Default, PartialEq)]
struct Content {
    vote: Option<Vote>,
    purged: Option<LogId>,
    last: Option<LogId>,
    entries: Vec<Entry>,
}

/// Every state of the log since it was opened, and the index of the last acknowledged one.
#[derive(Clone, Default)]
struct History {
    contents: Vec<Content>,
    acknowledged: usize,
    committed_index_max: Option<u64>,
    term: u64,
    /// Empty if the log is never encrypted.
    keys: Keyring,
    streams: KeyStreams,
}

type Acks = Arc<Mutex<Vec<(usize, io::Result<()>)>>>;

impl Content {
    fn append(&mut self, entries: &[Entry]) {
        let first = entries[0].id.index;
        self.entries.retain(|entry| entry.id.index < first);
        self.entries.extend_from_slice(entries);
        self.last = entries.last().map(|entry| entry.id);
    }

    fn truncate_after(&mut self, index: u64) {
        self.entries.retain(|entry| entry.id.index <= index);
        self.last = self.entries.last().map(|entry| entry.id).or(self.purged);
    }

    fn purge(&mut self, upto: LogId) {
        self.entries.retain(|entry| entry.id.index > upto.index);
        self.purged = Some(upto);
        self.last = self.entries.last().map_or(self.purged, |entry| Some(entry.id));
    }

    fn next_index(&self) -> u64 {
        self.last.map_or(1, |last| last.index + 1)
    }
}

impl History {
    fn new() -> History {
        History { contents: vec![Content::default()], ..History::default() }
    }

    fn newest(&self) -> &Content {
        self.contents.last().unwrap()
    }

    /// Asserts that the recovered state is an allowed one, and restarts the history from it.
    #[track_caller]
    fn check_recovery(&mut self, log: &Log) {
        let State { vote, committed, purged, last } = log.state();
        let entries = log.entries(0..u64::MAX, usize::MAX).unwrap();
        let actual = Content { vote, purged, last, entries };
        let allowed = &self.contents[self.acknowledged..];
        assert!(allowed.contains(&actual), "found {actual:#?}\nallowed {allowed:#?}");
        let max_committed = self.committed_index_max.min(last.map(|id| id.index));
        assert!(committed.map(|id| id.index) <= max_committed);
        (self.contents, self.acknowledged) = (vec![actual], 0);
    }

    fn record_acks(&mut self, acks: &Acks) {
        let acks = acks.lock().unwrap();
        assert!(acks.is_sorted_by(|a, b| a.0 <= b.0), "called out of order");
        let failed = acks.iter().position(|(_, result)| result.is_err());
        let succeeded = failed.unwrap_or(acks.len());
        assert!(acks[succeeded..].iter().all(|(_, result)| result.is_err()));
        if let Some((content, _)) = acks[..succeeded].last() {
            self.acknowledged = *content;
        }
    }
}

fn options(history: &History, cache_bytes: usize) -> Options {
    Options {
        keys: history.keys.clone(),
        marker_dir: Some("/".into()),
        ..Options::new("/log", 4096, cache_bytes)
    }
}

/// Takes a step of a key change, and returns whether there was one to take.
fn rekey(log: &Log, pool: &mut LocalPool) -> bool {
    let has_step = log.reader().rekey_step().is_ok_and(|step| step.is_some());
    pool.run_until_stalled();
    has_step
}

/// Opens and checks the log, runs random operations, then either closes it or abandons it as a
/// crash would.
///
/// An I/O fault may end the session at any time. A corruption error fails the test.
#[track_caller]
fn session(files: &FaultyFs, history: &mut History, seed: u64, steps: usize) {
    let mut rng = StdRng::seed_from_u64(seed);
    let cache_bytes = [0, 1000, usize::MAX][rng.random_range(0..3)];
    let (log, writer) = match Log::open(history.streams.watch(files), options(history, cache_bytes))
    {
        Ok(opened) => opened,
        Err(Error::Io(_)) => return,
        Err(error) => panic!("seed {seed}: {error}"),
    };
    history.check_recovery(&log);
    let mut pool = LocalPool::new();
    pool.spawner().spawn_local(writer.run()).unwrap();
    let acks = Acks::default();
    let mut calls = 0;
    for _ in 0..steps {
        calls += step(&log, history, &acks, &mut rng);
        if !history.keys.is_empty() && rng.random_bool(0.3) {
            match rng.random_range(0..8) {
                0 => history.keys.set_active(None),
                1 => history.keys.set_active(Some(history.keys.insert(DataKey::generate()))),
                _ => _ = rekey(&log, &mut pool),
            }
        }
        if rng.random_bool(0.4) {
            pool.run_until_stalled();
            assert_eq!(acks.lock().unwrap().len(), calls, "one callback per call");
            history.record_acks(&acks);
            check_reads(&log, history, &mut rng);
        }
    }
    if rng.random_bool(0.5) {
        drop(log);
        pool.run_until_stalled();
        history.record_acks(&acks);
    }
}

/// Runs one random operation. Returns the number of callbacks to expect.
fn step(log: &Log, history: &mut History, acks: &Acks, rng: &mut StdRng) -> usize {
    let mut content = history.newest().clone();
    let number = history.contents.len();
    let acknowledge = {
        let acks = acks.clone();
        move |result| acks.lock().unwrap().push((number, result))
    };
    let lowest = content.purged.map_or(1, |purged| purged.index + 1);
    let next = content.next_index();
    let id = |term, index| LogId { term, node: 1, index };
    let mut calls = 0;
    match rng.random_range(0..100) {
        0..60 => {
            let replaces = rng.random_bool(0.1);
            history.term += u64::from(replaces);
            let first = if replaces { rng.random_range(lowest..=next) } else { next };
            let entries = entries(history.term, first, rng);
            content.append(&entries);
            log.append(entries, Box::new(acknowledge));
            calls = 1;
        }
        60..70 => {
            history.term += 1;
            let vote = Vote { term: history.term, node: 2, committed: rng.random_bool(0.5) };
            content.vote = Some(vote);
            // The first poll enqueues the vote. Completions are ordered, so an empty append signals
            // when it is durable.
            let mut saved = Box::pin(log.save_vote(vote));
            assert!(saved.as_mut().now_or_never().is_none());
            log.append(Vec::new(), Box::new(acknowledge));
            calls = 1;
        }
        70..80 if next > lowest => {
            let index = rng.random_range(lowest - 1..next);
            content.truncate_after(index);
            let kept = content.entries.last().map(|entry| entry.id);
            log.truncate_after(kept.or(content.purged));
            history.term += 1;
        }
        80..90 => {
            let upto = match rng.random_bool(0.1) {
                true => id(history.term, next + 5),
                false => {
                    let index = rng.random_range(lowest - 1..next);
                    match content.entries.iter().find(|entry| entry.id.index == index) {
                        Some(entry) => entry.id,
                        None => return 0,
                    }
                }
            };
            content.purge(upto);
            log.purge(upto);
        }
        _ => {
            log.save_committed(content.last);
            let index = content.last.map(|last| last.index);
            history.committed_index_max = history.committed_index_max.max(index);
            return 0;
        }
    }
    history.contents.push(content);
    calls
}

fn entries(term: u64, first: u64, rng: &mut StdRng) -> Vec<Entry> {
    let end = first + rng.random_range(1..4);
    let entry = |index| Entry {
        id: LogId { term, node: 1, index },
        kind: EntryKind::Command,
        payload: Bytes::from(vec![index as u8; rng.random_range(0..300)]),
    };
    (first..end).map(entry).collect()
}

fn check_reads(log: &Log, history: &History, rng: &mut StdRng) {
    let content = history.newest();
    assert_eq!((log.state().last, log.state().purged), (content.last, content.purged));
    let start = rng.random_range(0..=content.next_index());
    let end = rng.random_range(start..=content.next_index() + 2);
    let expected: Vec<_> =
        content.entries.iter().filter(|e| (start..end).contains(&e.id.index)).cloned().collect();
    match log.entries(start..end, usize::MAX) {
        Ok(actual) => assert_eq!(actual, expected),
        // Reads may fail only with EIO, after a power loss.
        Err(error) => assert_eq!(error.raw_os_error(), Some(5), "{error}"),
    }
}

/// Returns the number of file operations in a fault-free session.
fn count_operations(seed: u64) -> u64 {
    let files = FaultyFs::new(seed);
    session(&files, &mut History::new(), seed, STEPS);
    files.operations()
}

#[test]
fn acknowledged_writes_survive_any_failed_operation() {
    for seed in 0..20 {
        for operation in 0..count_operations(seed) {
            let fault = [Fault::Io, Fault::NoSpace, Fault::Torn][(operation % 3) as usize];
            let (files, mut history) = (FaultyFs::new(seed), History::new());
            files.fail_after(operation, fault);
            session(&files, &mut history, seed, STEPS);
            files.clear_fault();
            for power_lost_first in [false, true] {
                let (files, mut history) = (files.fork(), history.clone());
                if power_lost_first {
                    files.lose_power();
                }
                // State seen after a reopen must be durable, whatever the failed fsync left behind.
                session(&files, &mut history, seed + 1, (operation / 3 % 3) as usize * 2);
                files.lose_power();
                session(&files, &mut history, seed + 2, 5);
                session(&files, &mut history, seed + 3, 0);
            }
        }
    }
}

#[test]
fn acknowledged_writes_survive_power_loss_at_any_point() {
    for seed in 0..20 {
        for operation in 0..count_operations(seed) {
            let (files, mut history) = (FaultyFs::new(seed * 1000 + operation), History::new());
            files.fail_after(operation, Fault::PowerLoss);
            session(&files, &mut history, seed, STEPS);
            // Power-cycle the disk, or it would stay off for the next sessions.
            files.lose_power();
            for round in 1..4 {
                files.fail_after((operation * 7 + round * 13) % 40, Fault::PowerLoss);
                session(&files, &mut history, seed + round, 20);
                files.lose_power();
            }
            session(&files, &mut history, seed, 0);
        }
    }
}

#[test]
fn log_reopens_after_full_disk() {
    for (seed, limit) in (0..60).zip([8192, 9000, 12288, 16384, 20000].into_iter().cycle()) {
        let (files, mut history) = (FaultyFs::new(seed), History::new());
        files.set_limit(Some(limit));
        session(&files, &mut history, seed, 200);
        session(&files, &mut history, seed, 200);
        files.set_limit(None);
        session(&files, &mut history, seed, 100);
        session(&files, &mut history, seed, 0);
    }
}

#[test]
fn acknowledged_writes_survive_mixed_faults() {
    for seed in 0..800 {
        run_mixed_faults(seed, &mut History::new());
    }
}

#[test]
fn key_changes_survive_mixed_faults_and_leave_only_the_last_key() {
    for seed in 0..200 {
        let mut history = History { keys: Keyring::ephemeral(), ..History::new() };
        let (files, last) =
            (run_mixed_faults(seed, &mut history), history.keys.insert(DataKey::generate()));
        files.lose_power();
        history.keys.set_active((seed % 2 == 0).then_some(last));
        let (log, writer) = Log::open(history.streams.watch(&files), options(&history, 0)).unwrap();
        let mut pool = LocalPool::new();
        pool.spawner().spawn_local(writer.run()).unwrap();
        while rekey(&log, &mut pool) {}
        let usage = log.reader().key_usage().unwrap();
        assert_eq!(Vec::from_iter(usage.into_keys()), [history.keys.active()]);
        history.keys.idle().into_iter().for_each(|id| history.keys.remove(id));
        assert_eq!(history.keys.is_empty(), seed % 2 == 1);
        files.lose_power();
        assert!(seed % 2 == 1 || !key_streams::has_plaintext(&files), "seed {seed}");
        session(&files, &mut history, seed, 0);
    }
}

fn run_mixed_faults(seed: u64, history: &mut History) -> FaultyFs {
    let (files, mut rng) = (FaultyFs::new(seed), StdRng::seed_from_u64(seed));
    for round in 0..12 {
        let faults = [Fault::Io, Fault::NoSpace, Fault::Torn, Fault::PowerLoss];
        files.fail_after(rng.random_range(0..200), faults[rng.random_range(0..4)]);
        session(&files, history, seed * 100 + round, 60);
        files.clear_fault();
        // Otherwise only the process crashed, and the page cache survives.
        if rng.random_bool(0.5) {
            files.lose_power();
        }
    }
    session(&files, history, seed, 0);
    files
}
