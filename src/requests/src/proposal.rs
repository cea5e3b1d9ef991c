//! Proposes commands to Raft. This is the last stage with access to clocks and randomness, so every
//! non-deterministic input of a command is fixed here.

mod epoch_fence;
pub(crate) mod forward;
pub mod handler;
pub(crate) mod operation;
pub mod pending;

use std::{
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    sync::{Semaphore, mpsc},
    time::{Instant, timeout_at},
};
use tracing::Instrument;

use crate::{
    Caller, Client, Error, observe, peer_rpc::leader_client::LeaderClient, queue::enqueue,
    redirect, requester, spans,
};
use forward::{Proposal, dispatch};
use operation::Operation;
use orrery_concurrency::watch;
use orrery_proto::{
    Format,
    command::{Command, command},
    etcdserverpb::CompactionRequest,
};
use orrery_settings::Settings;
use orrery_state_machine::{ApplyResult, Rejection, Reply, command_info};
use orrery_storage::metering;
use orrery_tables::membership::Members;
use orrery_telemetry::{METRICS, traces};
use orrery_types::{MemberId, Revision, Timing};
use pending::{PendingProposals, ProposalOutcome, UncertainReason};

/// Maximum number of proposals waiting to be batched. The queue only absorbs bursts; backpressure
/// comes from [`BYTES_IN_FLIGHT_MAX`].
const QUEUE_MAX: usize = 1024;

/// Maximum command bytes in flight per member, from admission to reply. Bounds memory use while the
/// cluster is stalled.
const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;

/// Delay before retrying on the same leader. No event signals that it has regained its quorum.
const LEADER_RETRY: Duration = Duration::from_millis(20);

/// Proposes operations and waits for their replies. Cheap to clone.
#[derive(Clone)]
pub struct Proposer(Arc<Inner>);

struct Inner {
    queue: mpsc::Sender<Proposal>,
    pending: PendingProposals,
    leader: LeaderClient,
    raft: orrery_raft::Raft,
    bytes: Semaphore,
    settings: Settings,
    timeout: Duration,
    ids: Mutex<StdRng>,
    /// Provides the active format, which determines the commands that all members support.
    members: watch::Receiver<Arc<Members>>,
}

/// Dependencies of a [`Proposer`].
pub struct ProposerDeps {
    pub raft: orrery_raft::Raft,
    pub leader: LeaderClient,
    pub pending: PendingProposals,
    pub members: watch::Receiver<Arc<Members>>,
    pub settings: Settings,
    /// The request timeout.
    pub timeout: Duration,
    /// Seeds the generation of lease IDs.
    pub seed: u64,
}

impl Proposer {
    /// Returns the handle and the forwarding task, which runs until all handles are dropped.
    pub fn new(deps: ProposerDeps) -> (Proposer, BoxFuture<'static, ()>) {
        let ProposerDeps { raft, leader, pending, members, settings, timeout, seed } = deps;
        let (queue, rx) = mpsc::channel(QUEUE_MAX);
        let task = dispatch(rx, queue.downgrade(), leader.clone(), pending.clone(), timeout);
        let bytes = Semaphore::new(BYTES_IN_FLIGHT_MAX);
        let ids = Mutex::new(StdRng::seed_from_u64(seed));
        let inner = Inner { queue, pending, leader, raft, bytes, settings, timeout, ids, members };
        (Proposer(Arc::new(inner)), Box::pin(task))
    }

    /// Proposes `operation` and waits until it is applied locally, so that the caller can read its
    /// own write from this member.
    ///
    /// # Errors
    /// After [`Error::Rejected`], nothing has changed. After a timeout, the outcome is unknown.
    pub async fn propose<O: Operation>(
        &self,
        caller: &Caller,
        operation: O,
    ) -> Result<O::Reply, Error> {
        let operation = operation.into_operation();
        let span = spans::for_proposal(&operation);
        let command = Command {
            user: caller.user.clone(),
            auth_revision: caller.auth_revision,
            operation: Some(operation),
            ..Default::default()
        };
        let applied = pin!(self.apply(command, Some(&caller.client))).instrument(span).await?;
        for (key, usage) in &applied.work {
            metering::record(key, usage.replicated(self.0.members.borrow().rows.len() as u64));
        }
        let reply = applied.reply.map_err(Error::Rejected)?;
        O::reply(reply, applied.revision).ok_or(Error::Stopped)
    }

    /// Proposes an internal command, or one whose caller this member has already authorized.
    /// Returns the reply and the resulting revision.
    pub async fn command(&self, operation: command::Operation) -> Result<(Reply, Revision), Error> {
        let origin = requester::current().map(|origin| origin.encode_to_vec().into());
        let operation = Some(operation);
        let command = Command { by_member: true, origin, operation, ..Default::default() };
        let applied = self.apply(command, None).await?;
        Ok((applied.reply.map_err(Error::Rejected)?, applied.revision))
    }

