//! Fuzzes Raft log recovery: writes a valid log, corrupts it, and reopens it.
//!
//! The input is a script of write steps, an end marker, then corruption steps.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use bytes::Bytes;
use futures::{FutureExt, executor::LocalPool, task::LocalSpawnExt};

use super::{Script, log_files::options};
use orrery_raft_log::{Entry, EntryKind, FaultyFs, FileSystem, Log, State, segment};
use orrery_types::{LogId, Vote};

/// Opcodes of write steps. Unknown opcodes append.
pub(crate) mod write {
    pub(crate) const APPEND: u8 = 0;
    pub(crate) const TRUNCATE: u8 = 1;
    pub(crate) const PURGE: u8 = 2;
    pub(crate) const VOTE: u8 = 3;
    pub(crate) const COMMIT: u8 = 4;
    pub(crate) const FLUSH: u8 = 5;
    /// Closes the log and opens it again.
    pub(crate) const REOPEN: u8 = 6;
    /// Saves a copy of the files for corruption steps to restore from.
    pub(crate) const COPY: u8 = 7;
    pub(crate) const END: u8 = 8;
}

/// Opcodes of corruption steps. Unknown opcodes flip a bit.
pub(crate) mod corruption {
    pub(crate) const FLIP: u8 = 0;
    pub(crate) const TRUNCATE: u8 = 1;
    pub(crate) const ZERO: u8 = 2;
    pub(crate) const SPLICE: u8 = 3;
    /// Restores a file from the saved copy.
    pub(crate) const ROLL_BACK: u8 = 4;
    pub(crate) const REMOVE: u8 = 5;
    /// Copies a file to the next sequence number.
    pub(crate) const DUPLICATE: u8 = 6;
    pub(crate) const LOSE_POWER: u8 = 7;
}

/// Bounds the run time. No scenario needs more steps.
const STEPS_MAX: usize = 64;
/// Large enough for a script to fill several segments.
const ENTRY_BYTES_MAX: usize = 2048;

pub fn run(input: &[u8]) {
    let mut script = Script(input);
    let mut harness = Harness::new();
    for _ in 0..STEPS_MAX {
        if script.is_empty() || !harness.write(&mut script) {
            break;
        }
    }
    harness.flush();
    let Harness { files, copy, written, log, pool, .. } = harness;
    let before = (log.state(), read_all(&log));
    drop((pool, log)); // simulates a kill: the last mark is not synced
    // Recovery ignores data after the last mark, so a power loss changes nothing.
    let mut kinds = Vec::new();
    for _ in 0..STEPS_MAX {
        if script.is_empty() {
            break;
        }
        kinds.push(corrupt(&mut script, &files, &copy));
    }
    let Ok((log, writer)) = Log::open(Arc::new(files.clone()), options()) else {
        let corrupted = kinds.iter().any(|kind| *kind != corruption::LOSE_POWER);
        assert!(corrupted, "failed to open an intact log");
        return;
    };
    let (state, entries) = (log.state(), read_all(&log));
    // A single bit flip must be detected in acknowledged data, and harmless elsewhere.
    if matches!(kinds[..], [] | [corruption::FLIP] | [corruption::LOSE_POWER]) {
        assert_eq!((durable(state), &entries), (durable(before.0), &before.1));
    }
    for pair in entries.windows(2) {
        assert_eq!(pair[0].id.index + 1, pair[1].id.index, "gap in log");
    }
    for entry in &entries {
        assert_eq!(written.get(&entry.id), Some(entry), "entry was never written");
    }
    let last = entries.last().map(|entry| entry.id);
    assert_eq!(state.last, last.or(state.purged));
    check_append(&files, log, writer, entries);
}

/// Checks that the recovered log accepts an append and reopens.
fn check_append(
    files: &FaultyFs,
    log: Log,
    writer: orrery_raft_log::Writer,
    mut entries: Vec<Entry>,
) {
    let index = log.state().last.map_or(0, |last| last.index + 1);
    let id = LogId { term: u64::MAX, node: 1, index };
    entries.push(Entry { id, kind: EntryKind::Blank, payload: Bytes::new() });
    log.append(entries[entries.len() - 1..].to_vec(), Box::new(|flushed| flushed.expect("flush")));
    let state = log.state();
    drop(log);
    futures::executor::block_on(writer.run());
    let (log, writer) = Log::open(Arc::new(files.clone()), options()).expect("failed to reopen");
    assert_eq!(read_all(&log), entries);
    assert_eq!(durable(log.state()), durable(state));
    drop(writer);
}

fn read_all(log: &Log) -> Vec<Entry> {
    log.entries(0..u64::MAX, usize::MAX).expect("entries were verified on open")
}

/// Clears the commit index, which is persisted only with the next batch and may point past the
/// entries that survived corruption.
fn durable(state: State) -> State {
    State { committed: None, ..state }
}

/// An in-memory log and every entry ever appended to it.
struct Harness {
    files: FaultyFs,
    copy: FaultyFs,
    written: BTreeMap<LogId, Entry>,
    log: Log,
    pool: LocalPool,
    term: u64,
}

impl Harness {
    fn new() -> Harness {
        let files = FaultyFs::new(1);
        let (log, pool) = open(&files);
        Harness { copy: files.fork(), files, written: BTreeMap::new(), log, pool, term: 0 }
    }

