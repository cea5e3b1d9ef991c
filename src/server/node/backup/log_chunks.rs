//! Log uploads: one chunk per tick, or per several ticks if the store is slow.

use std::convert::Infallible;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::time::{Instant, sleep_until};

use super::{Of, Shipper, TICK};
use crate::{
    backup::{Error, Name, PIECES_UNDER_WAY, advance, for_backup},
    storage::off_thread,
};
use base::{
    log::Meter,
    proto::care::{BackupEntry, BackupPiece, Mark},
};

/// Maximum size of the commands in a chunk.
const PIECE_BYTES: usize = 4 << 20;

/// Matches the page size of an object store listing.
const PIECES_IN_FOLDER: usize = 1000;

/// Minimum restore cost of a chunk in bytes, which accounts for its request.
const PIECE_COST_MIN: u64 = 16 << 10;

/// Returns the restore cost of a chunk of this size.
pub(super) fn cost(bytes: u64) -> u64 {
    bytes.max(PIECE_COST_MIN)
}

/// Upload position within a directory.
#[derive(Clone, Copy)]
struct Cursor {
    end: Mark,
    pieces: usize,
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

impl Shipper<'_> {
    /// Uploads all entries after `end`. Fails only if they are no longer in the log.
    pub(super) async fn ship_pieces(&self, mut end: Mark) -> Result<Infallible, Error> {
        loop {
            let folder = Name::at(&end, self.term);
            let start = Cursor { end, pieces: 0, applied: end, due: Instant::now() };
            let cut = stream::try_unfold(start, |cursor| self.cut(cursor).boxed());
            let put = |(piece, name, end): (BackupPiece, Name, Mark)| {
                self.put(folder, name, piece).map(move |()| Ok((end, cost(name.bytes)))).boxed()
            };
            let mut shipped = cut.map_ok(put).try_buffered(PIECES_UNDER_WAY).boxed();
            while let Some((last, cost)) = shipped.try_next().await? {
                end = last;
                self.care
                    .0
                    .backup
                    .send_modify(|it| (it.shipped, it.cost) = (Some(end), it.cost + cost));
            }
        }
    }

    /// Uploads a chunk, using a fresh name for each attempt.
    async fn put(&self, folder: Name, name: Name, piece: BackupPiece) {
        let attempt = || async {
            let again = name.with((name.first, name.last), name.bytes);
            self.line.put_piece((&folder, &again), piece.clone()).await
        };
        self.until_done(Of::Pieces, attempt).await;
    }

    /// Waits for more entries and returns the next chunk with its name and end mark, or `None` if
    /// the directory is complete. A clock change gets its own directory so that readers can find
    /// it.
    async fn cut(
        &self,
        mut cursor: Cursor,
    ) -> Result<Option<((BackupPiece, Name, Mark), Cursor)>, Error> {
        let (raft, after) = (&self.care.parts().raft, cursor.end);
        if cursor.pieces == PIECES_IN_FOLDER {
            return Ok(None);
        }
        if after.index >= cursor.applied.index {
            sleep_until(cursor.due).await;
            let applied = raft.applied().wait(after.index + 1).await;
            applied.map_err(|_| Error::Unreachable("the member is stopping".to_owned()))?;
            (cursor.applied, cursor.due) = (self.care.marked_snapshot()?.1, Instant::now() + TICK);
        }
        let (log, applied) = (raft.log(), cursor.applied);
        let Batch { entries, mut end, is_clock_change } =
            off_thread(move || read(&log, after, applied.index)).await?;
        cursor.pieces = match (is_clock_change, cursor.pieces) {
            (false, count) => count + 1,
            (true, 0) => PIECES_IN_FOLDER,
            (true, _) => return Ok(None),
        };
        let known = match end.index == applied.index {
            true => Some(applied),
            false => raft.applied().timeline().up_to(end.index).filter(|it| it.index > after.index),
        };
        end.revision = known.unwrap_or(after).revision;
        let piece = BackupPiece {
            after: Some(after),
            entries,
            marks: Vec::from_iter(known.map(|mark| Mark { unix_ms: end.unix_ms, ..mark })),
            durable_index: Some(self.care.0.backup.borrow().shipped.map_or(0, |it| it.index)),
            uptime_ms: self.uptime_ms(),
        };
        let name = Name::at(&Mark { index: known.map_or(0, |it| it.index), ..end }, self.term);
        let name = name.with((after.index + 1, end.index), piece.encoded_len() as u64);
        Ok(Some(((piece, name, end), Cursor { end, ..cursor })))
    }
}

/// Reads at least one entry after `after`, and none beyond `last`.
fn read(log: &Meter, after: Mark, last: u64) -> Result<Batch, Error> {
    let entries = log.entries(after.index + 1..last + 1, PIECE_BYTES);
    let entries = entries.map_err(|error| Error::Lacks(format!("cannot read log: {error}")))?;
    if entries.first().is_none_or(|first| first.id.index != after.index + 1) {
        let revision = after.revision;
        return Err(Error::Lacks(format!("the log after revision {revision} was purged")));
    }
    let mut batch = Batch { entries: Vec::new(), end: after, is_clock_change: false };
    for entry in &entries {
        let next = advance(batch.end, entry);
        let changes = next.unix_ms < batch.end.unix_ms || next.is_timed() != batch.end.is_timed();
        if batch.is_clock_change || changes && !batch.entries.is_empty() {
            break;
        }
        batch.entries.push(for_backup(entry));
        (batch.end, batch.is_clock_change) = (next, changes);
    }
    Ok(batch)
}
