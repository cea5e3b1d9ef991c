//! Routing of client writes.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};

use super::{ForwardPermit, MigrationRouter, RETRY, Route, rejected};
use crate::monitor::direct_writes::is_revocation;
use orrery_proto::{
    command::command,
    connect::{Mirror, MirroredLease, MirroredLeases, Stage, mirror::Change},
    etcdserverpb::{CompactionRequest, ResponseHeader, TxnResponse, response_op::Response},
};
use orrery_requests::{Caller, Error, Freshness, Operation, redirect, uncancelled};
use orrery_source_client::Link;
use orrery_state_machine::{Compaction, Rejection, Reply};
use orrery_storage::off_thread;
use orrery_tables::migration::Rejection as StandbyError;
use orrery_types::Revision;

/// Time that a compaction waits for the source to receive the revisions it removes.
const COMPACTION_WAIT: Duration = Duration::from_secs(2);

/// The result of a write on the source.
pub(super) struct SourceReply {
    pub(super) reply: Reply,
    pub(super) header: Option<ResponseHeader>,
    is_new_revision: bool,
    /// A change that no watch reports, which must be mirrored explicitly.
    change: Option<Change>,
}

impl MigrationRouter {
    /// Like [`Proposer::propose`](orrery_requests::Proposer::propose), on whichever side accepts
    /// writes.
    pub async fn propose<O: Operation>(
        &self,
        caller: &Caller,
        operation: O,
    ) -> Result<O::Reply, Error> {
        let (reply, revision) = self.boxed_write(caller, operation.into_operation()).await?;
        O::reply(reply, revision).ok_or(Error::Stopped)
    }

    /// Waits until the local history may be compacted without harm to reverse sync.
    pub async fn wait_compactable(&self, compaction: &CompactionRequest) {
        if self.stage() == Stage::Moved && !self.has_prefix() {
            self.wait_for_sync(compaction).await;
        }
    }

    /// The future is large and rarely used, and would be compiled in each crate that polls it.
    fn boxed_write<'a>(
        &'a self,
        caller: &'a Caller,
        operation: command::Operation,
    ) -> BoxFuture<'a, Result<(Reply, Revision), Error>> {
        Box::pin(self.write(caller, operation))
    }

    async fn write(
        &self,
        caller: &Caller,
        operation: command::Operation,
    ) -> Result<(Reply, Revision), Error> {
        // Alarms are always local.
        if matches!(operation, command::Operation::Alarm(_)) {
            return self.deps().proposer.propose(caller, operation).await;
        }
        let deadline = self.deadline();
        loop {
            if self.has_prefix()
                && let Some(done) = self.write_unmigrated(caller, &operation).await?
            {
                return Ok(done);
            }
            let result = match self.select_route(deadline).await? {
                Route::Local(_) => {
                    if let command::Operation::Compact(compaction) = &operation {
                        self.wait_for_sync(compaction).await;
                    }
                    self.deps().proposer.propose(caller, operation.clone()).await
                }
                Route::Source(permit) if permit.read_only => Err(rejected(StandbyError::ReadOnly)),
                Route::Source(permit) => {
                    let view = self.deps().reader.view(Freshness::Any).await?;
                    self.deps().auth.check_command(caller, &view, &operation)?;
                    // Not cancellable, so that a write fence waits even if the client is gone.
                    let forward =
                        self.clone().forward(permit, operation.clone(), view.keys().revision());
                    drop(view);
                    uncancelled(forward).await
                }
            };
            match result {
                Err(Error::Rejected(Rejection::Connection(StandbyError::Standby))) => {}
                Err(Error::Source(orrery_source_client::Error::Unsent(_))) => sleep(RETRY).await,
                result => return result,
            }
            if Instant::now() >= deadline {
                return Err(Error::Timeout);
            }
        }
    }

    /// Executes a write on the source and waits until it is applied locally. `before` is a revision
    /// that the source had already reached.
    async fn forward(
        self,
        permit: ForwardPermit,
        operation: command::Operation,
        before: Revision,
    ) -> Result<(Reply, Revision), Error> {
        // The response for a lease without keys has the revision of somebody's earlier write, which
        // may not be applied here yet.
        let revoked = match &operation {
            command::Operation::LeaseRevoke(revoke) => {
                Some((revoke.id, permit.link.head().await?.revision))
            }
            _ => None,
        };
        let SourceReply { reply, header, is_new_revision, change } =
            send(&permit.link, operation).await?;
        let revision = Revision::from_wire(header.unwrap_or_default().revision);
        // A source that has lost data reuses revision numbers for different writes.
        let is_valid = |rev: &Revision| *rev > before || *rev == before && !is_new_revision;
        let revision = revision.filter(is_valid).ok_or(Error::Timeout)?;
        if is_new_revision {
            self.record_revision(revision.get());
        }
        fail::fail_point!("passed-unconfirmed", |_| Ok((reply.clone(), revision)));
        let view = self.deps().reader.view(Freshness::AtLeast(revision)).await;
        let view = view.map_err(|_| Error::Timeout)?;
        let standby = view.standby()?;
        if standby.epoch != permit.epoch || !standby.divergence.is_empty() {
            return Err(Error::Timeout);
        }
        // A cutover cannot tell the revocation from a direct write once the ID is granted again.
        // An error here can only make it refuse, so the revocation still succeeds.
        if let Some((lease, earlier)) = revoked
            && revision.get() > earlier
            && let Ok(true) = off_thread(move || is_revocation(&view, revision, lease)).await
        {
            self.record_revision(revision.get());
        }
        if let Some(change) = change {
            let mirror = Box::new(Mirror { epoch: permit.epoch, change: Some(change) });
            let mirrored = self.deps().proposer.command(command::Operation::Mirror(mirror)).await;
            mirrored.map_err(|_| Error::Timeout)?;
        }
        Ok((reply, revision))
    }

    /// Waits for reverse sync to pass the compaction, since compacted revisions can no longer be
    /// synced. Does not wait for an unreachable source, or the local store could fill up.
    async fn wait_for_sync(&self, compaction: &CompactionRequest) {
        let is_in_sync = self.deps().connections.borrow().standby.divergence.is_empty();
        let synced = async {
            while self.source_link().await?.head().await?.revision < compaction.revision {
                sleep(RETRY).await;
            }
            Ok::<_, Error>(())
        };
        if is_in_sync {
            let _ = timeout(COMPACTION_WAIT, synced).await;
        }
    }
}