    /// Executes one write step. Returns `false` at the end marker.
    fn write(&mut self, script: &mut Script<'_>) -> bool {
        let step = script.byte();
        let last = self.log.state().last;
        match step % 16 {
            write::TRUNCATE => {
                let kept = self.nth_from_end(script.byte());
                if self.is_uncommitted(kept.map_or(0, |kept| kept.index + 1)) {
                    self.log.truncate_after(kept);
                }
            }
            write::PURGE => {
                let ahead = script.byte();
                let upto = self.nth_from_end(ahead).unwrap_or(LogId { term: 1, node: 1, index: 3 });
                self.log.purge(LogId { index: upto.index + u64::from(ahead >> 6), ..upto });
            }
            write::VOTE => {
                let vote = Vote { term: self.term, node: 2, committed: script.byte() & 1 == 1 };
                // The first poll enqueues the vote. Awaiting it would require running the writer.
                let log = self.log.clone();
                assert!(Box::pin(log.save_vote(vote)).now_or_never().is_none());
            }
            write::COMMIT => self.log.save_committed(self.nth_from_end(script.byte())),
            write::FLUSH => self.flush(),
            write::REOPEN => {
                self.flush();
                let before = (durable(self.log.state()), read_all(&self.log));
                self.pool = LocalPool::new();
                (self.log, self.pool) = open(&self.files);
                assert_eq!((durable(self.log.state()), read_all(&self.log)), before);
            }
            write::COPY => {
                self.flush();
                self.copy = self.files.fork();
            }
            write::END => return false,
            _ => self.append(last, script),
        }
        true
    }

    /// Appends entries, sometimes overwriting the tail.
    fn append(&mut self, last: Option<LogId>, script: &mut Script<'_>) {
        let flags = script.byte();
        let size = script.number() % ENTRY_BYTES_MAX;
        self.term += 1;
        let next = last.map_or(0, |last| last.index + 1);
        let first = next.saturating_sub(u64::from(flags >> 6));
        let first = if self.is_uncommitted(first) { first } else { next };
        let entries: Vec<Entry> = (first..=first + u64::from(flags & 3))
            .map(|index| Entry {
                id: LogId { term: self.term, node: 1, index },
                kind: if flags & 4 == 0 { EntryKind::Command } else { EntryKind::Membership },
                // Vary payload bytes so that they can resemble the surrounding framing.
                payload: vec![(self.term ^ index) as u8 & flags; size].into(),
            })
            .collect();
        self.written.extend(entries.iter().map(|entry| (entry.id, entry.clone())));
        self.log.append(entries, Box::new(|_| ())); // rejected if it overwrites purged entries
    }

    /// Returns whether entries from `index` on may still be overwritten.
    fn is_uncommitted(&self, index: u64) -> bool {
        self.log.state().committed.is_none_or(|committed| committed.index < index)
    }

    /// Returns the ID of the entry `count` before the last, or `None` if the log is shorter.
    fn nth_from_end(&self, count: u8) -> Option<LogId> {
        let entries = read_all(&self.log);
        let pos = entries.len().checked_sub(usize::from(count & 0x3f) + 1)?;
        Some(entries[pos].id)
    }

    fn flush(&mut self) {
        self.pool.run_until_stalled();
    }
}

fn open(files: &FaultyFs) -> (Log, LocalPool) {
    let (log, writer) = Log::open(Arc::new(files.clone()), options()).expect("log is intact");
    let pool = LocalPool::new();
    pool.spawner().spawn_local(writer.run()).expect("failed to spawn");
    (log, pool)
}

/// Executes one corruption step and returns its opcode.
fn corrupt(script: &mut Script<'_>, files: &FaultyFs, copy: &FaultyFs) -> u8 {
    let kind = script.byte() % 8;
    if kind == corruption::LOSE_POWER {
        files.lose_power();
        return kind;
    }
    let names = files.list(&options().dir).expect("the files are in memory");
    let choice = usize::from(script.byte());
    let Some(name) = names.get(choice % names.len().max(1)) else { return kind };
    let path = options().dir.join(name);
    let mut content = files.content(&path).expect("file exists");
    let pos = script.number() % (content.len() + 1);
    match kind {
        corruption::TRUNCATE => content.truncate(pos),
        corruption::ZERO => {
            let end = (pos + script.number()).min(content.len());
            content[pos..end].fill(0);
        }
        corruption::SPLICE => {
            splice(&mut content, pos, script, if choice < 128 { files } else { copy })
        }
        corruption::ROLL_BACK => {
            let Some(earlier) = copy.content(&path) else { return kind };
            content = earlier;
        }
        corruption::REMOVE => {
            files.remove(&path).expect("file exists");
            return kind;
        }
        corruption::DUPLICATE => {
            let next =
                segment::parse_sequence(name).map(|sequence| segment::file_name(sequence + 1));
            let next = next.unwrap_or_else(|| segment::file_name(pos as u64));
            files.set_content(&options().dir.join(next), content);
            return kind;
        }
        _ => {
            if let Some(byte) = content.get_mut(pos) {
                *byte ^= 1 << (choice % 8);
            }
        }
    }
    files.set_content(&path, content);
    kind
}

/// Overwrites part of `content` with bytes from another file.
fn splice(content: &mut [u8], pos: usize, script: &mut Script<'_>, from: &FaultyFs) {
    let names = from.list(&options().dir).expect("the files are in memory");
    let Some(name) = names.get(usize::from(script.byte()) % names.len().max(1)) else { return };
    let path: PathBuf = options().dir.join(name);
    let other = from.content(&path).expect("file exists");
    let start = script.number() % (other.len() + 1);
    let count = script.number().min(other.len() - start).min(content.len() - pos);
    content[pos..pos + count].copy_from_slice(&other[start..start + count]);
}
