//! Proposing commands. The last place where randomness and clocks exist: whatever members could
//! decide differently is decided here.

pub(crate) mod epoch_fence;
pub(crate) mod forward;
pub(crate) mod operation;
pub(crate) mod pending;

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, timeout_at},
};
use tracing::Instrument;

use super::queue::enqueue;
use crate::{
    membership::Members,
    node::{Caller, Error, peer_rpc::leader_client::Leader, spans},
    settings::Settings,
    state_machine::{Applied, Reply, about},
    storage::metering,
};
use base::{
    proto::command::{Command, command},
    sync::watch,
    telemetry::{METERS, traces},
    types::{Format, MemberId, Revision, Timing},
};
use forward::{Proposal, dispatch};
use operation::Operation;
use pending::{Doubt, Fate, Replies};

/// Proposals that wait for their batch. Small: admission is bounded by bytes, this only smooths.
const QUEUE_MAX: usize = 1024;

/// Bytes of commands under way at one member, from admission to reply. Bounds what a stalled
/// cluster makes a member hold in memory.
const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;

/// How long to wait before asking the same leader again. Nothing announces that it has its quorum
/// back.
const LEADER_RETRY: Duration = Duration::from_millis(20);

/// Proposes operations and waits for their replies. Clones share the queue.
#[derive(Clone)]
pub struct Proposer(Arc<Shared>);

struct Shared {
    queue: mpsc::Sender<Proposal>,
    replies: Replies,
    leader: Leader,
    raft: crate::raft::Raft,
    bytes: Semaphore,
    settings: Settings,
    timeout: Duration,
    ids: Mutex<StdRng>,
    /// Also says which commands all members know.
    members: watch::Receiver<Arc<Members>>,
}

impl Proposer {
    /// The handle, and the task that serves it until every handle is gone. `timeout` is
    /// that of requests; `seed` is where the ids of leases come from.
    pub(crate) fn new(
        raft: crate::raft::Raft,
        leader: Leader,
        replies: Replies,
        members: watch::Receiver<Arc<Members>>,
        (settings, timeout, seed): (Settings, Duration, u64),
    ) -> (Proposer, impl Future<Output = ()> + Send + 'static) {
        let (queue, inbox) = mpsc::channel(QUEUE_MAX);
        let task = dispatch(inbox, queue.downgrade(), leader.clone(), replies.clone(), timeout);
        let bytes = Semaphore::new(BYTES_IN_FLIGHT_MAX);
        let ids = Mutex::new(StdRng::seed_from_u64(seed));
        let shared =
            Shared { queue, replies, leader, raft, bytes, settings, timeout, ids, members };
        (Proposer(Arc::new(shared)), task)
    }

    /// Returns once this member has applied the command, so that the caller reads its own write
    /// here.
    ///
    /// # Errors
    /// [`Error::Rejected`] says that nothing changed; after a timeout error the outcome is unknown.
    pub async fn propose<O: Operation>(
        &self,
        caller: &Caller,
        operation: O,
    ) -> Result<O::Reply, Error> {
        let operation = operation.into_operation();
        let span = spans::of_proposal(&operation);
        let command = Command {
            user: caller.user.clone(),
            auth_revision: caller.auth_revision,
            operation: Some(operation),
            ..Default::default()
        };
        let applied = pin!(self.apply(command)).instrument(span).await?;
        for (key, done) in &applied.work {
            metering::note(key, done.replicated(self.0.members.borrow().rows.len() as u64));
        }
        let reply = applied.reply.map_err(Error::Rejected)?;
        O::reply(reply, applied.revision).ok_or(Error::Stopped)
    }

    /// Proposes a command of this member's own, or one whose caller it has judged itself. The
    /// reply, and the revision after it.
    pub(crate) async fn command(
        &self,
        operation: command::Operation,
    ) -> Result<(Reply, Revision), Error> {
        let command = Command { by_member: true, operation: Some(operation), ..Default::default() };
        let applied = self.apply(command).await?;
        Ok((applied.reply.map_err(Error::Rejected)?, applied.revision))
    }

    /// Proposals that have no answer yet.
    pub fn pending(&self) -> usize {
        self.0.replies.len()
    }

    async fn apply(&self, command: Command) -> Result<Applied, Error> {
        let begun = Instant::now();
        let kind = command.operation.as_ref().and_then(|operation| about(operation).kind);
        let outcome =
            self.settle(command, begun + self.0.raft.with_elections(self.0.timeout)).await;
        if let Some(kind) = kind {
            METERS.operations.requested(kind, outcome.is_ok(), begun.elapsed());
        }
        outcome
    }

