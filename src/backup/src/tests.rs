//! Tests of timelines in a local directory with missing, corrupt or duplicate objects.

use std::{fs, path::PathBuf};

use prost::Message;
use tempfile::TempDir;

use super::{RestoreTarget::*, *};
use orrery_proto::{
    care::{
        BackupCheckpoint, BackupChunk, BackupEntry, BackupPart, HistoryIdentity, Mark,
        history_identity::Origin,
    },
    command::{Command, command::Operation},
    etcdserverpb::PutRequest,
};
use orrery_raft::{Formats, decode_entry};
use orrery_raft_log::{Entry, EntryKind};
use orrery_state_machine::StateMachine;
use orrery_storage::{Location, Storage};
use orrery_tables::mvcc::Head;
use orrery_types::ClusterId;

/// A backup in which log entry n is a put that creates revision n + 1 at second n.
struct Fixture {
    dir: TempDir,
    timeline: BackupTimeline,
    log_dir: ObjectName,
    /// What new chunks record.
    is_encrypted: Option<bool>,
}

fn mark(index: u64) -> Mark {
    let number = index.cast_signed();
    Mark { term: 1, node: 1, index, revision: number + 1, unix_ms: number * 1000, clock: None }
}

fn payload(index: u64) -> bytes::Bytes {
    let key = format!("k{index}").into();
    let put = PutRequest { key, value: "sesame".into(), ..Default::default() };
    Command { operation: Some(Operation::Put(put)), ..Command::default() }.encode_to_vec().into()
}

fn open_store(dir: &TempDir, key: &[u8]) -> Result<BackupStore, Error> {
    let (url, file) = (format!("file://{}/backup", dir.path().display()), dir.path().join("key"));
    fs::write(&file, key).unwrap();
    BackupStore::open(&StoreConfig { url, key_file: Some(file), ..StoreConfig::default() })
}

impl Fixture {
    /// Creates a backup with a checkpoint at entry 1.
    async fn new() -> Fixture {
        let dir = TempDir::new().unwrap();
        let timeline =
            BackupTimeline::new(&open_store(&dir, &[b'a'; 32]).unwrap(), ClusterId(7), &mark(1), 9);
        let fx =
            Fixture { dir, timeline, log_dir: ObjectName::at(&mark(1), 1), is_encrypted: None };
        fx.checkpoint(1).await;
        fx
    }

    /// Writes a checkpoint and returns the path of its only part.
    async fn checkpoint(&self, index: u64) -> PathBuf {
        let (storage, name) =
            (Storage::open(Location::Memory).unwrap(), ObjectName::at(&mark(index), 1));
        let entry = |i| Entry { id: mark(i).id(), kind: EntryKind::Command, payload: payload(i) };
        let entries = (1..=index).map(|i| decode_entry(entry(i), &Formats::default()).unwrap());
        StateMachine::open(storage.clone()).unwrap().apply(entries.collect()).unwrap();
        let chunks = storage.snapshot().export().map(Result::unwrap).collect();
        let part = self.timeline.put_part((&name, 0), BackupPart { chunks }).await.unwrap();
        let manifest = BackupCheckpoint {
            mark: Some(mark(index)),
            parts: vec![part.clone()],
            uptime_ms: index * 1000,
            ..Default::default()
        };
        self.timeline.put_checkpoint(&name, manifest).await.unwrap();
        self.dir.path().join("backup").join(part)
    }

    /// Writes a chunk in the format of earlier releases, with marks at even entries and the last
    /// entry. Returns its path.
    async fn chunk(&self, first: u64, last: u64) -> PathBuf {
        let entry = |index| BackupEntry { term: 1, node: 1, kind: 1, payload: payload(index) };
        let chunk = BackupChunk {
            after: Some(mark(first - 1)),
            entries: (first..=last).map(entry).collect(),
            marks: (first..=last).filter(|i| i % 2 == 0 || *i == last).map(mark).collect(),
            is_encrypted: self.is_encrypted,
            ..BackupChunk::default()
        };
        let name = ObjectName::at(&mark(last), 1).with_range((first, last), 1);
        self.timeline.put_chunk((&self.log_dir, &name), chunk).await.unwrap();
        let log_dir =
            self.dir.path().join("backup").join(self.timeline.path(timeline::LOG, &self.log_dir));
        log_dir.join(name.to_string())
    }

