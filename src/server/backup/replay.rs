//! Restore: imports a checkpoint and replays the log entries after it.

use futures::{Stream, StreamExt, stream};
use prost::Message;
use tokio_util::task::AbortOnDropHandle;

use super::{Error, Goal, Plan, Stretch, Target, entries};
use crate::{
    raft::{Formats, decode_logged},
    state_machine::{Applied, Position, StateMachine},
    storage::{Scope, Storage, off_thread},
};
use base::{
    log::Entry,
    panics::contain,
    proto::care::{BackupPart, BackupPiece, Mark},
};

/// Number of objects to prefetch. Parts are 8 MiB; log chunks are at most 4 MiB and usually tiny.
const PARTS_AHEAD: usize = 4;
const PIECES_AHEAD: usize = 32;

/// A store that holds a state restored from the backup.
pub struct Restoration {
    storage: Storage,
    /// The position restored so far.
    pub reached: Mark,
    /// Descriptions of lost data after `reached` that may belong to the target.
    pub missing: Vec<String>,
    /// Errors of later checkpoints that were skipped.
    pub skipped: Vec<Error>,
}

impl Restoration {
    /// Executes `plan`, replacing all contents of `storage`. If a checkpoint is corrupt, falls back
    /// to an earlier one, which yields the same state. Calls `progress` with the size of each
    /// completed object.
    ///
    /// # Errors
    /// Fails if a required object cannot be read or `storage` cannot be written.
    pub async fn of(
        plan: &Plan,
        storage: Storage,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Restoration, Error> {
        let goal = match plan.stretch.goal {
            goal @ Goal::Revision(_) => goal,
            Goal::Newest | Goal::Index(_) => Goal::Index(plan.stretch.end.index),
        };
        let (mut earlier, mut skipped) = (None, plan.skipped.clone());
        loop {
            let tried = earlier.as_ref().unwrap_or(plan);
            let lost = match Restoration::import(tried, storage.clone(), progress).await {
                Ok(mut made) => {
                    made.missing = [plan, tried].map(|it| it.stretch.missing.clone()).concat();
                    made.missing.sort();
                    made.missing.dedup();
                    made.replay(&tried.stretch, progress, &mut |_, _| ()).await?;
                    return Ok(Restoration { skipped, ..made });
                }
                Err(error) if error.is_loss() => error,
                Err(error) => return Err(error),
            };
            skipped.push(lost.clone());
            earlier =
                Some(Plan::within(plan.line(), goal, tried.checkpoint.index).await?.ok_or(lost)?);
        }
    }

    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Imports the checkpoint without replaying the log.
    pub async fn import(
        plan: &Plan,
        storage: Storage,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Restoration, Error> {
        // Earlier releases uploaded the credentials of source clusters.
        let storage = storage.limited_to(Scope::Backup);
        let (content, mut import) = (&plan.content, storage.begin_import()?);
        let mut parts =
            fetched::<BackupPart>(&plan.line().target, content.parts.clone(), PARTS_AHEAD);
        while let Some(part) = parts.next().await {
            let chunks = part?.chunks;
            progress(chunks.iter().map(|chunk| chunk.len() as u64).sum());
            let store =
                move || chunks.into_iter().try_for_each(|it| import.chunk(it)).map(|()| import);
            import = off_thread(store).await?;
        }
        let position = Position {
            applied: content.mark.map(|mark| mark.id()),
            membership: content.membership_from.map(|from| (from.id(), content.membership.clone())),
        };
        off_thread(move || import.finish(&position)).await?;
        let reached = content.mark.unwrap_or_default();
        Ok(Restoration { storage, reached, missing: Vec::new(), skipped: Vec::new() })
    }

    /// Replays `range`. Calls `on_apply` with the result and timestamp of each entry.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`], naming the last state reached, if the replay falls short.
    pub async fn replay(
        &mut self,
        stretch: &Stretch,
        progress: &mut (dyn FnMut(u64) + Send),
        seen: &mut (dyn FnMut(&Applied, i64) + Send),
    ) -> Result<(), Error> {
        let (mut machine, mut lost) = (StateMachine::open(self.storage.clone())?, None);
        let limit = if let Goal::Revision(revision) = stretch.goal { revision } else { i64::MAX };
        let paths = stretch.pieces.iter().map(|(_, path)| path.clone()).collect();
        let mut pieces = fetched::<BackupPiece>(&stretch.line.target, paths, PIECES_AHEAD);
        let mut end = stretch.end.index;
        for (name, path) in &stretch.pieces {
            let piece = match pieces.next().await {
                Some(Err(error)) if error.is_loss() => {
                    lost = lost.or(Some(error));
                    continue;
                }
                Some(piece) if self.reached.index < end => piece?,
                Some(_) | None => break,
            };
            let (marks, entries) = (entries::marks(&piece), self.following(&piece, end));
            let (path, count) = (path.clone(), entries.len());
            let applied;
            (applied, machine) =
                off_thread(move || (apply(&mut machine, &entries, limit, &path), machine)).await;
            let applied = applied?;
            for entry in &applied {
                let index = self.reached.index + 1;
                let mark = marks.get(marks.partition_point(|mark| mark.index < index));
                let (revision, unix_ms) =
                    (entry.revision.get(), mark.map_or(name.unix_ms, |it| it.unix_ms));
                (self.reached, lost) = (Mark { index, revision, unix_ms, ..self.reached }, None);
                seen(entry, unix_ms);
            }
            self.reached =
                machine.position().applied.map_or(self.reached, |id| self.reached.moved_to(id));
            if applied.len() < count {
                end = self.reached.index;
            }
            progress(name.bytes);
        }
        let why = || lost.map_or("the log has a gap".to_owned(), |lost| lost.to_string());
        self.conclude(stretch.goal, (self.reached.index < end).then(why))
    }

    /// Checks that `target` was reached. `gap` is the reason that replay stopped early, if it did.
    fn conclude(&mut self, goal: Goal, gap: Option<String>) -> Result<(), Error> {
        let (reached, revision) = (self.reached, self.reached.revision);
        let why = match (goal, gap) {
            (Goal::Revision(wanted), gap) if wanted == revision => {
                self.missing.extend(gap);
                return Ok(());
            }
            (_, Some(gap)) => gap,
            // A standby's copy and a forced recovery both skip revisions.
            (Goal::Revision(_), None) => format!("{goal} is not in the backup"),
            (Goal::Newest | Goal::Index(_), None) => return Ok(()),
        };
        Err(Error::Lacks(format!(
            "{why}; {reached} is the last before that, and can be restored with --to {revision}"
        )))
    }

    /// Returns the entries of `chunk` after the last applied one, up to `end`. Returns none if the
    /// chunk does not connect to that entry.
    fn following(&self, piece: &BackupPiece, end: u64) -> Vec<Entry> {
        let entries = entries::of_piece(piece).take_while(|entry| entry.id.index <= end);
        match self.reached.id() {
            last if last == piece.after.unwrap_or_default().id() => entries.collect(),
            last => entries.skip_while(|entry| entry.id != last).skip(1).collect(),
        }
    }
}

/// Yields objects in order. Each download is a task, so it overlaps with storing earlier objects.
fn fetched<M: Message + Default + 'static>(
    target: &Target,
    paths: Vec<String>,
    ahead: usize,
) -> impl Stream<Item = Result<M, Error>> + Unpin + use<M> {
    let target = target.clone();
    let fetch = move |path: String| {
        let target = target.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let read = contain(target.get(&path)).await;
            read.unwrap_or_else(|panic| Err(Error::Unreachable(panic.to_string())))
        }))
    };
    let ended = |error: tokio::task::JoinError| Err(Error::Unreachable(error.to_string()));
    stream::iter(paths).map(fetch).buffered(ahead).map(move |done| done.unwrap_or_else(ended))
}

/// Applies entries of the chunk at `path`, stopping before the revision exceeds `limit`.
fn apply(
    machine: &mut StateMachine,
    entries: &[Entry],
    limit: i64,
    path: &str,
) -> Result<Vec<Applied>, Error> {
    let formats = Formats::default();
    let decoded = entries.iter().map(|entry| decode_logged(entry.clone(), &formats));
    let decoded = decoded.collect::<Result<_, _>>().map_err(|_| Error::Newer(path.to_owned()))?;
    machine
        .apply_up_to(decoded, limit)?
        .or_else(|count| apply(machine, &entries[..count], limit, path))
}
