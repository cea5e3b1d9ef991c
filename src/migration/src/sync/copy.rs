//! Bulk copy: proposes the data in a source snapshot that the standby lacks.

use std::{io, sync::Arc};

use prost::Message;
use tokio::sync::mpsc;
use tracing::info;

use super::{Result, SyncTask, users::users_of};
use crate::error::MigrationError;
use orrery_etcd_format::SourceSnapshot;
use orrery_proto::connect::{CopyEnd, CopyPart, mirror::Change};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_storage::off_thread;
use orrery_types::Revision;

/// Number of 1 MiB parts per proposal batch, and also the read-ahead depth.
const BATCH_PARTS: usize = 8;

/// Copies the source's snapshot.
#[derive(Clone, Copy)]
pub(crate) struct Copier<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn copier(&self) -> Copier<'_> {
        Copier { task: self }
    }
}

impl Copier<'_> {
    pub(crate) async fn copy(&self, link: &Link) -> Result<()> {
        self.task.deps.quota.check_alarm(1).await?;
        info!(name = self.task.standby.name, "copying snapshot of source cluster");
        self.task.progress.send_modify(|progress| progress.copy.copied_bytes = 0);
        let snapshot = Arc::new(self.download(link).await?);
        self.task.verifier().verify_snapshot(link, &snapshot).await?;
        let (view, standby) = self.task.state(Freshness::Linearizable).await?;
        let head = view.keys().revision();
        let prev = standby.copy.unwrap_or_default();
        if snapshot.compact_rev < prev.floor {
            return Err(MigrationError::OldSnapshot);
        }
        let complete = Revision::from_wire(prev.complete).map_or(head, |rev| rev.max(head));
        let attempt = self.task.deps.raft.applied().index().max(prev.attempt) + 1;
        let (tx, parts) = mpsc::channel(BATCH_PARTS);
        let file = snapshot.clone();
        let reader = tokio::task::spawn_blocking(move || {
            let local = (view.keys().snapshot(), complete);
            let mut send = |part| tx.blocking_send(part).is_ok();
            orrery_concurrency::panics::inherit(true, || file.send_parts(local, attempt, &mut send))
        });
        let parts = self.propose_parts(parts).await?;
        let revision = reader.await.map_err(io::Error::other)??;
        if revision < head.get().max(prev.newest) {
            return Err(MigrationError::OldSnapshot);
        }
        let meta =
            off_thread(move || Ok::<_, MigrationError>((snapshot.leases()?, users_of(&snapshot)?)));
        let (leases, users) = meta.await?;
        self.task.lease_sync().mirror_leases(leases, Vec::new()).await?;
        self.task
            .mirror(Change::End(CopyEnd { attempt, parts, revision, users: Some(users) }))
            .await?;
        self.task.progress.send_modify(|progress| {
            (progress.copy.received_bytes, progress.copy.copied_bytes) = (0, 0);
            progress.copy.attempts += 1;
            progress.follow.limits.is_scanned = false;
        });
        info!(name = self.task.standby.name, revision, "copied snapshot of source cluster");
        Ok(())
    }

    /// Proposes all parts and returns their count.
    async fn propose_parts(&self, mut parts: mpsc::Receiver<CopyPart>) -> Result<u64> {
        let mut count = 0;
        let mut batch = Vec::new();
        while parts.recv_many(&mut batch, BATCH_PARTS).await > 0 {
            let bytes: usize = batch.iter().map(Message::encoded_len).sum();
            count += batch.len() as u64;
            self.task.mirror_in_order(batch.drain(..).map(Change::Part).collect()).await?;
            self.task.progress.send_modify(|progress| progress.copy.copied_bytes += bytes as u64);
            if is_interrupted() {
                std::future::pending::<()>().await;
            }
        }
        Ok(count)
    }

    pub(crate) async fn download(self, link: &Link) -> Result<SourceSnapshot> {
        let dir =
            self.task.deps.dir.as_deref().ok_or(io::Error::from(io::ErrorKind::Unsupported))?;
        let report =
            |bytes| self.task.progress.send_modify(|progress| progress.copy.received_bytes = bytes);
        let file = link.snapshot(dir, report).await??;
        let prefix = self.task.standby.prefix.clone();
        Ok(off_thread(move || SourceSnapshot::open(file, prefix)).await?)
    }
}

/// Test failpoint; always false in a release build.
fn is_interrupted() -> bool {
    fail::fail_point!("copy-interrupted", |_| true);
    false
}