    /// Leaves what a kill does during the first upload to the log directory after `index`.
    fn interrupted_upload(&self, index: u64) -> PathBuf {
        let dir = self.timeline.path(timeline::LOG, &ObjectName::at(&mark(index), 1));
        let dir = self.dir.path().join("backup").join(dir);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("chunk#1"), "").unwrap();
        dir
    }

    /// Returns the restored revision and the reported gaps.
    async fn restore(&self, target: RestoreTarget) -> Result<(i64, String), Error> {
        let plan = self.history().await?.plan(target).await?;
        let restore = Restore::run(&plan, Storage::open(Location::Memory)?, &mut |_| ()).await?;
        let revision = Head::read(&restore.storage().snapshot())?.revision.get();
        assert_eq!(revision, restore.reached.revision);
        Ok((revision, restore.missing.join("; ")))
    }

    async fn history(&self) -> Result<History, Error> {
        History::select(&self.timeline.store, &HistoryFilter::default()).await
    }

    /// Returns the revision at `unix_ms`, if the backup covers that time.
    async fn at(&self, unix_ms: i64) -> Option<i64> {
        let coverage = self.history().await.unwrap().coverage(unix_ms).await.unwrap();
        Some(self.revision(Index(coverage.state(false, "").ok()?.index)).await)
    }

    /// Assigns the timeline to `history`.
    async fn set_history(&mut self, history: HistoryIdentity) {
        self.timeline.put_history(history).await.unwrap();
        self.timeline.history = Some(history);
    }

    async fn prune(&self, since_ms: i64, since_uptime_ms: u64, verified: u64) {
        self.timeline.prune(Retention { since_ms, since_uptime_ms }, verified).await.unwrap();
    }

    async fn revision(&self, target: RestoreTarget) -> i64 {
        self.restore(target).await.unwrap().0
    }

    async fn rejects(&self, target: RestoreTarget, expected: &str) {
        let error = self.restore(target).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

fn flip_bit(file: &PathBuf) {
    let mut bytes = fs::read(file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn restores_every_revision_and_mark_from_overlapping_chunks() {
    let fx = Fixture::new().await;
    for (first, last) in [(2, 7), (5, 9), (8, 9), (10, 14)] {
        fx.chunk(first, last).await;
    }
    fx.checkpoint(11).await;
    for revision in 2..=15 {
        assert_eq!(fx.revision(Revision(revision)).await, revision);
    }
    for (unix_ms, rev) in [(1000, 2), (3999, 3), (4000, 5), (7500, 8), (12_000, 13), (14_000, 15)] {
        assert_eq!(fx.at(unix_ms).await, Some(rev), "{unix_ms}");
    }
    assert_eq!(fx.restore(Latest).await, Ok((15, String::new())));
    fx.rejects(Revision(16), "goes up to revision 15 of 1970-01-01T00:00:14.000Z").await;
    fx.rejects(Revision(1), "no checkpoint of cluster 7 that is old enough").await;
    assert_eq!([fx.at(999).await, fx.at(14_001).await], [None, None]);
}

#[tokio::test]
async fn reports_lost_tail_and_resumes_before_it() {
    let fx = Fixture::new().await;
    fx.chunk(2, 3).await;
    flip_bit(&fx.chunk(4, 5).await);
    fx.chunk(6, 7).await;
    let (revision, missing) = fx.restore(Latest).await.unwrap();
    assert_eq!(revision, 4, "{missing}");
    assert!(missing.contains("is corrupt; more data, up to revision 8"), "{missing}");
    assert_eq!(fx.timeline.end().await.unwrap().unwrap().mark, mark(3));
    assert_eq!(fx.at(4500).await, None);
    fx.chunk(4, 6).await;
    assert_eq!(fx.revision(Latest).await, 8);
}

#[tokio::test]
async fn skips_corrupt_checkpoint_and_reports_corrupt_chunk() {
    let (fx, mut files) = (Fixture::new().await, Vec::new());
    for index in 2..20 {
        files.push(fx.chunk(index, index).await);
    }
    flip_bit(&fx.checkpoint(6).await);
    assert_eq!(fx.revision(Latest).await, 20);
    // An intact object under the wrong name.
    fs::copy(&files[3], &files[2]).unwrap();
    fx.rejects(Latest, "is corrupt; revision 4 of 1970-01-01T00:00:03.000Z is the last").await;
}

#[tokio::test]
async fn requires_key_but_ignores_bom_and_newline() {
    let fx = Fixture::new().await;
    let object = fs::read(fx.chunk(2, 2).await).unwrap();
    assert!(!object.windows(6).any(|part| part == b"sesame"));
    let find = async |key: &[u8]| {
        let store = open_store(&fx.dir, key)?;
        History::select(&store, &HistoryFilter::default()).await?.plan(Latest).await.map(drop)
    };
    assert_eq!(find(&[&b"\xef\xbb\xbf"[..], &[b'a'; 32], b"\r\n"].concat()).await, Ok(()));
    assert!(matches!(find(&[b'b'; 32]).await, Err(Error::WrongKey(_))));
    assert!(find(b"secret").await.unwrap_err().to_string().contains("too short"));
}

#[tokio::test]
async fn rebootstrapped_cluster_is_separate_history() {
    let mut fx = Fixture::new().await;
    fx.chunk(2, 9).await;
    fx.timeline = BackupTimeline::new(&fx.timeline.store, ClusterId(7), &mark(50), 10);
    fx.checkpoint(2).await;
    fx.rejects(Latest, "several histories").await;
    fx.rejects(Revision(3), "choose with --history").await;
    let filter = HistoryFilter { id: Some(fx.timeline.implied_history().id), ..Default::default() };
    let history = History::select(&fx.timeline.store, &filter).await.unwrap();
    assert_eq!(history.timelines[0].incarnation, 10);
}

#[tokio::test]
async fn legacy_timeline_continues_history() {
    let mut fx = Fixture::new().await;
    fx.chunk(2, 9).await;
    fx.timeline = BackupTimeline::new(&fx.timeline.store, ClusterId(7), &mark(50), 10);
    fx.checkpoint(50).await;
    assert_eq!(fx.revision(Latest).await, 51);
    assert_eq!([fx.at(4000).await, fx.at(20_000).await], [Some(5), None]);
}

#[tokio::test]
async fn selects_branch_only_if_parent_ends_before_it() {
    for (index, is_chosen) in [(10, true), (9, false)] {
        let mut fx = Fixture::new().await;
        fx.set_history(HistoryIdentity { id: 1, ..Default::default() }).await;
        fx.chunk(2, 9).await;
        fx.timeline = BackupTimeline::new(&fx.timeline.store, ClusterId(7), &mark(50), 9);
        fx.set_history(HistoryIdentity { id: 2, parent: 1, index, ..Default::default() }).await;
        fx.checkpoint(12).await;
        fx.prune(i64::MAX, u64::MAX, 12).await;
        assert_eq!(fx.restore(Revision(5)).await.is_ok(), is_chosen);
    }
}

#[tokio::test]
async fn unattended_restore_takes_a_child_only_if_its_parent_has_ended() {
    // The parent ends at index 9, with revision 10.
    for (origin, revision, parent_end, is_taken) in [
        (Origin::Restore, 5, 9, true),
        (Origin::Restore, 10, 8, false),
        (Origin::Restore, 10, 0, true),
        (Origin::Restore, 9, 0, false),
        (Origin::ForcedRecovery, 10, 0, false),
        (Origin::DiskCopy, 0, 9, false),
    ] {
        let mut fx = Fixture::new().await;
        fx.set_history(HistoryIdentity { id: 1, ..Default::default() }).await;
        fx.chunk(2, 9).await;
        let store = fx.timeline.store.clone();
        fx.timeline = BackupTimeline::new(&store, ClusterId(8), &mark(50), 10);
        let child = HistoryIdentity {
            id: 2,
            parent: 1,
            origin: origin.into(),
            revision,
            parent_end,
            ..Default::default()
        };
        fx.set_history(child).await;
        fx.checkpoint(2).await;
        let select = async |id| Some(History::select_latest(&store, id).await.ok()?.identity.id);
        assert_eq!(select(None).await, is_taken.then_some(2), "{child:?}");
        assert_eq!([select(Some(1)).await, select(Some(3)).await], [Some(1), None]);
    }
}

#[tokio::test]
async fn revision_bump_exceeds_other_histories_in_whole_steps() {
    let mut all = [Fixture::new().await.history().await.unwrap()];
    for (highest, steps) in [(2, 1), (400_000_000, 1), (1_000_000_002, 2), (2_000_000_900, 3)] {
        all[0].newest.revision = highest;
        assert_eq!(History::revision_bump(&all, 50), steps * 1_000_000_000, "{highest}");
    }
}

#[tokio::test]
async fn listing_omits_incomplete_ranges() {
    let fx = Fixture::new().await;
    for (first, last) in [(2, 3), (6, 9)] {
        fx.chunk(first, last).await;
    }
    fs::remove_file(fx.checkpoint(6).await).unwrap();
    fx.checkpoint(7).await;
    let (ranges, missing) = fx.timeline.ranges().await.unwrap();
    let ranges: Vec<_> = ranges.iter().map(|r| (r.checkpoints[0].last, r.newest.last)).collect();
    assert_eq!((ranges, missing.len()), (vec![(1, 3), (7, 9)], 2));
    for checkpoint in fx.timeline.checkpoints().await.unwrap() {
        assert_eq!(fx.timeline.check(&checkpoint, 9).await.is_ok(), checkpoint.last == 7);
    }
}

#[tokio::test]
async fn prune_keeps_retained_and_verified_states() {
    let mut fx = Fixture::new().await;
    for first in [2, 6, 10] {
        fx.log_dir = ObjectName::at(&mark(first - 1), 1);
        fx.chunk(first, first + 3).await;
        fx.checkpoint(first + 2).await;
    }
    fx.set_history(HistoryIdentity::default()).await;
    // The wall clock is ahead.
    fx.prune(i64::MAX, 1000, 12).await;
    assert_eq!(fx.at(1000).await, Some(2));
    fx.prune(9000, u64::MAX, 12).await;
    assert_eq!([fx.at(7000).await, fx.at(9000).await], [None, Some(10)]);
    assert_eq!(fx.timeline.names(timeline::LOG).await.unwrap().len(), 2);
    fx.prune(i64::MAX, u64::MAX, 8).await;
    assert_eq!(fx.timeline.checkpoints().await.unwrap().len(), 2);
    let old = fx.timeline.clone();
    fx.timeline = BackupTimeline::new(&old.store, ClusterId(7), &mark(50), 10);
    fx.checkpoint(50).await;
    fx.set_history(HistoryIdentity::default()).await;
    fx.prune(i64::MAX, u64::MAX, 50).await;
    assert_eq!(BackupTimeline::list(&old.store, ClusterId(7)).await.unwrap().len(), 1);
    assert_eq!(fx.revision(Latest).await, 51);
}

#[tokio::test]
async fn directories_without_objects_are_ignored_and_pruned() {
    let mut fx = Fixture::new().await;
    fx.set_history(HistoryIdentity::default()).await;
    fx.chunk(2, 9).await;
    fx.checkpoint(7).await;
    let leftovers = [5, 6, 9].map(|index| fx.interrupted_upload(index));
    assert_eq!(fx.revision(Latest).await, 10);

    let (store, old) = (fx.timeline.store.clone(), fx.timeline.clone());
    fx.timeline = BackupTimeline::new(&store, ClusterId(7), &mark(50), 10);
    fx.set_history(HistoryIdentity::default()).await;
    fx.checkpoint(50).await;
    fx.prune(i64::MAX, u64::MAX, 50).await;
    assert!(!leftovers[0].ancestors().nth(2).unwrap().exists());

    for timeline in [old, BackupTimeline::new(&store, ClusterId(8), &mark(1), 11)] {
        fx.timeline = timeline;
        fx.interrupted_upload(9);
    }
    assert_eq!(BackupTimeline::clusters(&store).await, Ok(vec![ClusterId(7)]));
    assert_eq!(fx.revision(Latest).await, 51);
}

#[tokio::test]
async fn encryption_counts_at_the_restored_state_and_at_the_end() {
    let mut fx = Fixture::new().await;
    let (yes, no) = (Some(true), Some(false));
    // Each row appends a chunk, and has the results for the chunks so far.
    let rows = [(None, &[None][..]), (no, &[no, no]), (yes, &[yes; 3]), (no, &[no, no, yes, no])];
    for (index, (is_encrypted, expected)) in (2..).zip(rows) {
        fx.is_encrypted = is_encrypted;
        fx.chunk(index, index).await;
        let history = fx.history().await.unwrap();
        for (target, expected) in (2..).zip(expected) {
            let plan = history.plan(Index(target)).await.unwrap();
            assert_eq!(history.was_encrypted(&plan).await, Ok(*expected), "{target} of {index}");
        }
    }
}
