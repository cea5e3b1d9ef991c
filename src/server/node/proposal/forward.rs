//! Batches proposals and forwards them to the leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use tokio::{
    sync::mpsc,
    task::{JoinSet, yield_now},
    time::{sleep, timeout},
};

use crate::{
    node::{
        peer_rpc::leader_client::{AskError, Leader},
        proposal::pending::{Doubt, Fate, Replies, Sent},
        spans::Traced,
    },
    raft::Leadership,
    state_machine::known_to_every_release,
};
use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::LeaseCheckpointRequest,
        peer::{Propose, ProposeOnce, ProposeReply},
    },
    telemetry::traces,
    types::TraceContext,
};

/// Maximum number of proposals in a batch.
const BATCH_MAX: usize = 256;

/// Maximum command bytes in a batch, unless a single command is larger. Heartbeats queue behind a
/// batch on the peer connection.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Delay between probes for the outcome of proposals whose connection was lost.
const PROBE_RETRY: Duration = Duration::from_millis(20);

pub(crate) struct Proposal {
    pub(crate) id: u64,
    pub(crate) command: Bytes,
    pub(crate) trace: Option<TraceContext>,
}

/// Sends batches to the leader and handles its responses. Cheap to clone.
#[derive(Clone)]
struct Road {
    leader: Leader,
    replies: Replies,
    timeout: Duration,
    queue: mpsc::WeakSender<Proposal>,
    /// The latest term whose leader runs a release without [`ProposeOnce`].
    older: Arc<AtomicU64>,
}

/// Drains the proposal queue and forwards it to the leader in batches. Batches may overlap, because
/// the order of concurrent requests does not matter.
pub(crate) async fn dispatch(
    mut inbox: mpsc::Receiver<Proposal>,
    queue: mpsc::WeakSender<Proposal>,
    leader: Leader,
    replies: Replies,
    timeout: Duration,
) {
    let road = Road { leader, replies, timeout, queue, older: Arc::default() };
    let mut batch = Vec::with_capacity(BATCH_MAX);
    let mut under_way = JoinSet::new();
    while inbox.recv_many(&mut batch, BATCH_MAX).await > 0 {
        // Tokio runs a task right after the task that woke it. Yield so that other connections can
        // add requests: even the smallest batch costs each member a message and an fsync.
        yield_now().await;
        batch.extend(std::iter::from_fn(|| inbox.try_recv().ok()).take(BATCH_MAX - batch.len()));
        let batch = std::mem::replace(&mut batch, Vec::with_capacity(BATCH_MAX));
        for part in parts(batch, |proposal| proposal.command.len()) {
            under_way.spawn(road.clone().hand_over(part));
        }
        while under_way.try_join_next().is_some() {}
    }
}

