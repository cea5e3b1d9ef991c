//! Routing of client writes.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{Passage, RETRY, Ticket, Way, refused};
use crate::{
    migration::Rejection as Refused,
    node::{Caller, Error, Freshness, Operation, uncancelled},
    source_client::{self, Link},
    state_machine::{Compacted, Rejection, Reply},
};
use base::{
    proto::{
        command::command,
        connect::{Mirror, MirroredLease, MirroredLeases, Stage, mirror::Change},
        etcdserverpb::{CompactionRequest, ResponseHeader, TxnResponse, response_op::Response},
    },
    types::Revision,
};

/// Time that a compaction waits for the source to receive the revisions it removes.
const COMPACTION_PATIENCE: Duration = Duration::from_secs(2);

/// The result of a write on the source.
pub(super) struct Answered {
    pub(super) reply: Reply,
    pub(super) header: Option<ResponseHeader>,
    has_made_revision: bool,
    /// A change that no watch reports, which must be mirrored explicitly.
    untold: Option<Change>,
}

impl Passage {
    /// Like [`Proposer::propose`](crate::node::Proposer::propose), on whichever side accepts
    /// writes.
    pub async fn propose<O: Operation>(
        &self,
        caller: &Caller,
        operation: O,
    ) -> Result<O::Reply, Error> {
        if self.stage() == Stage::Watched {
            return self.parts().proposer.propose(caller, operation).await;
        }
        // Boxed because the future is large and rarely used.
        let (reply, revision) = Box::pin(self.write(caller, operation.into_operation())).await?;
        O::reply(reply, revision).ok_or(Error::Stopped)
    }

    /// Compacts the local history only, without forwarding to the source.
    ///
    /// # Errors
    /// Same as [`Proposer::propose`](crate::node::Proposer::propose).
    pub async fn compact_here(&self, compaction: CompactionRequest) -> Result<Revision, Error> {
        if self.stage() == Stage::Moved && !self.has_prefix() {
            self.wait_for_replay(&compaction).await;
        }
        self.parts().proposer.propose(&Caller::default(), compaction).await
    }

    async fn write(
        &self,
        caller: &Caller,
        operation: command::Operation,
    ) -> Result<(Reply, Revision), Error> {
        // Alarms are always local.
        if matches!(operation, command::Operation::Alarm(_)) {
            return self.parts().proposer.propose(caller, operation).await;
        }
        let deadline = self.deadline();
        loop {
            if self.has_prefix()
                && let Some(done) = self.write_outside(caller, &operation).await?
            {
                return Ok(done);
            }
            let written = match self.way(deadline).await? {
                Way::Here(_) => {
                    if let command::Operation::Compact(compaction) = &operation {
                        self.wait_for_replay(compaction).await;
                    }
                    self.parts().proposer.propose(caller, operation.clone()).await
                }
                Way::There(ticket) if ticket.read_only => Err(refused(Refused::ReadOnly)),
                Way::There(ticket) => {
                    let view = self.parts().reader.view(Freshness::Any).await?;
                    self.parts().credentials.check_command(caller, &view, &operation)?;
                    // Not cancellable, so that a write fence waits even if the client is gone.
                    let passing =
                        self.clone().pass(ticket, operation.clone(), view.keys().revision());
                    drop(view);
                    uncancelled(passing).await
                }
            };
            match written {
                Err(Error::Rejected(Rejection::Connection(Refused::Standby))) => {}
                Err(Error::Source(source_client::Error::Unsent(_))) => sleep(RETRY).await,
                written => return written,
            }
            if Instant::now() >= deadline {
                return Err(Error::Timeout);
            }
        }
    }

    /// Executes a write on the source and waits until it is applied locally. `before` is a revision
    /// that the source had already reached.
    async fn pass(
        self,
        ticket: Ticket,
        operation: command::Operation,
        before: Revision,
    ) -> Result<(Reply, Revision), Error> {
        let Answered { reply, header, has_made_revision, untold } =
            send(&ticket.link, operation).await?;
        let revision = Revision::from_wire(header.unwrap_or_default().revision);
        // A source that has lost data reuses revision numbers for different writes.
        let is_ours = |it: &Revision| *it > before || *it == before && !has_made_revision;
        let revision = revision.filter(is_ours).ok_or(Error::Timeout)?;
        if has_made_revision {
            self.note_passed(revision.get());
        }
        fail::fail_point!("passed-unconfirmed", |_| Ok((reply.clone(), revision)));
        let view = self.parts().reader.view(Freshness::AtLeast(revision)).await;
        let standby = view.map_err(|_| Error::Timeout)?.standby()?;
        if standby.epoch != ticket.epoch || !standby.apart.is_empty() {
            return Err(Error::Timeout);
        }
        if let Some(change) = untold {
            let mirror = Box::new(Mirror { epoch: ticket.epoch, change: Some(change) });
            let mirrored = self.parts().proposer.command(command::Operation::Mirror(mirror)).await;
            mirrored.map_err(|_| Error::Timeout)?;
        }
        Ok((reply, revision))
    }

    /// Waits for reverse sync to pass the compaction, since compacted revisions can no longer be
    /// synced. Does not wait for an unreachable source, or the local store could fill up.
    async fn wait_for_replay(&self, compaction: &CompactionRequest) {
        let is_in_step = self.parts().connections.borrow().standby.apart.is_empty();
        let replayed = async {
            while self.source_link().await?.head().await?.revision < compaction.revision {
                sleep(RETRY).await;
            }
            Ok::<_, Error>(())
        };
        if is_in_step {
            let _ = timeout(COMPACTION_PATIENCE, replayed).await;
        }
    }
}

pub(super) async fn send(link: &Link, operation: command::Operation) -> Result<Answered, Error> {
    let of_keys = |header, has_made_revision, reply| Answered {
        reply,
        header,
        has_made_revision,
        untold: None,
    };
    let told =
        |header, reply, change| Answered { untold: Some(change), ..of_keys(header, false, reply) };
    let leases = |put, gone| Change::Leases(MirroredLeases { put, gone });
    Ok(match operation {
        command::Operation::Put(put) => {
            let answer = link.call(put).await?;
            of_keys(answer.header, true, Reply::Put(answer))
        }
        command::Operation::DeleteRange(delete) => {
            let answer = link.call(delete).await?;
            of_keys(answer.header, answer.deleted > 0, Reply::DeleteRange(answer))
        }
        command::Operation::Txn(txn) => {
            let answer = link.call(txn).await?;
            of_keys(answer.header, has_changed(&answer), Reply::Txn(answer))
        }
        command::Operation::Compact(compaction) => {
            let to = Revision::from_wire(compaction.revision).unwrap_or(Revision::BEFORE_ALL);
            let reply = Reply::Compact(Compacted { from: None, to });
            told(link.call(compaction).await?.header, reply, Change::Floor(compaction.revision))
        }
        command::Operation::LeaseGrant(grant) => {
            let answer = link.call(grant).await?;
            let lease = MirroredLease { id: answer.id, ttl_secs: answer.ttl, remaining_secs: 0 };
            told(answer.header, Reply::LeaseGrant(answer), leases(vec![lease], Vec::new()))
        }
        command::Operation::LeaseRevoke(revoke) => {
            told(link.call(revoke).await?.header, Reply::Done, leases(Vec::new(), vec![revoke.id]))
        }
        _ => return Err(refused(Refused::Users)),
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