    async fn settle(&self, mut command: Command, deadline: Instant) -> Result<Applied, Error> {
        self.decide(&mut command)?;
        let id = self.0.replies.stamp(&mut command);
        let encoded = Bytes::from(command.encode_to_vec());
        // What a source has taken is not for this member to limit.
        let is_limited = !matches!(command.operation, Some(command::Operation::Mirror(_)));
        if is_limited && encoded.len() > self.0.settings.max_request_bytes + COMMAND_OVERHEAD_MAX {
            return Err(Error::RequestTooLarge);
        }
        // A command larger than all that is allowed must wait until nothing else is under way.
        let cost = encoded.len().min(BYTES_IN_FLIGHT_MAX);
        let cost = u32::try_from(cost).map_err(|_| Error::RequestTooLarge)?;
        let admitted = timeout_at(deadline, self.0.bytes.acquire_many(cost)).await;
        let _admitted =
            admitted.map_err(|_| Error::TooManyRequests)?.map_err(|_| Error::Stopped)?;
        self.until_settled(id, encoded, deadline).await
    }

    /// Fills in what members could decide differently.
    fn decide(&self, command: &mut Command) -> Result<(), Error> {
        let format = command.operation.as_ref().map_or(Format::FIRST, |it| about(it).format);
        if format > Format::FIRST {
            // The one that puts a format in force comes before all others.
            let is_first = matches!(command.operation, Some(command::Operation::FormatSet(_)));
            if !is_first && format > self.0.members.borrow().format {
                return Err(Error::UnknownToSome);
            }
            command.format = format.to_wire();
        }
        if let Some(command::Operation::LeaseGrant(grant)) = &mut command.operation {
            grant.ttl = grant.ttl.max(lease_ttl_min_secs(self.0.raft.timing()));
            if grant.id == 0 {
                let mut ids = self.0.ids.lock().expect("no code panics while it holds this lock");
                grant.id = ids.random_range(1..=i64::MAX);
            }
        }
        Ok(())
    }

    /// Proposes until the command is in some leader's log, and waits for what comes of it. It is
    /// proposed again only once it is certain that it is in no log and can't get into one.
    async fn until_settled(
        &self,
        id: u64,
        command: Bytes,
        deadline: Instant,
    ) -> Result<Applied, Error> {
        let trace = traces::current();
        loop {
            let mut waiter = self.0.replies.wait(id);
            let proposal = Proposal { id, command: command.clone(), trace };
            let leader = self.0.leader.now();
            enqueue(&self.0.queue, proposal, deadline).await?;
            match timeout_at(deadline, waiter.fate()).await {
                Ok(Fate::Applied(applied)) => return Ok(*applied),
                Ok(Fate::Unknown) => return Err(Error::TimeoutLeaderFail),
                Ok(Fate::Overloaded) => return Err(Error::TooManyRequests),
                Ok(Fate::ConnectionLost) => return Err(Error::TimeoutConnectionLost),
                Ok(Fate::NotProposed) if self.0.raft.is_stopped() => return Err(Error::Stopped),
                Ok(Fate::NotProposed) => Box::pin(self.leader_other_than(leader, deadline)).await?,
                Err(_) => {
                    return Err(match waiter.doubt() {
                        Some(Doubt::LeaderDeposed) => Error::TimeoutLeaderFail,
                        Some(Doubt::ConnectionLost) => Error::TimeoutConnectionLost,
                        None => Error::Timeout,
                    });
                }
            }
        }
    }

    /// Waits until there is a leader, preferably another one than `tried`.
    async fn leader_other_than(
        &self,
        tried: Option<MemberId>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut leadership = self.0.raft.leadership();
        let retry = match tried {
            Some(_) => deadline.min(Instant::now() + LEADER_RETRY),
            None => deadline,
        };
        let changed = leadership.wait_for(|now| now.leader.is_some() && now.leader != tried);
        let waited = timeout_at(retry, changed).await;
        match waited {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) if Instant::now() >= deadline => Err(Error::NotProposed),
            Err(_) => Ok(()),
        }
    }
}

/// Shorter leases would end in every election: one and a half election timeouts, as in etcd.
fn lease_ttl_min_secs(timing: Timing) -> i64 {
    let millis = (timing.election * 3 / 2).as_millis();
    i64::try_from(millis.div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Encoding of a command beyond the client's own message.
const COMMAND_OVERHEAD_MAX: usize = 1024;