pub(super) async fn send(link: &Link, operation: command::Operation) -> Result<SourceReply, Error> {
    redirect::begin_effect();
    let kv_reply = |header, is_new_revision, reply| SourceReply {
        reply,
        header,
        is_new_revision,
        change: None,
    };
    let other = |header, reply, change| SourceReply {
        change: Some(change),
        ..kv_reply(header, false, reply)
    };
    let leases = |put, gone| Change::Leases(MirroredLeases { put, gone });
    Ok(match operation {
        command::Operation::Put(put) => {
            let resp = link.call(put).await?;
            kv_reply(resp.header, true, Reply::Put(resp))
        }
        command::Operation::DeleteRange(delete) => {
            let resp = link.call(delete).await?;
            kv_reply(resp.header, resp.deleted > 0, Reply::DeleteRange(resp))
        }
        command::Operation::Txn(txn) => {
            let resp = link.call(txn).await?;
            kv_reply(resp.header, has_changed(&resp), Reply::Txn(resp))
        }
        command::Operation::Compact(compaction) => {
            let to = Revision::from_wire(compaction.revision).unwrap_or(Revision::ZERO);
            let reply = Reply::Compact(Compaction { from: None, to });
            other(link.call(compaction).await?.header, reply, Change::Floor(compaction.revision))
        }
        command::Operation::LeaseGrant(grant) => {
            let resp = link.call(grant).await?;
            let lease = MirroredLease { id: resp.id, ttl_secs: resp.ttl, remaining_secs: 0 };
            other(resp.header, Reply::LeaseGrant(resp), leases(vec![lease], Vec::new()))
        }
        command::Operation::LeaseRevoke(revoke) => {
            other(link.call(revoke).await?.header, Reply::Done, leases(Vec::new(), vec![revoke.id]))
        }
        _ => return Err(rejected(StandbyError::AuthChange)),
    })
}

fn has_changed(txn: &TxnResponse) -> bool {
    txn.responses.iter().any(|operation| match &operation.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Response::ResponseTxn(nested)) => has_changed(nested),
        Some(Response::ResponseRange(_)) | None => false,
    })
}
