//! Backup timelines (gapless parts of a history): listing, appending and finding the end.

use std::{collections::BTreeSet, time::Duration};

use futures::future::{join_all, try_join_all};

use super::{BackupStore, Error, ObjectName, entries, name};
use orrery_proto::care::{
    BackupCheckpoint, BackupChunk, BackupEntry, BackupPart, HistoryIdentity, Mark,
};
use orrery_types::ClusterId;

/// Maximum concurrent log chunk uploads. Up to this many chunks at the end of a timeline may be
/// missing or corrupt.
pub const INFLIGHT_CHUNKS_MAX: usize = 8;

/// Maximum concurrent directory listings.
const LIST_CONCURRENCY: usize = 16;

pub(super) const HISTORY: &str = "history";
pub(super) const LOG: &str = "log";
pub(super) const CHECKPOINTS: &str = "checkpoints";
pub(super) const PARTS: &str = "parts";
pub(super) const RESTORE_TESTS: &str = "trials";

/// The name and path of a log chunk.
pub(super) type ChunkRef = (ObjectName, String);

/// Handle to one timeline in a backup store.
#[derive(Clone)]
pub struct BackupTimeline {
    pub(super) store: BackupStore,
    pub cluster: ClusterId,
    pub start_ms: i64,
    term: u64,
    /// Incarnation of the member that started the timeline. Distinguishes clusters bootstrapped
    /// with the same flags, whose IDs and terms are equal.
    pub incarnation: u64,
    /// `None` if an earlier release started the timeline or the record is lost.
    pub history: Option<HistoryIdentity>,
}

/// The end of a timeline.
#[derive(Debug, PartialEq)]
pub struct TimelineEnd {
    /// The last entry before any gap, with the last known revision.
    pub mark: Mark,
    /// The entry at `mark`, or `None` if the timeline ends with a checkpoint.
    pub entry: Option<BackupEntry>,
    /// See [`BackupChunk::uptime_ms`].
    pub uptime_ms: u64,
}

impl BackupTimeline {
    /// Creates a handle without writing any objects.
    pub fn new(store: &BackupStore, cluster: ClusterId, start: &Mark, incarnation: u64) -> Self {
        let (store, start_ms, term) = (store.clone(), start.unix_ms, start.term);
        BackupTimeline { store, cluster, start_ms, term, incarnation, history: None }
    }

    /// Returns a handle that retries each read for up to `limit` while the store is busy.
    pub fn with_retry(self, limit: Duration) -> Self {
        BackupTimeline { store: self.store.with_retry(limit, |_| ()), ..self }
    }

    /// Lists the clusters that have a timeline in the store.
    pub async fn clusters(store: &BackupStore) -> Result<Vec<ClusterId>, Error> {
        let names = store.list("").await?;
        let id = |name: &String| {
            let id = ClusterId(u64::from_str_radix(name, 16).ok()?);
            Some(id).filter(|id| *name == format!("{:016x}", id.0))
        };
        let mut clusters = Vec::new();
        for cluster in names.iter().filter_map(id) {
            if !BackupTimeline::list(store, cluster).await?.is_empty() {
                clusters.push(cluster);
            }
        }
        Ok(clusters)
    }

    /// Lists the timelines of a cluster. Within a history they are oldest first, regardless of
    /// clock errors. Omits the directories that an expired timeline has left.
    pub async fn list(store: &BackupStore, cluster: ClusterId) -> Result<Vec<Self>, Error> {
        let parse = |name: &String| {
            let (start_ms, rest) = name.split_once("-t")?;
            let (term, incarnation) = rest.split_once('-')?;
            let unix_ms = start_ms.parse().ok()?;
            let start = Mark { unix_ms, term: term.parse().ok()?, ..Mark::default() };
            Some(Self::new(store, cluster, &start, u64::from_str_radix(incarnation, 16).ok()?))
        };
        let names = store.list(&format!("{:016x}", cluster.0)).await?;
        let mut timelines = Vec::new();
        for mut timeline in names.iter().filter_map(parse) {
            timeline.history = timeline.recorded_history().await?;
            if timeline.history.is_some() || !timeline.is_empty().await? {
                timelines.push(timeline);
            }
        }
        timelines.sort_by_key(|timeline| (timeline.term, timeline.start_ms));
        Ok(timelines)
    }

    pub(super) async fn recorded_history(&self) -> Result<Option<HistoryIdentity>, Error> {
        let names = self.store.list(&format!("{}/{HISTORY}", self.name())).await?;
        Ok(names.iter().filter_map(|h| name::parse_history(h)).min_by_key(|h| h.id))
    }

