//! Batches proposals and forwards them to the leader.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use prost::Message;
use tokio::{
    sync::mpsc,
    task::yield_now,
    time::{sleep, timeout},
};

use crate::{
    peer_rpc::leader_client::{LeaderClient, LeaderError},
    proposal::pending::{PendingProposals, ProposalOutcome, SendEpoch, UncertainReason},
    spans::BatchTraces,
};
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::LeaseCheckpointRequest,
    peer::{Propose, ProposeOnce, ProposeReply},
};
use orrery_raft::Leadership;
use orrery_state_machine::baseline_command;
use orrery_telemetry::traces;
use orrery_types::TraceContext;

/// Maximum number of proposals in a batch.
const BATCH_MAX: usize = 256;

/// Maximum command bytes in a batch, unless a single command is larger. Heartbeats queue behind a
/// batch on the peer connection.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Delay between probes for the outcome of proposals whose connection was lost.
const PROBE_RETRY: Duration = Duration::from_millis(20);

pub(crate) struct Proposal {
    pub id: u64,
    pub command: Bytes,
    pub(crate) trace: Option<TraceContext>,
}

/// Sends batches to the leader and handles its responses. Cheap to clone.
#[derive(Clone)]
struct ProposalForwarder {
    leader: LeaderClient,
    pending: PendingProposals,
    timeout: Duration,
    queue: mpsc::WeakSender<Proposal>,
}

/// Drains the proposal queue and forwards it to the leader in batches. Batches may overlap, because
/// the order of concurrent requests does not matter.
pub(crate) async fn dispatch(
    mut rx: mpsc::Receiver<Proposal>,
    queue: mpsc::WeakSender<Proposal>,
    leader: LeaderClient,
    pending: PendingProposals,
    timeout: Duration,
) {
    let forwarder = ProposalForwarder { leader, pending, timeout, queue };
    let mut in_flight = FuturesUnordered::new();
    loop {
        let first = tokio::select! {
            biased;
            Some(()) = in_flight.next() => continue,
            first = rx.recv() => first,
        };
        let Some(first) = first else { return };
        // Tokio runs a task right after the task that woke it. Yield so that other connections can
        // add requests: even the smallest batch costs each member a message and an fsync.
        yield_now().await;
        let others = std::iter::from_fn(|| rx.try_recv().ok());
        let batch = std::iter::once(first).chain(others).take(BATCH_MAX).collect();
        for part in split_batch(batch, |proposal| proposal.command.len()) {
            in_flight.push(forwarder.forward(part));
        }
    }
}

/// Splits a batch into parts of at most [`BATCH_BYTES_MAX`]. A larger item gets its own part.
fn split_batch<T>(batch: Vec<T>, len: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut parts = vec![Vec::new()];
    let mut bytes = 0;
    for item in batch {
        bytes += len(&item);
        match parts.last_mut() {
            Some(part) if part.is_empty() || bytes <= BATCH_BYTES_MAX => part.push(item),
            Some(_) | None => {
                bytes = len(&item);
                parts.push(vec![item]);
            }
        }
    }
    parts
}

impl ProposalForwarder {
    async fn forward(&self, batch: Vec<Proposal>) {
        let mut traced = BatchTraces::new(batch.iter().map(|proposal| proposal.trace));
        let (ids, commands): (Vec<u64>, Vec<Bytes>) =
            batch.into_iter().map(|proposal| (proposal.id, proposal.command)).unzip();
        let Leadership { leader: Some(leader), term } = self.leader.leadership() else {
            return self.resolve_all(&ids, None, || ProposalOutcome::NotProposed);
        };
        let spans =
            if traced.is_empty() || self.leader.is_local() { Vec::new() } else { traced.forward() };
        let propose = Propose { commands, traces: traced.into_wire() };
        let timeout = self.leader.plus_failover(self.timeout);
        let Some(sent) = self.pending.mark_sent(&ids, term, leader) else {
            return self.resolve_all(&ids, None, || ProposalOutcome::NotProposed);
        };
        let request = ProposeOnce {
            propose: Some(propose),
            term,
            epoch: self.pending.epoch(),
            connection: sent.conn_epoch,
            applied: Some(self.leader.applied_index()),
        };
        let result = self.leader.call_member(leader, request, timeout).await;
        if let Err(error) = &result {
            for span in spans.iter() {
                traces::set_failed(span, &error.to_string());
            }
        }
        match result {
            Ok(reply) => self.resolve(&ids, sent, &reply),
            Err(LeaderError::ConnectionLost) => self.on_connection_lost(&ids, sent),
            Err(LeaderError::NoLeader) => {
                self.resolve_all(&ids, Some(sent), || ProposalOutcome::NotProposed)
            }
            // Each waiter has its own deadline.
            Err(LeaderError::Timeout) => (),
        }
    }

