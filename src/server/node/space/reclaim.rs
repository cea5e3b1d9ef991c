//! Reclaiming space: that of compacted revisions, and that of the Raft log.

use std::sync::atomic::Ordering;

use tracing::warn;

use super::{Space, UNPOISONED, disk};
use crate::{
    mvcc::Head,
    node::Error,
    raft::Raft,
    storage::{self, Storage, off_thread},
};

/// Bytes of log that stay on a full disk, so that a follower that lags a little needs no snapshot.
const LOG_BYTES_KEPT: u64 = 16 << 20;

/// One part in this many of the files' size is allowed for deletion markers that are rewritten.
const MARKERS_SHARE: u64 = 16;

impl Space {
    /// Returns once compacted revisions no longer count for the quota. `false` if that can't make
    /// room, or has failed. Files are rewritten at most once for each compaction.
    pub(super) async fn reclaim_compacted(&self) -> bool {
        if self.0.disk_is_low.load(Ordering::Relaxed) || self.is_alarmed() {
            return false;
        }
        let Some(floor) = Head::read(&self.0.storage.snapshot()).ok().and_then(|it| it.floor)
        else {
            return false;
        };
        let space = self.clone();
        // A task of its own, so that it is completed if the client cancels its call.
        let reclaiming = tokio::spawn(async move {
            let _alone = space.0.reclaiming.acquire().await.map_err(|_| Error::Stopped)?;
            if *space.0.reclaimed.lock().expect(UNPOISONED) >= Some(floor) {
                return Ok(());
            }
            space.0.reader.compacted(floor).await?;
            *space.0.reclaimed.lock().expect(UNPOISONED) = Some(floor);
            let done = space.defragment().await;
            done.inspect_err(|error| warn!(%error, "could not reclaim compacted revisions"))
        });
        matches!(reclaiming.await, Ok(Ok(())))
    }

    /// Truncates the log on a full disk, as far as no connected follower needs it.
    pub(super) async fn cut_log(&self, raft: &Raft) {
        // A witness may hold the only copy of an entry.
        if raft.is_witness(raft.id()) {
            return;
        }
        let Some(excess) = raft.log().excess(LOG_BYTES_KEPT) else { return };
        let followers = raft.followers().unwrap_or_default();
        let lag = followers.values().filter(|it| it.connected).map(|it| it.lag).max();
        let upto = excess.min(raft.applied().index().saturating_sub(lag.unwrap_or(0)));
        // The purge goes only as far as the last flush; the next turn does the rest.
        raft.flush_and_purge().await;
        raft.purge(upto).await;
    }

    /// Rewriting needs room for the rows that remain, not for those that were removed.
    pub(super) async fn check_room_to_defragment(&self) -> Result<(), Error> {
        let Some(dir) = self.0.places.first() else { return Ok(()) };
        let files = self.0.storage.file_bytes();
        let Some(free) = disk::free_bytes(dir).ok().filter(|free| *free < files) else {
            return Ok(());
        };
        let storage = self.0.storage.clone();
        let needed = off_thread(move || live_bytes(&storage)).await? + files / MARKERS_SHARE;
        if free < needed {
            warn!(free, needed, "the disk has no room to rewrite the files");
            return Err(Error::NoRoomToDefragment);
        }
        Ok(())
    }
}

/// Bytes of all rows that have not been removed, before compression. Reads them all.
fn live_bytes(storage: &Storage) -> Result<u64, storage::Error> {
    let snapshot = storage.snapshot();
    snapshot.export().map(|chunk| Ok(chunk?.len() as u64)).sum()
}
