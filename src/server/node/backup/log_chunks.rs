//! Shipping the log: a piece for each tick, or for several if the target is behind.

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

/// Bytes of commands in a piece, at most.
const PIECE_BYTES: usize = 4 << 20;

/// As many as one answer of an object store lists.
const PIECES_IN_FOLDER: usize = 1000;

/// What a piece costs a restore at least, in bytes: it takes a request of its own.
const PIECE_COST_MIN: u64 = 16 << 10;

/// What a piece of so many bytes costs a restore.
pub(super) fn cost(bytes: u64) -> u64 {
    bytes.max(PIECE_COST_MIN)
}

/// How far a folder has been filled.
#[derive(Clone, Copy)]
struct Cursor {
    end: Mark,
    pieces: usize,
    /// What had been applied at the last tick, and when the next one is due.
    applied: Mark,
    due: Instant,
}

/// Consecutive entries that were read from the log.
struct Batch {
    entries: Vec<BackupEntry>,
    end: Mark,
    /// It is the one entry at which the time goes back, or has become or ceased to be confirmed.
    is_clock_change: bool,
}

impl Shipper<'_> {
    /// Ships all entries after `end`, and fails only if the log no longer has them.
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

    /// Each attempt has a name of its own.
    async fn put(&self, folder: Name, name: Name, piece: BackupPiece) {
        let attempt = || async {
            let again = name.with((name.first, name.last), name.bytes);
            self.line.put_piece((&folder, &again), piece.clone()).await
        };
        self.until_done(Of::Pieces, attempt).await;
    }

    /// Waits for more entries. Returns a piece, its name and where it ends, unless the folder is
    /// complete. A change of the clock gets its own folder, by which readers find it.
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

/// One entry after a mark at least, and none beyond `last`.
fn read(log: &Meter, after: Mark, last: u64) -> Result<Batch, Error> {
    let entries = log.entries(after.index + 1..last + 1, PIECE_BYTES);
    let entries = entries.map_err(|error| Error::Lacks(format!("the log: {error}")))?;
    if entries.first().is_none_or(|first| first.id.index != after.index + 1) {
        let revision = after.revision;
        return Err(Error::Lacks(format!("the log after revision {revision} could not be kept")));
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
