//! Bulk copy: proposes the data in a source snapshot that the standby lacks.

use std::{io, sync::Arc};

use prost::Message;
use tokio::sync::mpsc;
use tracing::info;

use super::{Duty, users::users_of};
use crate::{
    etcd_format::Received,
    node::{Freshness, migration::error::Trouble},
    source_client::Link,
    storage::off_thread,
};
use base::{
    proto::connect::{CopyEnd, CopyPart, mirror::Change},
    types::Revision,
};

/// Number of 1 MiB parts per proposal batch, and also the read-ahead depth.
const PARTS_AT_ONCE: usize = 8;

impl Duty {
    pub(crate) async fn copy(&self, link: &Link) -> Result<(), Trouble> {
        self.parts.space.check_alarm(1).await?;
        info!(name = self.begun.name, "copying snapshot of source cluster");
        self.progress.send_modify(|progress| progress.copied_bytes = 0);
        let received = Arc::new(self.receive(link).await?);
        self.verify_snapshot(link, &received).await?;
        let (view, standby) = self.now(Freshness::Linearizable).await?;
        let (head, earlier) = (view.keys().revision(), standby.copy.unwrap_or_default());
        if received.floor < earlier.floor {
            return Err(Trouble::OldSnapshot);
        }
        let complete = Revision::from_wire(earlier.complete).map_or(head, |it| it.max(head));
        let attempt = self.parts.raft.applied().index().max(earlier.attempt) + 1;
        let (sender, parts) = mpsc::channel(PARTS_AT_ONCE);
        let file = received.clone();
        let reading = tokio::task::spawn_blocking(move || {
            let ours = (view.keys().snapshot(), complete);
            let mut send = |part| sender.blocking_send(part).is_ok();
            base::panics::inherit(true, || file.parts(ours, attempt, &mut send))
        });
        let parts = self.propose_parts(parts).await?;
        let revision = reading.await.map_err(io::Error::other)??;
        if revision < head.get().max(earlier.newest) {
            return Err(Trouble::OldSnapshot);
        }
        let rest = off_thread(move || Ok::<_, Trouble>((received.leases()?, users_of(&received)?)));
        let (leases, users) = rest.await?;
        self.mirror_leases(leases, Vec::new()).await?;
        self.mirror(Change::End(CopyEnd { attempt, parts, revision, users: Some(users) })).await?;
        self.progress.send_modify(|progress| {
            (progress.received_bytes, progress.copied_bytes) = (0, 0);
            progress.copies += 1;
            progress.limits.is_scanned = false;
        });
        info!(name = self.begun.name, revision, "copied snapshot of source cluster");
        Ok(())
    }

    pub(crate) async fn receive(&self, link: &Link) -> Result<Received, Trouble> {
        let dir = self.parts.dir.as_deref().ok_or(io::Error::from(io::ErrorKind::Unsupported))?;
        let told = |bytes| self.progress.send_modify(|progress| progress.received_bytes = bytes);
        let file = link.snapshot(dir, told).await??;
        let prefix = self.begun.prefix.clone();
        Ok(off_thread(move || Received::open(file, prefix)).await?)
    }

    /// Proposes all parts and returns their count.
    async fn propose_parts(&self, mut parts: mpsc::Receiver<CopyPart>) -> Result<u64, Trouble> {
        let (mut count, mut next) = (0, Vec::new());
        while parts.recv_many(&mut next, PARTS_AT_ONCE).await > 0 {
            let bytes: usize = next.iter().map(Message::encoded_len).sum();
            count += next.len() as u64;
            self.mirror_in_order(next.drain(..).map(Change::Part).collect()).await?;
            self.progress.send_modify(|progress| progress.copied_bytes += bytes as u64);
            if is_interrupted() {
                std::future::pending::<()>().await;
            }
        }
        Ok(count)
    }
}

/// Test failpoint; always false in a release build.
fn is_interrupted() -> bool {
    fail::fail_point!("copy-interrupted", |_| true);
    false
}
