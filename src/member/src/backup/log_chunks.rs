//! Log uploads: one chunk per tick, or per several ticks if the store is slow.

use std::convert::Infallible;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::time::{Instant, sleep_until};

use super::{TICK, UploadKind, Uploader};
use orrery_backup::{Error, INFLIGHT_CHUNKS_MAX, ObjectName, advance, for_backup};
use orrery_proto::care::{BackupChunk, BackupEntry, Mark};
use orrery_raft_log::LogReader;
use orrery_storage::off_thread;

/// Maximum size of the commands in a chunk.
const CHUNK_BYTES_MAX: usize = 4 << 20;

/// Matches the page size of an object store listing.
const CHUNKS_PER_DIR: usize = 1000;

/// Minimum restore cost of a chunk in bytes, which accounts for its request.
const CHUNK_COST_MIN: u64 = 16 << 10;

/// Returns the restore cost of a chunk of this size.
pub(super) fn cost(bytes: u64) -> u64 {
    bytes.max(CHUNK_COST_MIN)
}

/// Upload position within a directory.
#[derive(Clone, Copy)]
struct Cursor {
    end: Mark,
    chunks: usize,
    /// The applied state at the last tick. The next tick is at `due`.
    applied: Mark,
    due: Instant,
}

/// Consecutive entries read from the log.
struct Batch {
    entries: Vec<BackupEntry>,
    end: Mark,
    /// The batch is a single entry at which time goes backwards, or the clock becomes confirmed or
    /// unconfirmed.
    is_clock_change: bool,
}

impl Uploader<'_> {
    /// Uploads all entries after `end`. Fails only if they are no longer in the log.
    pub(super) async fn upload_log(&self, mut end: Mark) -> Result<Infallible, Error> {
        loop {
            let dir = ObjectName::at(&end, self.term);
            let start = Cursor { end, chunks: 0, applied: end, due: Instant::now() };
            let chunks = stream::try_unfold(start, |cursor| self.next_chunk(cursor).boxed());
            let put = |(chunk, name, end): (BackupChunk, ObjectName, Mark)| {
                self.put(dir, name, chunk).map(move |()| Ok((end, cost(name.bytes)))).boxed()
            };
            let mut uploads = chunks.map_ok(put).try_buffered(INFLIGHT_CHUNKS_MAX).boxed();
            while let Some((last, cost)) = uploads.try_next().await? {
                end = last;
                let progress = &self.backup.progress;
                progress.send_modify(|p| (p.uploaded, p.cost) = (Some(end), p.cost + cost));
            }
        }
    }

    /// Returns whether this member encrypts its data directory. Every chunk records that, so a
    /// change needs no new checkpoint.
    pub(super) fn is_encrypted(&self) -> bool {
        let keys = self.backup.ctx.options.keys.as_ref();
        keys.is_some_and(|keys| keys.keyring().active().is_some())
    }

    /// Uploads a chunk, using a fresh name for each attempt.
    async fn put(&self, dir: ObjectName, name: ObjectName, chunk: BackupChunk) {
        let attempt = || async {
            let fresh = name.with_range((name.first, name.last), name.bytes);
            self.timeline.put_chunk((&dir, &fresh), chunk.clone()).await
        };
        self.retry(UploadKind::Log, attempt).await;
    }

    /// Waits for more entries and returns the next chunk with its name and end mark, or `None` if
    /// the directory is complete. A clock change gets its own directory so that readers can find
    /// it.
    async fn next_chunk(
        &self,
        mut cursor: Cursor,
    ) -> Result<Option<((BackupChunk, ObjectName, Mark), Cursor)>, Error> {
        let raft = &self.backup.ctx.raft;
        let after = cursor.end;
        if cursor.chunks == CHUNKS_PER_DIR {
            return Ok(None);
        }
        if after.index >= cursor.applied.index {
            sleep_until(cursor.due).await;
            let applied = raft.applied().wait_for_change(after.index).await;
            applied.map_err(|_| Error::Unreachable("the member is stopping".to_owned()))?;
            cursor.applied = self.backup.marked_snapshot()?.1;
            cursor.due = Instant::now() + TICK;
        }
        let log = raft.log();
        let applied = cursor.applied;
        let Batch { entries, mut end, is_clock_change } =
            off_thread(move || read_batch(&log, after, applied.index)).await?;
        cursor.chunks = match (is_clock_change, cursor.chunks) {
            (false, count) => count + 1,
            (true, 0) => CHUNKS_PER_DIR,
            (true, _) => return Ok(None),
        };
        let rev_mark = if end.index == applied.index {
            Some(applied)
        } else {
            raft.applied().time_index().up_to(end.index).filter(|m| m.index > after.index)
        };
        end.revision = rev_mark.unwrap_or(after).revision;
        let chunk = BackupChunk {
            after: Some(after),
            entries,
            marks: Vec::from_iter(rev_mark.map(|mark| Mark { unix_ms: end.unix_ms, ..mark })),
            durable_index: Some(self.backup.progress.borrow().uploaded.map_or(0, |m| m.index)),
            uptime_ms: self.uptime_ms(),
            is_encrypted: Some(self.is_encrypted()),
        };
        let name =
            ObjectName::at(&Mark { index: rev_mark.map_or(0, |m| m.index), ..end }, self.term);
        let name = name.with_range((after.index + 1, end.index), chunk.encoded_len() as u64);
        Ok(Some(((chunk, name, end), Cursor { end, ..cursor })))
    }
}

/// Reads at least one entry after `after`, and none beyond `last`.
fn read_batch(log: &LogReader, after: Mark, last: u64) -> Result<Batch, Error> {
    let entries = log.entries(after.index + 1..last + 1, CHUNK_BYTES_MAX);
    let entries = entries.map_err(|error| Error::NotFound(format!("cannot read log: {error}")))?;
    if entries.first().is_none_or(|first| first.id.index != after.index + 1) {
        let revision = after.revision;
        return Err(Error::NotFound(format!("the log after revision {revision} was purged")));
    }
    let mut batch = Batch { entries: Vec::new(), end: after, is_clock_change: false };
    for entry in &entries {
        let next = advance(batch.end, entry);
        let jumps = next.unix_ms < batch.end.unix_ms || next.is_timed() != batch.end.is_timed();
        if batch.is_clock_change || jumps && !batch.entries.is_empty() {
            break;
        }
        batch.entries.push(for_backup(entry));
        (batch.end, batch.is_clock_change) = (next, jumps);
    }
    Ok(batch)
}