    /// Resolves the proposals that the leader did not commit; the rest resolve when applied
    /// locally.
    fn resolve(&self, ids: &[u64], sent: SendEpoch, reply: &ProposeReply) {
        if reply.overloaded {
            return self.resolve_all(ids, Some(sent), || ProposalOutcome::Overloaded);
        }
        for id in ids_at(ids, &reply.refused) {
            self.pending.resolve(id, Some(sent), ProposalOutcome::NotProposed);
        }
        self.pending.uncertain(ids_at(ids, &reply.unknown), UncertainReason::LeaderDeposed);
    }

    /// `sent` is `None` for proposals that were not sent.
    fn resolve_all(&self, ids: &[u64], sent: Option<SendEpoch>, outcome: fn() -> ProposalOutcome) {
        for id in ids.iter() {
            self.pending.resolve(*id, sent, outcome());
        }
    }

    /// Handles the loss of the connection that carried `ids`. The leader may have received them.
    fn on_connection_lost(&self, ids: &[u64], sent: SendEpoch) {
        fail::fail_point!("lost-proposals-repeated", |_| {
            self.resolve_all(ids, Some(sent), || ProposalOutcome::NotProposed);
        });
        self.pending.uncertain(ids.iter().copied(), UncertainReason::ConnectionLost);
        if self.pending.advance_conn_epoch(sent.conn_epoch) {
            tokio::spawn(self.clone().probe());
        }
    }

    /// Proposes a no-op in the new connection epoch until one is applied. Any earlier proposal not
    /// applied by then is lost. The first entry of a new leader proves the same.
    async fn probe(self) {
        while self.pending.has_uncertain() {
            let noop = Operation::LeaseCheckpoint(LeaseCheckpointRequest::default());
            let mut command = baseline_command(noop);
            let id = self.pending.stamp(&mut command);
            let mut waiter = self.pending.register(id);
            let proposal = Proposal { id, command: command.encode_to_vec().into(), trace: None };
            let Some(queue) = self.queue.upgrade() else { return };
            let sent = queue.send(proposal).await;
            drop(queue);
            if sent.is_err() {
                return;
            }
            match timeout(self.timeout, waiter.outcome()).await {
                Ok(ProposalOutcome::Applied(_) | ProposalOutcome::Unknown) => return,
                Ok(_) | Err(_) => sleep(PROBE_RETRY).await,
            }
        }
    }
}

/// Returns the proposal ids at `positions`.
fn ids_at(ids: &[u64], positions: &[u32]) -> impl Iterator<Item = u64> {
    positions.iter().filter_map(|pos| ids.get(usize::try_from(*pos).ok()?).copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_batch_by_size() {
        #[track_caller]
        fn check(lengths: &[usize], expected: &[&[usize]]) {
            assert_eq!(split_batch(lengths.to_vec(), |length| *length), expected);
        }
        const HALF: usize = BATCH_BYTES_MAX / 2;
        check(&[1, 2, 3], &[&[1, 2, 3]]);
        check(&[HALF, HALF, 1, HALF], &[&[HALF, HALF], &[1, HALF]]);
        check(&[3 * HALF, 3 * HALF, 1], &[&[3 * HALF], &[3 * HALF], &[1]]);
    }
}
