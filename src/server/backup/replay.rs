//! Making a state: a checkpoint is imported, and the entries after it are applied.

use futures::{Stream, StreamExt, stream};
use prost::Message;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::{Error, Goal, Plan, Stretch, Target};
use crate::{
    raft::{Formats, decode_logged},
    state_machine::{Applied, Position, StateMachine},
    storage::{Storage, off_thread},
};
use base::{
    log::{Entry, EntryKind},
    proto::{
        care::{BackupPart, BackupPiece},
        mark::time,
    },
    types::LogId,
};

/// Objects that are fetched ahead: parts have 8 MiB, pieces 4 MiB at most and mostly next to none.
const PARTS_AHEAD: usize = 4;
const PIECES_AHEAD: usize = 32;

/// A store that has a state of the backup.
pub struct Restoration {
    storage: Storage,
}

impl Restoration {
    /// Fills a store, which is replaced as a whole. If a checkpoint turns out damaged, an earlier
    /// one leads to the same state. `progress` is told the bytes of each object that is done.
    ///
    /// # Errors
    /// An object that is needed can't be had, or the store can't be written.
    pub async fn of(
        plan: &Plan,
        storage: Storage,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Restoration, Error> {
        let restoration = Restoration { storage };
        let goal = match plan.stretch.goal {
            goal @ Goal::Revision(_) => goal,
            _ => Goal::Index(plan.stretch.end.index),
        };
        let mut earlier = None;
        loop {
            let plan = earlier.as_ref().unwrap_or(plan);
            let lost = match restoration.import(plan, progress).await {
                Ok(()) => {
                    restoration.replay(&plan.stretch, progress, &mut |_, _| ()).await?;
                    return Ok(restoration);
                }
                Err(error) if error.is_loss() => error,
                Err(error) => return Err(error),
            };
            warn!(error = %lost, "a checkpoint of the backup cannot be read");
            earlier =
                Some(Plan::within(plan.line(), goal, plan.checkpoint.index).await?.ok_or(lost)?);
        }
    }

    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// The checkpoint alone.
    pub async fn import(
        &self,
        plan: &Plan,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(), Error> {
        let (content, mut import) = (&plan.content, self.storage.begin_import()?);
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
        Ok(off_thread(move || import.finish(&position)).await?)
    }

    /// An empty one, for [`Restoration::import`].
    pub fn empty(storage: Storage) -> Restoration {
        Restoration { storage }
    }

    /// Goes on to a later state. `seen` is told what each entry did, and by when.
    ///
    /// # Errors
    /// [`Error::Lacks`] says how far it has come.
    pub async fn replay(
        &self,
        stretch: &Stretch,
        progress: &mut (dyn FnMut(u64) + Send),
        seen: &mut (dyn FnMut(&Applied, i64) + Send),
    ) -> Result<(), Error> {
        let (mut machine, mut lost) = (StateMachine::open(self.storage.clone())?, None);
        let revision =
            if let Goal::Revision(revision) = stretch.goal { revision } else { i64::MAX };
        let (until, mut known_ms) = ((stretch.end.index, revision), 0);
        let paths = stretch.pieces.iter().map(|(_, path)| path.clone()).collect();
        let mut pieces = fetched::<BackupPiece>(&stretch.line.target, paths, PIECES_AHEAD);
        for (name, path) in &stretch.pieces {
            let piece = match pieces.next().await {
                Some(Err(error)) if error.is_loss() => {
                    lost = lost.or(Some(error));
                    continue;
                }
                Some(piece) if left(&machine, until) > 0 => piece?,
                Some(_) | None => break,
            };
            let (marks, entries) = (piece.marks.clone(), following(&machine, piece));
            let first = entries.first().map_or(u64::MAX, |entry| entry.id.index);
            let (path, applied) = (
                path.clone(),
                off_thread(move || (apply(&mut machine, entries, until), machine)).await,
            );
            machine = applied.1;
            for (at, applied) in
                applied.0.map_err(|error| error.unwrap_or(Error::Newer(path)))?.iter().enumerate()
            {
                let mark = marks.iter().find(|mark| mark.index >= first + at as u64);
                (known_ms, lost) = (mark.map_or(name.unix_ms, |mark| mark.unix_ms), None);
                seen(applied, known_ms);
            }
            progress(name.bytes);
        }
        if left(&machine, until) == 0 {
            return Ok(());
        }
        let why = lost.map_or("the log has a gap".to_owned(), |lost| lost.to_string());
        let when = if known_ms > 0 { format!(" of {}", time(known_ms)) } else { String::new() };
        let reached = machine.revision();
        Err(Error::Lacks(format!(
            "{why}; revision {reached}{when} is the last before that, and can be restored with --to {reached}"
        )))
    }
}

/// Objects in their order. Each is fetched by a task, and so while others are being stored.
fn fetched<M: Message + Default + 'static>(
    target: &Target,
    paths: Vec<String>,
    ahead: usize,
) -> impl Stream<Item = Result<M, Error>> + Unpin + use<M> {
    let target = target.clone();
    let fetch = move |path: String| {
        let target = target.clone();
        AbortOnDropHandle::new(tokio::spawn(async move { target.get(&path).await }))
    };
    let ended = |error: tokio::task::JoinError| Err(Error::Unreachable(error.to_string()));
    stream::iter(paths).map(fetch).buffered(ahead).map(move |done| done.unwrap_or_else(ended))
}

/// How many entries can be applied at least, up to an index and a revision: hardly any makes more
/// than one.
fn left(machine: &StateMachine, (index, revision): (u64, i64)) -> u64 {
    let entries = index.saturating_sub(machine.position().applied.map_or(0, |id| id.index));
    entries.min(u64::try_from(revision - machine.revision().get()).unwrap_or(0))
}

/// The entries of a piece after the one that was applied last; none if it does not have that.
fn following(machine: &StateMachine, piece: BackupPiece) -> Vec<Entry> {
    let after = piece.after.unwrap_or_default().id();
    let entries = piece.entries.into_iter().zip(after.index + 1..).map(|(entry, index)| {
        let kinds = [EntryKind::Blank, EntryKind::Membership];
        let kind = kinds.into_iter().find(|kind| *kind as u32 == entry.kind);
        let id = LogId { term: entry.term, node: entry.node, index };
        Entry { id, kind: kind.unwrap_or(EntryKind::Command), payload: entry.payload }
    });
    match machine.position().applied {
        Some(last) if last == after => entries.collect(),
        last => entries.skip_while(|entry| Some(entry.id) != last).skip(1).collect(),
    }
}

/// The error is `None` for a command that this release does not know.
fn apply(
    machine: &mut StateMachine,
    entries: Vec<Entry>,
    until: (u64, i64),
) -> Result<Vec<Applied>, Option<Error>> {
    let (mut entries, mut applied, formats) = (entries.into_iter(), Vec::new(), Formats::default());
    loop {
        let batch =
            entries.by_ref().take(usize::try_from(left(machine, until)).unwrap_or(usize::MAX));
        let batch: Vec<_> = batch
            .map(|entry| decode_logged(entry, &formats))
            .collect::<Result<_, _>>()
            .map_err(|_| None)?;
        if batch.is_empty() {
            return Ok(applied);
        }
        applied.extend(machine.apply(batch).map_err(|error| Some(error.into()))?);
    }
}
