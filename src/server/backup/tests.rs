//! Tests of timelines in a local directory with missing, corrupt or duplicate objects.

use std::{fs, path::PathBuf};

use prost::Message;
use tempfile::TempDir;

use super::*;
use crate::{
    mvcc::Head,
    raft::{Formats, decode_logged},
    state_machine::StateMachine,
    storage::{Place, Storage},
};
use base::{
    log::{Entry, EntryKind},
    proto::{
        care::{BackupCheckpoint, BackupEntry, BackupPart, BackupPiece, HistoryIdentity, Mark},
        command::{Command, command::Operation},
        etcdserverpb::PutRequest,
    },
    types::ClusterId,
};

/// A backup in which log entry n is a put that creates revision n + 1 at second n.
struct Scene {
    dir: TempDir,
    line: Line,
    folder: Name,
}

fn mark(index: u64) -> Mark {
    let number = index.cast_signed();
    Mark { term: 1, node: 1, index, revision: number + 1, unix_ms: number * 1000, clock: None }
}

fn payload(index: u64) -> bytes::Bytes {
    let put = PutRequest {
        key: format!("k{index}").into(),
        value: "sesame".into(),
        ..Default::default()
    };
    Command { operation: Some(Operation::Put(put)), ..Command::default() }.encode_to_vec().into()
}

fn target(dir: &TempDir, key: &[u8]) -> Result<Target, Error> {
    let (url, file) = (format!("file://{}/backup", dir.path().display()), dir.path().join("key"));
    fs::write(&file, key).unwrap();
    Target::open(&Access { url, key_file: Some(file), ..Access::default() })
}

impl Scene {
    /// Creates a backup with a checkpoint at entry 1.
    async fn new() -> Scene {
        let dir = TempDir::new().unwrap();
        let line = Line::new(&target(&dir, &[b'a'; 32]).unwrap(), ClusterId(7), &mark(1), 9);
        let scene = Scene { dir, line, folder: Name::at(&mark(1), 1) };
        scene.checkpoint(1).await;
        scene
    }

    /// Writes a checkpoint and returns the path of its only part.
    async fn checkpoint(&self, index: u64) -> PathBuf {
        let (storage, name) = (Storage::open(Place::Memory).unwrap(), Name::at(&mark(index), 1));
        let entry = |index| Entry {
            id: mark(index).id(),
            kind: EntryKind::Command,
            payload: payload(index),
        };
        let entries =
            (1..=index).map(|index| decode_logged(entry(index), &Formats::default()).unwrap());
        StateMachine::open(storage.clone()).unwrap().apply(entries.collect()).unwrap();
        let chunks = storage.snapshot().export().map(Result::unwrap).collect();
        let part = self.line.put_part((&name, 0), BackupPart { chunks }).await.unwrap();
        let content = BackupCheckpoint {
            mark: Some(mark(index)),
            parts: vec![part.clone()],
            uptime_ms: index * 1000,
            ..Default::default()
        };
        self.line.put_checkpoint(&name, content).await.unwrap();
        self.dir.path().join("backup").join(part)
    }

    /// Writes a chunk in the format of earlier releases, with marks at even entries and the last
    /// entry. Returns its path.
    async fn piece(&self, first: u64, last: u64) -> PathBuf {
        let entry = |index| BackupEntry { term: 1, node: 1, kind: 1, payload: payload(index) };
        let piece = BackupPiece {
            after: Some(mark(first - 1)),
            entries: (first..=last).map(entry).collect(),
            marks: (first..=last).filter(|it| it % 2 == 0 || *it == last).map(mark).collect(),
            ..BackupPiece::default()
        };
        let name = Name::at(&mark(last), 1).with((first, last), 1);
        self.line.put_piece((&self.folder, &name), piece).await.unwrap();
        let folder =
            self.dir.path().join("backup").join(self.line.path(timeline::LOG, &self.folder));
        folder.join(name.to_string())
    }

    /// Returns the restored revision and the reported gaps.
    async fn restore(&self, goal: Goal) -> Result<(i64, String), Error> {
        let plan = self.history().await?.plan(goal).await?;
        let made = Restoration::of(&plan, Storage::open(Place::Memory)?, &mut |_| ()).await?;
        let revision = Head::read(&made.storage().snapshot())?.revision.get();
        assert_eq!(revision, made.reached.revision);
        Ok((revision, made.missing.join("; ")))
    }