/// Splits a batch into parts of at most [`BATCH_BYTES_MAX`]. A larger item gets its own part.
fn parts<T>(batch: Vec<T>, len: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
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

impl Road {
    async fn hand_over(self, batch: Vec<Proposal>) {
        let mut traced = Traced::new(batch.iter().map(|proposal| proposal.trace));
        let (ids, commands): (Vec<u64>, Vec<Bytes>) =
            batch.into_iter().map(|proposal| (proposal.id, proposal.command)).unzip();
        let Leadership { leader: Some(leader), term } = self.leader.leadership() else {
            return self.settle_all(&ids, None, || Fate::NotProposed);
        };
        let forwarding =
            if traced.is_empty() || self.leader.is_here() { Vec::new() } else { traced.forward() };
        let propose = Propose { commands, traces: traced.into_wire() };
        let timeout = self.leader.with_elections(self.timeout);
        let (sent, asked) = if self.older.load(Ordering::Relaxed) >= term {
            (None, self.leader.ask_at(leader, propose, timeout).await.map(Some))
        } else {
            let Some(sent) = self.replies.send(&ids, term, leader) else {
                return self.settle_all(&ids, None, || Fate::NotProposed);
            };
            let (epoch, way) = (self.replies.epoch(), sent.way);
            let applied = Some(self.leader.applied_here());
            let once = ProposeOnce { propose: Some(propose), term, epoch, way, applied };
            (Some(sent), self.leader.ask_at(leader, once, timeout).await)
        };
        if let Err(error) = &asked {
            forwarding.iter().for_each(|span| traces::set_failed(span, &error.to_string()));
        }
        match asked {
            Ok(Some(reply)) => self.settle(&ids, sent, &reply),
            Ok(None) => {
                self.older.fetch_max(term, Ordering::Relaxed);
                self.settle_all(&ids, sent, || Fate::NotProposed);
            }
            Err(AskError::ConnectionLost) => self.lose(&ids, sent),
            Err(AskError::NoLeader) => self.settle_all(&ids, sent, || Fate::NotProposed),
            // Each waiter has its own deadline.
            Err(AskError::Timeout) => (),
        }
    }

    /// Resolves the proposals that the leader did not commit; the rest resolve when applied
    /// locally. `sent` is `None` for a leader of an older release. Such a leader may append a
    /// command in any term it leads, so proposals that it lost cannot be retried.
    fn settle(&self, ids: &[u64], sent: Option<Sent>, reply: &ProposeReply) {
        if reply.overloaded {
            return self.settle_all(ids, sent, || Fate::Overloaded);
        }
        let settle = |positions: &[u32], fate: fn() -> Fate| {
            of(ids, positions).for_each(|id| self.replies.settle(id, sent, fate()));
        };
        settle(&reply.refused, || Fate::NotProposed);
        match sent {
            Some(_) => self.replies.doubt(of(ids, &reply.unknown), Doubt::LeaderDeposed),
            None => settle(&reply.unknown, || Fate::Unknown),
        }
    }

    fn settle_all(&self, ids: &[u64], sent: Option<Sent>, fate: fn() -> Fate) {
        ids.iter().for_each(|id| self.replies.settle(*id, sent, fate()));
    }

    /// Handles the loss of the connection that carried `ids`. The leader may have received them.
    fn lose(&self, ids: &[u64], sent: Option<Sent>) {
        fail::fail_point!("lost-proposals-repeated", |_| {
            self.settle_all(ids, sent, || Fate::NotProposed);
        });
        let Some(Sent { way, .. }) = sent else {
            return self.settle_all(ids, sent, || Fate::ConnectionLost);
        };
        self.replies.doubt(ids.iter().copied(), Doubt::ConnectionLost);
        if self.replies.lose(way) {
            tokio::spawn(self.clone().probe());
        }
    }

    /// Proposes a no-op in the new connection epoch until one is applied. Any earlier proposal not
    /// applied by then is lost. The first entry of a new leader proves the same.
    async fn probe(self) {
        while self.replies.are_in_doubt() {
            let nothing = Operation::LeaseCheckpoint(LeaseCheckpointRequest::default());
            let mut command = known_to_every_release(nothing);
            let id = self.replies.stamp(&mut command);
            let mut waiter = self.replies.wait(id);
            let proposal = Proposal { id, command: command.encode_to_vec().into(), trace: None };
            let Some(queue) = self.queue.upgrade() else { return };
            let sent = queue.send(proposal).await;
            drop(queue);
            if sent.is_err() {
                return;
            }
            match timeout(self.timeout, waiter.fate()).await {
                Ok(Fate::Applied(_) | Fate::Unknown) => return,
                Ok(_) | Err(_) => sleep(PROBE_RETRY).await,
            }
        }
    }
}

/// Returns the proposal ids at `positions`.
fn of(ids: &[u64], positions: &[u32]) -> impl Iterator<Item = u64> {
    positions.iter().filter_map(|at| ids.get(usize::try_from(*at).ok()?).copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_cut_by_its_bytes() {
        #[track_caller]
        fn check(lengths: &[usize], expected: &[&[usize]]) {
            assert_eq!(parts(lengths.to_vec(), |length| *length), expected);
        }
        const HALF: usize = BATCH_BYTES_MAX / 2;
        check(&[1, 2, 3], &[&[1, 2, 3]]);
        check(&[HALF, HALF, 1, HALF], &[&[HALF, HALF], &[1, HALF]]);
        check(&[3 * HALF, 3 * HALF, 1], &[&[3 * HALF], &[3 * HALF], &[1]]);
    }
}
