//! Checkpoint uploads. A checkpoint is due once the log since the last one has outgrown it.

use std::convert::Infallible;

use tokio::sync::mpsc;
use tracing::info;

use super::{Of, Shipper, log_chunks::cost};
use crate::{
    backup::{Error, Name},
    storage::{self, Scope, Snapshot, spawn_off_thread, yield_cpu},
};
use base::proto::care::{BackupCheckpoint, BackupPart, Mark};

/// Number of 1 MiB export chunks per part.
const PART_CHUNKS: usize = 8;

/// Attempts per part before the checkpoint is abandoned, because its snapshot pins old rows.
const PART_ATTEMPTS: usize = 8;

impl Shipper<'_> {
    pub(super) async fn keep_checkpoints(&self) -> Infallible {
        let progress = &self.care.0.backup;
        let last = progress.borrow().checkpoint;
        let mut counted = progress.borrow().cost;
        let mut inherited = 0;
        if let Some(last) = last {
            let names =
                self.until_done(Of::Checkpoints, || self.line.pieces_after(last.index)).await;
            inherited = names.iter().map(|name| cost(name.bytes)).sum();
        }
        let least = self.care.parts().settings.backup_checkpoint_bytes;
        loop {
            let is_due = |now: &super::Progress| {
                let is_outgrown =
                    |last: Name| inherited + now.cost - counted > last.bytes.max(least);
                (now.wants_checkpoint || now.checkpoint.is_none_or(is_outgrown)).then_some(now.cost)
            };
            (counted, inherited) = (self.until(is_due).await, 0);
            let name = self.until_done(Of::Checkpoints, || self.checkpoint()).await;
            info!(revision = name.revision, bytes = name.bytes, "uploaded backup checkpoint");
            progress.send_modify(|it| (it.checkpoint, it.wants_checkpoint) = (Some(name), false));
        }
    }

    async fn checkpoint(&self) -> Result<Name, Error> {
        let (snapshot, mark) = self.care.marked_snapshot()?;
        // The state may be silently corrupt, unlike the checksummed log, whose upload continues.
        self.care.confirm_data(&mark).await.map_err(Error::Lacks)?;
        let (from, membership) = snapshot.position()?.membership.unzip();
        let of = Name::at(&mark, self.term);
        let (parts, bytes) = match self.put_parts(&of, snapshot).await {
            Ok(written) => written,
            Err(error) => {
                // Any leftovers are pruned with the next expired checkpoint.
                let _ = self.line.give_up(&of).await;
                return Err(error);
            }
        };
        let checkpoint = BackupCheckpoint {
            mark: Some(mark),
            parts,
            membership: membership.unwrap_or_default(),
            membership_from: from.map(Mark::of),
            uptime_ms: self.uptime_ms(),
        };
        let name = || of.with((of.first, of.last), bytes);
        let put = || async {
            let name = name();
            self.line.put_checkpoint(&name, checkpoint.clone()).await.map(|()| name)
        };
        some_attempts(put).await
    }

    /// Uploads the parts of `snapshot` and returns their paths and total size.
    async fn put_parts(&self, of: &Name, snapshot: Snapshot) -> Result<(Vec<String>, u64), Error> {
        let (sender, mut read) = mpsc::channel(1);
        spawn_off_thread(async move {
            let mut export = snapshot.export_of(Scope::Backup);
            loop {
                let part: Result<Vec<_>, storage::Error> =
                    yield_cpu(|| export.by_ref().take(PART_CHUNKS).collect());
                if part.as_ref().is_ok_and(Vec::is_empty) || sender.send(part).await.is_err() {
                    return;
                }
            }
        });
        let (mut paths, mut bytes) = (Vec::new(), 0);
        while let Some(chunks) = read.recv().await {
            let (part, at) = (BackupPart { chunks: chunks? }, (of, paths.len()));
            bytes += part.chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
            paths.push(some_attempts(|| self.line.put_part(at, part.clone())).await?);
        }
        Ok((paths, bytes))
    }
}

async fn some_attempts<T, F>(attempt: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    for _ in 1..PART_ATTEMPTS {
        if let Ok(done) = attempt().await {
            return Ok(done);
        }
    }
    attempt().await
}