    async fn history(&self) -> Result<History, Error> {
        History::choose(&self.line.target, &Choice::default()).await
    }

    /// Returns the revision at `unix_ms`, if the backup covers that time.
    async fn at(&self, unix_ms: i64) -> Option<i64> {
        let coverage = self.history().await.unwrap().coverage(unix_ms).await.unwrap();
        Some(self.revision(Goal::Index(coverage.state(false, "").ok()?.index)).await)
    }

    /// Assigns the timeline to `history`.
    async fn label(&mut self, history: HistoryIdentity) {
        self.line.put_history(history).await.unwrap();
        self.line.history = Some(history);
    }

    async fn prune(&self, since_ms: i64, uptime_ms: u64, proven: u64) {
        self.line.prune(Retention { since_ms, since_uptime_ms: uptime_ms }, proven).await.unwrap();
    }

    async fn revision(&self, goal: Goal) -> i64 {
        self.restore(goal).await.unwrap().0
    }

    async fn refuses(&self, goal: Goal, words: &str) {
        let error = self.restore(goal).await.unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}

fn flip(file: &PathBuf) {
    let mut bytes = fs::read(file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn every_revision_and_every_mark_can_be_restored_from_pieces_that_overlap() {
    let scene = Scene::new().await;
    for (first, last) in [(2, 7), (5, 9), (8, 9), (10, 14)] {
        scene.piece(first, last).await;
    }
    scene.checkpoint(11).await;
    for revision in 2..=15 {
        assert_eq!(scene.revision(Goal::Revision(revision)).await, revision);
    }
    for (unix_ms, revision) in
        [(1000, 2), (3999, 3), (4000, 5), (7500, 8), (12_000, 13), (14_000, 15)]
    {
        assert_eq!(scene.at(unix_ms).await, Some(revision), "{unix_ms}");
    }
    assert_eq!(scene.restore(Goal::Newest).await, Ok((15, String::new())));
    scene.refuses(Goal::Revision(16), "goes up to revision 15 of 1970-01-01T00:00:14.000Z").await;
    scene.refuses(Goal::Revision(1), "no checkpoint of cluster 7 that is old enough").await;
    assert_eq!([scene.at(999).await, scene.at(14_001).await], [None, None]);
}

#[tokio::test]
async fn what_is_lost_at_the_end_is_said_before_and_the_next_leader_goes_on_there() {
    let scene = Scene::new().await;
    scene.piece(2, 3).await;
    flip(&scene.piece(4, 5).await);
    scene.piece(6, 7).await;
    let (revision, missing) = scene.restore(Goal::Newest).await.unwrap();
    assert!(
        revision == 4 && missing.contains("is corrupt; more data, up to revision 8"),
        "{missing}"
    );
    assert_eq!(scene.line.end().await.unwrap().unwrap().mark, mark(3));
    assert_eq!(scene.at(4500).await, None);
    scene.piece(4, 6).await;
    assert_eq!(scene.revision(Goal::Newest).await, 8);
}

#[tokio::test]
async fn a_damaged_checkpoint_is_passed_over_and_a_damaged_piece_says_what_is_left() {
    let (scene, mut files) = (Scene::new().await, Vec::new());
    for index in 2..20 {
        files.push(scene.piece(index, index).await);
    }
    flip(&scene.checkpoint(6).await);
    assert_eq!(scene.revision(Goal::Newest).await, 20);
    // An intact object under the wrong name.
    fs::copy(&files[3], &files[2]).unwrap();
    scene
        .refuses(Goal::Newest, "is corrupt; revision 4 of 1970-01-01T00:00:03.000Z is the last")
        .await;
}

#[tokio::test]
async fn objects_open_only_with_their_key_however_its_file_was_saved() {
    let scene = Scene::new().await;
    let object = fs::read(scene.piece(2, 2).await).unwrap();
    assert!(!object.windows(6).any(|part| part == b"sesame"));
    let find = async |key: &[u8]| {
        History::choose(&target(&scene.dir, key)?, &Choice::default())
            .await?
            .plan(Goal::Newest)
            .await
            .map(drop)
    };
    assert_eq!(find(&[&b"\xef\xbb\xbf"[..], &[b'a'; 32], b"\r\n"].concat()).await, Ok(()));
    assert!(matches!(find(&[b'b'; 32]).await, Err(Error::OtherKey(_))));
    assert!(find(b"secret").await.unwrap_err().to_string().contains("too short"));
}

#[tokio::test]
async fn a_cluster_that_was_founded_again_does_not_pass_for_the_newest_state() {
    let mut scene = Scene::new().await;
    scene.piece(2, 9).await;
    scene.line = Line::new(&scene.line.target, ClusterId(7), &mark(50), 10);
    scene.checkpoint(2).await;
    scene.refuses(Goal::Newest, "several histories").await;
    scene.refuses(Goal::Revision(3), "choose with --history").await;
    let choice = Choice { id: Some(scene.line.implied_history().id), ..Choice::default() };
    assert_eq!(
        History::choose(&scene.line.target, &choice).await.unwrap().lines[0].incarnation,
        10
    );
}

#[tokio::test]
async fn a_later_line_of_an_earlier_release_continues_the_history() {
    let mut scene = Scene::new().await;
    scene.piece(2, 9).await;
    scene.line = Line::new(&scene.line.target, ClusterId(7), &mark(50), 10);
    scene.checkpoint(50).await;
    assert_eq!(scene.revision(Goal::Newest).await, 51);
    assert_eq!([scene.at(4000).await, scene.at(20_000).await], [Some(5), None]);
}

#[tokio::test]
async fn a_branch_is_chosen_only_if_its_parent_has_nothing_after_it() {
    for (index, is_chosen) in [(10, true), (9, false)] {
        let mut scene = Scene::new().await;
        scene.label(HistoryIdentity { id: 1, ..Default::default() }).await;
        scene.piece(2, 9).await;
        scene.line = Line::new(&scene.line.target, ClusterId(7), &mark(50), 9);
        scene.label(HistoryIdentity { id: 2, parent: 1, index, ..Default::default() }).await;
        scene.checkpoint(12).await;
        scene.prune(i64::MAX, u64::MAX, 12).await;
        assert_eq!(scene.restore(Goal::Revision(5)).await.is_ok(), is_chosen);
    }
}

#[tokio::test]
async fn a_listing_leaves_out_what_lacks_an_object() {
    let scene = Scene::new().await;
    for (first, last) in [(2, 3), (6, 9)] {
        scene.piece(first, last).await;
    }
    fs::remove_file(scene.checkpoint(6).await).unwrap();
    scene.checkpoint(7).await;
    let (spans, missing) = scene.line.spans().await.unwrap();
    let spans: Vec<_> = spans.iter().map(|it| (it.checkpoints[0].last, it.newest.last)).collect();
    assert_eq!((spans, missing.len()), (vec![(1, 3), (7, 9)], 2));
    for checkpoint in scene.line.checkpoints().await.unwrap() {
        assert_eq!(scene.line.check(&checkpoint, 9).await.is_ok(), checkpoint.last == 7);
    }
}

#[tokio::test]
async fn pruning_leaves_every_state_since_its_time_and_the_proven_one() {
    let mut scene = Scene::new().await;
    for first in [2, 6, 10] {
        scene.folder = Name::at(&mark(first - 1), 1);
        scene.piece(first, first + 3).await;
        scene.checkpoint(first + 2).await;
    }
    scene.label(HistoryIdentity::default()).await;
    // The wall clock is ahead.
    scene.prune(i64::MAX, 1000, 12).await;
    assert_eq!(scene.at(1000).await, Some(2));
    scene.prune(9000, u64::MAX, 12).await;
    assert_eq!([scene.at(7000).await, scene.at(9000).await], [None, Some(10)]);
    assert_eq!(scene.line.names(timeline::LOG).await.unwrap().len(), 2);
    scene.prune(i64::MAX, u64::MAX, 8).await;
    assert_eq!(scene.line.checkpoints().await.unwrap().len(), 2);
    let old = scene.line.clone();
    scene.line = Line::new(&old.target, ClusterId(7), &mark(50), 10);
    scene.checkpoint(50).await;
    scene.label(HistoryIdentity::default()).await;
    scene.prune(i64::MAX, u64::MAX, 50).await;
    assert_eq!(Line::all(&old.target, ClusterId(7)).await.unwrap().len(), 1);
    assert_eq!(scene.revision(Goal::Newest).await, 51);
}
