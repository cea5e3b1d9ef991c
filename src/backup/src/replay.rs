//! Restore: imports a checkpoint and replays the log entries after it.

use futures::{Stream, StreamExt, stream};
use prost::Message;
use tokio_util::task::AbortOnDropHandle;

use super::{BackupStore, Error, ReplayRange, RestorePlan, RestoreTarget, entries};
use orrery_concurrency::panics::contain;
use orrery_proto::care::{BackupChunk, BackupPart, Mark};
use orrery_raft::{Formats, decode_entry};
use orrery_raft_log::Entry;
use orrery_state_machine::{ApplyResult, Position, StateMachine};
use orrery_storage::{MemoryBudget, Scope, Storage, off_thread};

/// Limits on the objects that are prefetched.
const PREFETCH_OBJECTS: usize = 32;
const PREFETCH_BYTES: usize = 32 << 20;

/// Size of a checkpoint's parts.
const PART_BYTES: u64 = 8 << 20;

/// Largest memory budget of a store while it is restored.
const BUDGET_BYTES: usize = 384 << 20;

/// A store that holds a state restored from the backup.
pub struct Restore {
    storage: Storage,
    /// The position restored so far.
    pub reached: Mark,
    /// The index of `reached`, without the timestamps of an idle cluster at the end.
    pub last_change: u64,
    /// Descriptions of lost data after `reached` that may belong to the target.
    pub missing: Vec<String>,
    /// Errors of later checkpoints that were skipped.
    pub skipped: Vec<Error>,
}

