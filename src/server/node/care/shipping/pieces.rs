//! Shipping the log: a piece for each mark, or for several if the target is behind.

use std::convert::Infallible;

use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use prost::Message;

use super::{Of, Shipper};
use crate::{
    backup::{Error, Name, PIECES_UNDER_WAY},
    storage::off_thread,
};
use base::proto::care::{BackupEntry, BackupPiece, Mark};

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

impl Shipper<'_> {
    /// Ships all entries after `end`, and fails only if the log no longer has them.
    pub(super) async fn ship_pieces(&self, mut end: Mark) -> Result<Infallible, Error> {
        loop {
            let folder = Name::at(&end, self.term);
            let cut = stream::try_unfold(end, |after| {
                self.cut(after).map_ok(|(piece, name, end)| Some(((piece, name, end), end))).boxed()
            });
            let put = |(piece, name, end): (BackupPiece, Name, Mark)| {
                self.put(folder, name, piece).map(move |()| Ok((end, cost(name.bytes)))).boxed()
            };
            let mut shipped =
                cut.take(PIECES_IN_FOLDER).map_ok(put).try_buffered(PIECES_UNDER_WAY).boxed();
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

    /// Waits for entries after this one. Returns a piece, its name, and where it ends.
    async fn cut(&self, after: Mark) -> Result<(BackupPiece, Name, Mark), Error> {
        let (timeline, log) = (&self.care.0.timeline, self.care.parts().raft.log());
        let wanted = after.index + 1..timeline.beyond(after.index).await.index + 1;
        let entries = off_thread(move || log.entries(wanted, PIECE_BYTES)).await;
        let entries = entries.map_err(|error| Error::Lacks(format!("the log: {error}")))?;
        let ends = entries.first().zip(entries.last());
        let Some((_, last)) = ends.filter(|(first, _)| first.id.index == after.index + 1) else {
            let revision = after.revision;
            return Err(Error::Lacks(format!(
                "the log after revision {revision} could not be kept"
            )));
        };
        let mut marks = timeline.between(after.index, last.id.index);
        // The last leader's clock may have been ahead.
        marks.iter_mut().for_each(|mark| mark.unix_ms = mark.unix_ms.max(after.unix_ms));
        let known = marks.last().copied().unwrap_or(after);
        let end = Mark { revision: known.revision, unix_ms: known.unix_ms, ..Mark::of(last.id) };
        // A mark that is only carried on says nothing of the entry that it now stands at.
        let name = Name::at(marks.last().unwrap_or(&Mark { index: 0, ..after }), self.term);
        let entries = entries.into_iter().map(|entry| BackupEntry {
            term: entry.id.term,
            node: entry.id.node,
            kind: entry.kind as u32,
            payload: entry.payload,
        });
        let piece = BackupPiece { after: Some(after), entries: entries.collect(), marks };
        let name = name.with((after.index + 1, end.index), piece.encoded_len() as u64);
        Ok((piece, name, end))
    }
}