    /// Compacts at `revision` on the member's own behalf. An already compacted one is no error.
    ///
    /// # Errors
    /// Same as [`Proposer::command`].
    pub async fn compact(&self, revision: i64) -> Result<(), Error> {
        let request = CompactionRequest { revision, physical: false };
        match self.command(command::Operation::Compact(request)).await {
            Ok(_) | Err(Error::Rejected(Rejection::Compacted(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the number of pending proposals.
    pub fn pending(&self) -> usize {
        self.0.pending.len()
    }

    async fn apply(&self, command: Command, client: Option<&Client>) -> Result<ApplyResult, Error> {
        let start = Instant::now();
        let kind = command.operation.as_ref().and_then(|operation| command_info(operation).kind);
        let deadline = start + self.0.raft.plus_failover(self.0.timeout);
        let submit = pin!(self.submit_audited(command, client, deadline));
        observe(pin!(redirect::or_redirect(submit)), |outcome| {
            if let Some(kind) = kind {
                let is_ok = outcome.is_some_and(Result::is_ok);
                METRICS.operations.observe_request(kind, is_ok, start.elapsed());
            }
        })
        .await
    }

    /// Adds the origin of a client's command while auditing is enabled. A command that was proposed
    /// just before this member learned of that has been rejected, and is proposed again.
    async fn submit_audited(
        &self,
        mut command: Command,
        client: Option<&Client>,
        deadline: Instant,
    ) -> Result<ApplyResult, Error> {
        self.prepare(&mut command)?;
        let mut is_audited = client.is_some() && self.0.members.borrow().audit.enabled;
        loop {
            if let Some(client) = client.filter(|_| is_audited) {
                // The command has the user already.
                command.origin = Some(client.encode_origin(self.0.raft.id()));
            }
            match self.submit(&mut command, deadline).await? {
                ApplyResult { reply: Err(Rejection::OriginMissing), .. } if !is_audited => {
                    is_audited = true;
                }
                applied => return Ok(applied),
            }
        }
    }

    async fn submit(&self, command: &mut Command, deadline: Instant) -> Result<ApplyResult, Error> {
        let id = self.0.pending.stamp(command);
        let bytes = command.encoded_len();
        // Writes that a source cluster has accepted are exempt from the size limit.
        let is_limited = !matches!(command.operation, Some(command::Operation::Mirror(_)));
        if is_limited && bytes > self.0.settings.max_request_bytes + COMMAND_OVERHEAD_MAX {
            return Err(Error::RequestTooLarge);
        }
        // A command above the in-flight limit takes all permits, and so runs alone.
        // With little memory, commands count several times.
        let weight = BYTES_IN_FLIGHT_MAX.div_ceil(orrery_memory::target() / 32);
        let cost = (bytes * weight).min(BYTES_IN_FLIGHT_MAX);
        let cost = u32::try_from(cost).map_err(|_| Error::RequestTooLarge)?;
        let permit = timeout_at(deadline, self.0.bytes.acquire_many(cost)).await;
        let _permit = permit.map_err(|_| Error::TooManyRequests)?.map_err(|_| Error::Stopped)?;
        // Encoded only now, so that a waiting command is not held twice.
        self.propose_with_retry(id, command.encode_to_vec().into(), deadline).await
    }

    /// Fills in the non-deterministic fields: format, minimum lease TTL and lease id.
    fn prepare(&self, command: &mut Command) -> Result<(), Error> {
        let format = command.operation.as_ref().map_or(Format::FIRST, |op| command_info(op).format);
        if format > Format::FIRST {
            // `FormatSet` activates its format, so it cannot require that format to be active.
            let sets_format = matches!(command.operation, Some(command::Operation::FormatSet(_)));
            if !sets_format && format > self.0.members.borrow().format {
                return Err(Error::UnsupportedByPeers);
            }
            command.format = format.to_wire();
        }
        if let Some(command::Operation::LeaseGrant(grant)) = &mut command.operation {
            grant.ttl = grant.ttl.max(lease_ttl_min_secs(self.0.raft.timing()));
            if grant.id == 0 {
                let mut ids = self.0.ids.lock().expect("lock poisoned");
                grant.id = ids.random_range(1..=i64::MAX);
            }
        }
        Ok(())
    }

    /// Proposes `command` and waits for its outcome. Retries only when the previous attempt is
    /// certain never to be applied.
    async fn propose_with_retry(
        &self,
        id: u64,
        command: Bytes,
        deadline: Instant,
    ) -> Result<ApplyResult, Error> {
        let trace = traces::current();
        loop {
            redirect::wait_until_serving(deadline).await?;
            redirect::begin_effect();
            let mut waiter = self.0.pending.register(id);
            let proposal = Proposal { id, command: command.clone(), trace };
            let leader = self.0.leader.current();
            enqueue(&self.0.queue, proposal, deadline).await?;
            match timeout_at(deadline, waiter.outcome()).await {
                Ok(ProposalOutcome::Applied(applied)) => {
                    if applied.reply.is_err() {
                        redirect::cancel_effect();
                    }
                    return Ok(*applied);
                }
                Ok(ProposalOutcome::Unknown) => return Err(Error::TimeoutLeaderFail),
                Ok(ProposalOutcome::Overloaded) => return Err(Error::TooManyRequests),
                Ok(ProposalOutcome::NotProposed) => {
                    redirect::cancel_effect();
                    if self.0.raft.is_stopped() {
                        return Err(Error::Stopped);
                    }
                    Box::pin(self.wait_for_leader(leader, deadline)).await?
                }
                Err(_) => {
                    return Err(match waiter.uncertain_reason() {
                        Some(UncertainReason::LeaderDeposed) => Error::TimeoutLeaderFail,
                        Some(UncertainReason::ConnectionLost) => Error::TimeoutConnectionLost,
                        None => Error::Timeout,
                    });
                }
            }
        }
    }

    /// Waits until there is a leader, preferably one other than `tried`.
    async fn wait_for_leader(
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
        let result = timeout_at(retry, changed).await;
        match result {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) if Instant::now() >= deadline => Err(Error::NotProposed),
            Err(_) => Ok(()),
        }
    }
}

/// Returns the minimum lease TTL: 1.5 election timeouts, as in etcd. A shorter lease would expire
/// during every election.
fn lease_ttl_min_secs(timing: Timing) -> i64 {
    let millis = (timing.election * 3 / 2).as_millis();
    i64::try_from(millis.div_ceil(1000)).unwrap_or(i64::MAX)
}

/// Maximum bytes that a command adds to the client's request.
const COMMAND_OVERHEAD_MAX: usize = 2048;