    /// Records the history that this timeline belongs to.
    pub async fn put_history(&self, history: HistoryIdentity) -> Result<(), Error> {
        let path = format!("{}/{HISTORY}/{}", self.name(), name::for_history(&history));
        self.store.put(&path, history).await
    }

    pub fn name(&self) -> String {
        let BackupTimeline { cluster, start_ms, term, incarnation, .. } = self;
        format!("{:016x}/{start_ms}-t{term}-{incarnation:016x}", cluster.0)
    }

    pub(super) fn path(&self, dir: &str, name: &ObjectName) -> String {
        format!("{}/{dir}/{name}", self.name())
    }

    /// Returns the sorted names in a directory of this timeline.
    pub(super) async fn names(&self, dir: &str) -> Result<Vec<ObjectName>, Error> {
        let names = self.store.list(&format!("{}/{dir}", self.name())).await?;
        let names: BTreeSet<_> = names.iter().filter_map(|name| ObjectName::parse(name)).collect();
        Ok(names.into_iter().collect())
    }

    pub async fn checkpoints(&self) -> Result<Vec<ObjectName>, Error> {
        self.names(CHECKPOINTS).await
    }

    /// Returns the path of a checkpoint for [`BackupStore::get`].
    pub fn checkpoint_path(&self, name: &ObjectName) -> String {
        self.path(CHECKPOINTS, name)
    }

    pub async fn checkpoint(&self, name: &ObjectName) -> Result<BackupCheckpoint, Error> {
        self.store.get(&self.checkpoint_path(name)).await
    }

    pub async fn last_restore_test(&self) -> Result<Option<ObjectName>, Error> {
        Ok(self.names(RESTORE_TESTS).await?.pop())
    }

    /// Returns the sorted log chunks of a directory, with their paths.
    pub(super) async fn chunks(&self, dir: &ObjectName) -> Result<Vec<ChunkRef>, Error> {
        let dir = format!("{LOG}/{dir}");
        let names = self.names(&dir).await?;
        Ok(names.into_iter().map(|name| (name, self.path(&dir, &name))).collect())
    }

    /// Returns the sorted log directories up to the last one that has chunks, and its chunks.
    pub(super) async fn log_dirs(&self) -> Result<(Vec<ObjectName>, Vec<ChunkRef>), Error> {
        let mut dirs = self.names(LOG).await?;
        while let Some(dir) = dirs.last() {
            let chunks = self.chunks(dir).await?;
            if !chunks.is_empty() {
                return Ok((dirs, chunks));
            }
            dirs.pop();
        }
        Ok(Default::default())
    }

    /// Reads the last chunks of a timeline. Removes those that are missing or corrupt from `chunks`
    /// and returns them with their errors.
    pub(super) async fn verify_tail(
        &self,
        chunks: &mut Vec<ChunkRef>,
    ) -> Result<Vec<(ObjectName, Error)>, Error> {
        let firsts: BTreeSet<u64> = chunks.iter().map(|(name, _)| name.first).collect();
        let from = firsts.into_iter().nth_back(INFLIGHT_CHUNKS_MAX - 1).unwrap_or(0);
        let last = chunks.split_off(chunks.partition_point(|(name, _)| name.first < from));
        let read = join_all(last.iter().map(|(_, path)| self.store.get::<BackupChunk>(path))).await;
        let mut lost = Vec::new();
        for (chunk, read) in last.into_iter().zip(read) {
            match read {
                Ok(_) => chunks.push(chunk),
                Err(error) if error.is_object_lost() => lost.push((chunk.0, error)),
                Err(error) => return Err(error),
            }
        }
        Ok(lost)
    }

    /// Returns the end of the timeline, or `None` if it is empty. Relies on a directory being
    /// started only after all earlier chunks are uploaded.
    pub async fn end(&self) -> Result<Option<TimelineEnd>, Error> {
        for dir in self.names(LOG).await?.iter().rev() {
            let mut chunks = self.chunks(dir).await?;
            self.verify_tail(&mut chunks).await?;
            if let Some((name, path)) = last_contiguous(dir.last, &chunks) {
                let chunk: BackupChunk = self.store.get(path).await?;
                let last = entries::from_chunk(&chunk).last();
                let last = last.ok_or_else(|| Error::Corrupt(path.clone()))?;
                let stamp = entries::marks(&chunk).pop().unwrap_or_default();
                let stamp = if stamp.index == last.id.index { stamp } else { stamp.untimed() };
                let mark = Mark { revision: name.revision, ..stamp.with_id(last.id) };
                let entry = Some(entries::for_backup(&last));
                return Ok(Some(TimelineEnd { mark, entry, uptime_ms: chunk.uptime_ms }));
            }
        }
        let Some(name) = self.checkpoints().await?.pop() else { return Ok(None) };
        let BackupCheckpoint { mark, uptime_ms, .. } = self.checkpoint(&name).await?;
        Ok(mark.map(|mark| TimelineEnd { mark, entry: None, uptime_ms }))
    }

