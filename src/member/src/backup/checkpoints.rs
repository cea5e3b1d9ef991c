//! Checkpoint uploads. A checkpoint is due once the log since the last one has outgrown it.

use std::{convert::Infallible, time::Duration};

use tokio::{sync::mpsc, time::sleep};
use tracing::info;

use super::{RETRY, UploadKind, Uploader, log_chunks::cost};
use orrery_backup::{Error, ObjectName};
use orrery_proto::care::{BackupCheckpoint, BackupPart, Mark};
use orrery_storage::{Scope, Snapshot, spawn_off_thread, yielding};

/// Number of 1 MiB export chunks per part.
const PART_CHUNKS: usize = 8;

/// Attempts per part before the checkpoint is abandoned, because its snapshot pins old rows.
const PART_ATTEMPTS: usize = 12;

/// The pause between these attempts doubles up to this, so that they outlast 40 s of throttling.
const PART_DELAY_MAX: Duration = Duration::from_secs(5);

impl Uploader<'_> {
    pub(super) async fn checkpoint_loop(&self) -> Infallible {
        let progress = &self.backup.progress;
        let last = progress.borrow().checkpoint;
        let mut base_cost = progress.borrow().cost;
        let mut inherited = 0;
        if let Some(last) = last {
            let list = || self.timeline.chunks_after(last.index);
            let names = self.retry(UploadKind::Checkpoints, list).await;
            inherited = names.iter().map(|name| cost(name.bytes)).sum();
        }
        let min_bytes = self.backup.ctx.settings.backup_checkpoint_bytes;
        loop {
            let is_due = |p: &super::Progress| {
                let is_outgrown =
                    |last: ObjectName| inherited + p.cost - base_cost > last.bytes.max(min_bytes);
                (p.needs_checkpoint || p.checkpoint.is_none_or(is_outgrown)).then_some(p.cost)
            };
            (base_cost, inherited) = (self.wait_for(is_due).await, 0);
            let name = self.retry(UploadKind::Checkpoints, || self.checkpoint()).await;
            info!(revision = name.revision, bytes = name.bytes, "uploaded backup checkpoint");
            progress.send_modify(|p| (p.checkpoint, p.needs_checkpoint) = (Some(name), false));
        }
    }

    async fn checkpoint(&self) -> Result<ObjectName, Error> {
        let (snapshot, mark) = self.backup.marked_snapshot()?;
        // The state may be silently corrupt, unlike the checksummed log, whose upload continues.
        self.backup.integrity.confirm_data(&mark).await.map_err(Error::NotFound)?;
        let (from, membership) = snapshot.position()?.membership.unzip();
        let dir = ObjectName::at(&mark, self.term);
        let (parts, bytes) = match self.put_parts(&dir, snapshot).await {
            Ok(written) => written,
            Err(error) => {
                // Any leftovers are pruned with the next expired checkpoint.
                let _ = self.timeline.delete_parts(&dir).await;
                return Err(error);
            }
        };
        let checkpoint = BackupCheckpoint {
            mark: Some(mark),
            parts,
            membership: membership.unwrap_or_default(),
            membership_from: from.map(Mark::from_id),
            uptime_ms: self.uptime_ms(),
            is_encrypted: Some(self.is_encrypted()),
        };
        let put = || async {
            let name = dir.with_range((dir.first, dir.last), bytes);
            self.timeline.put_checkpoint(&name, checkpoint.clone()).await.map(|()| name)
        };
        self.with_retries(put).await
    }

    /// Uploads the parts of `snapshot` and returns their paths and total size.
    async fn put_parts(
        &self,
        dir: &ObjectName,
        snapshot: Snapshot,
    ) -> Result<(Vec<String>, u64), Error> {
        let (tx, mut rx) = mpsc::channel(1);
        spawn_off_thread(async move {
            let mut export = snapshot.export_scope(Scope::Backup);
            loop {
                let part: Result<Vec<_>, orrery_storage::Error> =
                    yielding(|| export.by_ref().take(PART_CHUNKS).collect());
                if part.as_ref().is_ok_and(Vec::is_empty) || tx.send(part).await.is_err() {
                    return;
                }
            }
        });
        let mut paths = Vec::new();
        let mut bytes = 0;
        while let Some(chunks) = rx.recv().await {
            let part = BackupPart { chunks: chunks? };
            let at = (dir, paths.len());
            bytes += part.chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
            paths.push(self.with_retries(|| self.timeline.put_part(at, part.clone())).await?);
        }
        Ok((paths, bytes))
    }

    /// Uploads one object of a checkpoint. Its failures are reported until it succeeds, and those
    /// of an abandoned checkpoint until a whole one does.
    async fn with_retries<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let kind = UploadKind::Checkpoints;
        let mut delay = RETRY;
        let was_healthy = self.backup.progress.borrow().errors[kind as usize].is_empty();
        let mut outcome = attempt().await;
        for _ in 1..PART_ATTEMPTS {
            let Err(error) = &outcome else { break };
            self.backup.record_result(kind, Err(error));
            sleep(delay).await;
            (delay, outcome) = ((delay * 2).min(PART_DELAY_MAX), attempt().await);
        }
        if was_healthy && outcome.is_ok() {
            self.backup.record_result(kind, Ok(()));
        }
        outcome
    }
}