impl Restore {
    /// Executes `plan`, replacing all contents of `storage`. If a checkpoint is corrupt, falls back
    /// to an earlier one, which yields the same state. Calls `progress` with the size of each
    /// completed object.
    ///
    /// # Errors
    /// Fails if a required object cannot be read or `storage` cannot be written.
    pub async fn run(
        plan: &RestorePlan,
        storage: Storage,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Restore, Error> {
        let target = match plan.range.target {
            target @ RestoreTarget::Revision(_) => target,
            RestoreTarget::Latest | RestoreTarget::Index(_) => {
                RestoreTarget::Index(plan.range.end.index)
            }
        };
        let (mut earlier, mut skipped) = (None, plan.skipped.clone());
        loop {
            let attempt = earlier.as_ref().unwrap_or(plan);
            let lost = match Restore::import(attempt, storage.clone(), progress).await {
                Ok(mut restore) => {
                    restore.missing = [plan, attempt].map(|p| p.range.missing.clone()).concat();
                    restore.missing.sort();
                    restore.missing.dedup();
                    restore.replay(&attempt.range, progress, &mut |_, _| ()).await?;
                    return Ok(Restore { skipped, ..restore });
                }
                Err(error) if error.is_object_lost() => error,
                Err(error) => return Err(error),
            };
            skipped.push(lost.clone());
            let before = attempt.checkpoint.index;
            earlier = Some(RestorePlan::find(plan.timeline(), target, before).await?.ok_or(lost)?);
        }
    }

    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Imports the checkpoint without replaying the log.
    pub async fn import(
        plan: &RestorePlan,
        storage: Storage,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Restore, Error> {
        // Earlier releases uploaded the credentials of source clusters.
        let storage = storage.with_scope(Scope::Backup);
        limit_memory(&storage).await?;
        let (manifest, mut import) = (&plan.manifest, storage.begin_import()?);
        let mut parts =
            prefetch::<BackupPart>(&plan.timeline().store, manifest.parts.clone(), PART_BYTES);
        while let Some(part) = parts.next().await {
            let chunks = part?.chunks;
            progress(chunks.iter().map(|chunk| chunk.len() as u64).sum());
            let write =
                move || chunks.into_iter().try_for_each(|c| import.chunk(c)).map(|()| import);
            import = off_thread(write).await?;
        }
        let membership = manifest.membership_from.map(|at| (at.id(), manifest.membership.clone()));
        let position = Position { applied: manifest.mark.map(|mark| mark.id()), membership };
        off_thread(move || import.finish(&position)).await?;
        limit_memory(&storage).await?;
        let reached = manifest.mark.unwrap_or_default();
        Ok(Restore {
            storage,
            reached,
            last_change: reached.index,
            missing: Vec::new(),
            skipped: Vec::new(),
        })
    }

    /// Replays `range`. Calls `on_apply` with the result and timestamp of each entry.
    ///
    /// # Errors
    /// Fails with [`Error::NotFound`], naming the last state reached, if the replay falls short.
    pub async fn replay(
        &mut self,
        range: &ReplayRange,
        progress: &mut (dyn FnMut(u64) + Send),
        on_apply: &mut (dyn FnMut(&ApplyResult, i64) + Send),
    ) -> Result<(), Error> {
        let (mut machine, mut lost) =
            (StateMachine::open(self.storage.clone())?.read_by(Some(0)), None);
        let limit = if let RestoreTarget::Revision(rev) = range.target { rev } else { i64::MAX };
        let paths = range.chunks.iter().map(|(_, path)| path.clone()).collect();
        let largest = range.chunks.iter().map(|(name, _)| name.bytes).fold(1, u64::max);
        let mut chunks = prefetch::<BackupChunk>(&range.timeline.store, paths, largest);
        let mut end = range.end.index;
        for (name, path) in &range.chunks {
            let chunk = match chunks.next().await {
                Some(Err(error)) if error.is_object_lost() => {
                    lost = lost.or(Some(error));
                    continue;
                }
                Some(chunk) if self.reached.index < end => chunk?,
                Some(_) | None => break,
            };
            let (marks, entries) = (entries::marks(&chunk), self.unapplied(&chunk, end));
            let (path, count) = (path.clone(), entries.len());
            let (applied, batch);
            (applied, machine, batch) =
                off_thread(move || (apply(&mut machine, &entries, limit, &path), machine, entries))
                    .await;
            let applied = applied?;
            let change = batch[..applied.len()].iter().rfind(|e| !entries::is_timestamp(e));
            self.last_change = change.map_or(self.last_change, |entry| entry.id.index);
            for entry in &applied {
                let index = self.reached.index + 1;
                let mark = marks.get(marks.partition_point(|mark| mark.index < index));
                let (revision, unix_ms) =
                    (entry.revision.get(), mark.map_or(name.unix_ms, |m| m.unix_ms));
                (self.reached, lost) = (Mark { index, revision, unix_ms, ..self.reached }, None);
                on_apply(entry, unix_ms);
            }
            self.reached =
                machine.position().applied.map_or(self.reached, |id| self.reached.with_id(id));
            if applied.len() < count {
                end = self.reached.index;
            }
            progress(name.bytes);
        }
        let reason = || lost.map_or("the log has a gap".to_owned(), |lost| lost.to_string());
        self.finish(range.target, (self.reached.index < end).then(reason))
    }

    /// Checks that `target` was reached. `gap` is the reason that replay stopped early, if it did.
    fn finish(&mut self, target: RestoreTarget, gap: Option<String>) -> Result<(), Error> {
        let (reached, revision) = (self.reached, self.reached.revision);
        let reason = match (target, gap) {
            (RestoreTarget::Revision(wanted), gap) if wanted == revision => {
                self.missing.extend(gap);
                return Ok(());
            }
            (_, Some(gap)) => gap,
            // A standby's copy and a forced recovery both skip revisions.
            (RestoreTarget::Revision(_), None) => format!("{target} is not in the backup"),
            (RestoreTarget::Latest | RestoreTarget::Index(_), None) => return Ok(()),
        };
        Err(Error::NotFound(format!(
            "{reason}; {reached} is the last before that, and can be restored with --to {revision}"
        )))
    }

    /// Returns the entries of `chunk` after the last applied one, up to `end`. Returns none if the
    /// chunk does not connect to that entry.
    fn unapplied(&self, chunk: &BackupChunk, end: u64) -> Vec<Entry> {
        let entries = entries::from_chunk(chunk).take_while(|entry| entry.id.index <= end);
        match self.reached.id() {
            last if last == chunk.after.unwrap_or_default().id() => entries.collect(),
            last => entries.skip_while(|entry| entry.id != last).skip(1).collect(),
        }
    }
}

/// Leaves most of the memory to the member, which may be serving from its own store.
async fn limit_memory(storage: &Storage) -> Result<(), Error> {
    let budget = MemoryBudget::fixed(BUDGET_BYTES.min(orrery_memory::target() / 8) as u64);
    let storage = storage.clone();
    Ok(off_thread(move || storage.set_memory_budget(budget)).await?)
}

/// Yields objects in order. Each download is a task, so it overlaps with storing earlier objects.
fn prefetch<M: Message + Default + 'static>(
    store: &BackupStore,
    paths: Vec<String>,
    largest_bytes: u64,
) -> impl Stream<Item = Result<M, Error>> + Unpin + use<M> {
    let bytes = PREFETCH_BYTES.min(orrery_memory::target() / 32);
    let depth = (bytes / largest_bytes as usize).clamp(1, PREFETCH_OBJECTS);
    let store = store.clone();
    let fetch = move |path: String| {
        let store = store.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let read = contain(store.get(&path)).await;
            read.unwrap_or_else(|panic| Err(Error::Unreachable(panic.to_string())))
        }))
    };
    let join_err = |error: tokio::task::JoinError| Err(Error::Unreachable(error.to_string()));
    stream::iter(paths).map(fetch).buffered(depth).map(move |done| done.unwrap_or_else(join_err))
}

/// Applies entries of the chunk at `path`, stopping before the revision exceeds `limit`.
fn apply(
    machine: &mut StateMachine,
    entries: &[Entry],
    limit: i64,
    path: &str,
) -> Result<Vec<ApplyResult>, Error> {
    let formats = Formats::default();
    let decoded = entries.iter().map(|entry| decode_entry(entry.clone(), &formats));
    let decoded =
        decoded.collect::<Result<_, _>>().map_err(|_| Error::NewerFormat(path.to_owned()))?;
    let (mut applied, end) = machine.apply_up_to(decoded, limit)?;
    if let Some(end) = end {
        applied.append(&mut apply(machine, &entries[applied.len()..end], limit, path)?);
    }
    Ok(applied)
}