    /// Returns whether the timeline has no log chunks and no checkpoints.
    pub async fn is_empty(&self) -> Result<bool, Error> {
        Ok(self.checkpoints().await?.is_empty() && self.log_dirs().await?.0.is_empty())
    }

    /// Returns the names of the first and last states, ignoring gaps.
    pub(super) async fn extent(&self) -> Result<(ObjectName, ObjectName), Error> {
        let (mut names, chunks) = self.log_dirs().await?;
        names.extend(chunks.into_iter().map(|(name, _)| name));
        names.extend(self.checkpoints().await?);
        names.sort_by_key(|name| name.last);
        Ok(names.first().copied().zip(names.pop()).unwrap_or_default())
    }

    /// Returns the names of the chunks that have entries after `index`.
    pub async fn chunks_after(&self, index: u64) -> Result<Vec<ObjectName>, Error> {
        let chunks = self.chunks_from(index, |_| true).await?;
        Ok(chunks.into_iter().map(|(name, _)| name).collect())
    }

    /// Like `chunks_after`, but with paths, and skips later directories that fail `is_wanted`.
    pub(super) async fn chunks_from(
        &self,
        index: u64,
        is_wanted: impl Fn(&ObjectName) -> bool,
    ) -> Result<Vec<ChunkRef>, Error> {
        let mut dirs = self.names(LOG).await?;
        let mut wanted = dirs.split_off(dirs.partition_point(|dir| dir.last <= index));
        wanted.retain(is_wanted);
        // Go back two directories with chunks: a deposed leader's may extend beyond its
        // successor's.
        let (mut chunks, mut remaining) = (Vec::new(), 2);
        while remaining > 0
            && let Some(dir) = dirs.pop()
        {
            let listed = self.chunks(&dir).await?;
            remaining -= usize::from(!listed.is_empty());
            chunks.extend(listed);
        }
        for batch in wanted.chunks(LIST_CONCURRENCY) {
            let listings: Vec<_> = batch.iter().map(|dir| self.chunks(dir)).collect();
            chunks.extend(try_join_all(listings).await?.into_iter().flatten());
        }
        chunks.retain(|(name, _)| name.last > index);
        chunks.sort();
        Ok(chunks)
    }

    pub async fn put_chunk(
        &self,
        (dir, name): (&ObjectName, &ObjectName),
        chunk: BackupChunk,
    ) -> Result<(), Error> {
        self.store.put(&format!("{}/{name}", self.path(LOG, dir)), chunk).await
    }

    /// Uploads a part of the pending checkpoint `name` and returns the part's path.
    pub async fn put_part(
        &self,
        (name, number): (&ObjectName, usize),
        part: BackupPart,
    ) -> Result<String, Error> {
        let path = format!("{}/{number:06}-{}", self.path(PARTS, name), rand::random::<u32>());
        self.store.put(&path, part).await.map(|()| path)
    }

    /// Deletes the parts of an abandoned checkpoint.
    pub async fn delete_parts(&self, name: &ObjectName) -> Result<(), Error> {
        self.store.clear(&self.path(PARTS, name)).await
    }

    pub async fn put_checkpoint(
        &self,
        name: &ObjectName,
        checkpoint: BackupCheckpoint,
    ) -> Result<(), Error> {
        self.store.put(&self.checkpoint_path(name), checkpoint).await
    }

    pub async fn put_restore_test(&self, name: &ObjectName) -> Result<(), Error> {
        self.store.put(&self.path(RESTORE_TESTS, name), name.mark()).await
    }
}

/// Returns the last chunk that is contiguous with `index`. `chunks` must be sorted.
pub(super) fn last_contiguous(mut index: u64, chunks: &[ChunkRef]) -> Option<&ChunkRef> {
    let mut furthest = None;
    for chunk in chunks {
        if chunk.0.first <= index + 1 && chunk.0.last > index {
            (index, furthest) = (chunk.0.last, Some(chunk));
        }
    }
    furthest
}
