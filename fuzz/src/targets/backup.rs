//! Fuzzes backup object decryption and restore planning.
//!
//! If the first byte is even, the rest is XORed onto an encrypted object, which must then be
//! rejected. Otherwise it describes the objects of a backup. Object names are not authenticated and
//! may hold any numbers; contents are encrypted with the right key.

use std::{collections::BTreeMap, path::Path};

use prost::Message;

use super::Script;
use crate::memory;
use orrery_backup::{BackupStore, BackupTimeline, Error, History, RestoreTarget, encryption::Keys};
use orrery_proto::care::{BackupCheckpoint, BackupChunk, BackupEntry, Mark};

/// Script opcodes.
const CHECKPOINT: u8 = 0;
const DIR: u8 = 1;
const CHUNK: u8 = 2;
const TIMELINE: u8 = 3;

/// Any long file is a key.
const KEY_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/token/ec.key");

const OBJECTS_MAX: usize = 32;
const MEMORY_BYTES_MAX: usize = 4 << 20;

pub fn run(input: &[u8]) {
    let [mode, rest @ ..] = input else { return };
    memory::bounded(MEMORY_BYTES_MAX, || {
        if mode % 2 == 0 {
            return fuzz_decrypt(Script(rest));
        }
        // A paused clock skips the backoff after a corrupt object.
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("runtime starts");
        runtime.block_on(fuzz_plan(Script(rest)));
    });
}

fn fuzz_decrypt(mut script: Script<'_>) {
    let keys = Keys::read(Path::new(KEY_FILE), &[]).expect("key file is valid");
    let original = keys.encrypt("name", &chunk(1));
    let mut object = original.to_vec();
    object.resize(object.len().saturating_add_signed(script.byte().cast_signed().into()), 0);
    object.iter_mut().for_each(|byte| *byte ^= script.byte());
    let expected = (object == original).then(|| chunk(1));
    assert_eq!(keys.decrypt("name", object.into()).ok(), expected);
}

async fn fuzz_plan(mut script: Script<'_>) {
    let (kind, value) = (script.byte(), number(&mut script));
    let store = BackupStore::in_memory(Path::new(KEY_FILE), objects(script)).await;
    let store = store.expect("objects are stored");
    let _ = read_timelines(&store).await;
    let Ok(history) = History::select(&store, &Default::default()).await else { return };
    let target = match kind % 4 {
        0 => RestoreTarget::Latest,
        1 => {
            let Ok(coverage) = history.coverage(value.cast_signed()).await else { return };
            let Ok(state) = coverage.state(true, "") else { return };
            assert!(state.unix_ms <= value.cast_signed());
            RestoreTarget::Index(state.index)
        }
        2 => RestoreTarget::Revision(value.cast_signed()),
        _ => RestoreTarget::Index(value),
    };
    let Ok(plan) = history.plan(target).await else { return };
    let _ = plan.bytes();
    match target {
        RestoreTarget::Latest => {}
        RestoreTarget::Revision(revision) => assert!(plan.checkpoint.revision <= revision),
        RestoreTarget::Index(index) => assert_eq!(plan.range.end.index, index),
    }
}

/// Reads each timeline as the leader and `orrery backup list` do.
async fn read_timelines(store: &BackupStore) -> Result<(), Error> {
    for cluster in BackupTimeline::clusters(store).await? {
        for timeline in BackupTimeline::list(store, cluster).await? {
            let _ = timeline.end().await;
            let _ = timeline.ranges().await;
            let _ = timeline.last_restore_test().await;
        }
    }
    Ok(())
}

/// Returns a small number, or one near the limits of `i64` or `u64`.
fn number(script: &mut Script<'_>) -> u64 {
    match script.byte() {
        small @ 0..240 => small.into(),
        large @ 240..248 => (1 << 63) + u64::from(large - 240) - 4,
        largest => u64::MAX - u64::from(u8::MAX - largest),
    }
}

fn objects(mut script: Script<'_>) -> BTreeMap<String, Vec<u8>> {
    let timeline_at = |unix_ms: u64| format!("{:016x}/{unix_ms}-t1-{:016x}", 1, 2);
    let (mut store, mut timeline, mut dir) = (BTreeMap::new(), timeline_at(0), String::from("x"));
    while !script.is_empty() && store.len() < OBJECTS_MAX {
        let step = script.byte() % 4;
        let [first, last, index, revision, unix_ms, bytes] = [(); 6].map(|()| number(&mut script));
        let name = format!("{first:020}-{last}-t1-i{index}-r{revision}-m{unix_ms}-b{bytes}-7");
        let length = script.byte().into();
        let content = script.bytes(length).to_vec();
        match step {
            CHECKPOINT => drop(store.insert(format!("{timeline}/checkpoints/{name}"), content)),
            DIR => dir = name,
            CHUNK => drop(store.insert(format!("{timeline}/log/{dir}/{name}"), content)),
            _ => timeline = timeline_at(unix_ms),
        }
    }
    store
}

fn mark(index: u8) -> Mark {
    Mark {
        term: 1,
        node: 1,
        index: index.into(),
        revision: index.into(),
        unix_ms: index.into(),
        clock: None,
    }
}

/// Returns a log chunk with the two entries after index `after`.
fn chunk(after: u8) -> BackupChunk {
    let entry = BackupEntry { term: 1, node: 1, kind: 0, payload: "put".into() };
    let marks = vec![mark(after + 1), mark(after + 2)];
    BackupChunk { after: Some(mark(after)), entries: vec![entry; 2], marks, ..Default::default() }
}

/// Returns an intact object, and a two-timeline backup with each kind of restore target.
pub fn seeds() -> Vec<Vec<u8>> {
    let step = |kind: u8, first: u8, last: u8, content: Vec<u8>| {
        [vec![kind, first, last, last, last, last, 50, content.len() as u8], content].concat()
    };
    let timeline = |at: u8| {
        let checkpoint = BackupCheckpoint { mark: Some(mark(at)), ..Default::default() };
        [
            step(TIMELINE, 0, at, Vec::new()),
            step(CHECKPOINT, at + 1, at, checkpoint.encode_to_vec()),
            step(DIR, at + 1, at, Vec::new()),
            step(CHUNK, at + 1, at + 2, chunk(at).encode_to_vec()),
            step(CHUNK, at + 3, at + 4, chunk(at + 2).encode_to_vec()),
        ]
        .concat()
    };
    let backups = (0..4).map(|target| [vec![1, target, 4], timeline(1), timeline(10)].concat());
    backups.chain([vec![0, 0], vec![0, 0, 1]]).collect()
}
