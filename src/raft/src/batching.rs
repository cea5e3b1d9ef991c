//! Merges the proposals of all members into fewer appends while the leader is under load.
//!
//! The [`Pacer`] decides how long a proposal is held. Holding is safe because it cannot be told
//! from a delay in the network, provided that:
//!
//! 1. Proposals of one term reach openraft in the order of their calls, on which the fencing of
//!    connection epochs relies. Both the direct and the delayed submission hold one fair lock.
//! 2. A held proposal is submitted exactly once, even if its caller is cancelled. A task of its
//!    own submits each held batch.
//! 3. A caller gets the outcomes of its own commands.

mod pacer;

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use self::pacer::Pacer;
use super::{Proposals, ProposeError, Raft};
use orrery_proto::read_mode::ReadMode;
use orrery_types::TraceContext;

type Outcomes = Vec<Result<(), ProposeError>>;

/// The leader's held proposals, and its measurements of earlier ones.
#[derive(Default)]
pub(crate) struct Batcher {
    held: tokio::sync::Mutex<Option<HeldBatch>>,
    pacer: Mutex<Pacer>,
}

/// Commands that wait to be submitted together.
struct HeldBatch {
    term: u64,
    commands: Vec<Bytes>,
    /// Total size of `commands`.
    bytes: usize,
    traces: Vec<(usize, TraceContext)>,
    /// Each caller's number of commands, in order, and the channel for their outcomes.
    callers: Vec<(usize, oneshot::Sender<Outcomes>)>,
    /// Dropped to submit the batch before it is due.
    timer: Option<oneshot::Sender<()>>,
}

/// Counts commands as submitted and not yet applied, until it is dropped.
struct InFlight {
    raft: Raft,
    count: usize,
}

impl Proposals<'_> {
    /// Like [`Proposals::submit`], but may hold the commands for a few milliseconds, and append them
    /// together with those of later calls. Later calls of this method follow them in the log.
    pub async fn submit_batched(
        self,
        term: u64,
        commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> impl Future<Output = Outcomes> + Send + use<> {
        let count = commands.len();
        let now = Instant::now();
        let mut held = self.raft.0.batcher.held.lock().await;
        let due = {
            let (held_count, held_bytes) =
                held.as_ref().map_or((0, 0), |batch| (batch.commands.len(), batch.bytes));
            let unapplied = self.raft.committed_index().saturating_sub(self.raft.0.applied.index());
            let mut pacer = self.raft.0.batcher.pacer();
            pacer.record_unapplied(usize::try_from(unapplied).unwrap_or(usize::MAX));
            pacer.record_arrival(count, now);
            pacer.hold_until(held_count + count, held_bytes + total_bytes(&commands), now)
        };
        let overtakes = held.is_some() && is_overtaken();
        if let Some(due) = due.filter(|_| held.is_none()) {
            let (timer, cancelled) = oneshot::channel();
            *held = Some(HeldBatch::new(term, timer));
            let raft = self.raft.clone();
            tokio::spawn(async move { raft.proposals().submit_held(due, cancelled).await });
        }
        // Commands of different terms need no order: openraft rejects those of the earlier term
        // once it has accepted any of the later.
        match held.as_mut().filter(|batch| batch.term == term && !overtakes) {
            Some(batch) => {
                batch.timer.take_if(|_| due.is_none());
                let unknown = move |_| vec![Err(ProposeError::Unknown); count];
                let outcomes = batch.push(commands, traces);
                outcomes.map(move |outcomes| outcomes.unwrap_or_else(unknown)).left_future()
            }
            None => self.submit_measured(term, commands, traces).await.right_future(),
        }
    }

    /// Submits the held batch when it is due or its timer is cancelled, and reports its outcomes.
    async fn submit_held(self, due: Instant, cancelled: oneshot::Receiver<()>) {
        let _ = timeout_at(due, cancelled).await;
        let mut held = self.raft.0.batcher.held.lock().await;
        let Some(HeldBatch { term, commands, traces, callers, .. }) = held.take() else { return };
        if is_repeated() {
            drop(self.submit(term, commands.clone(), Vec::new()).await);
        }
        let outcomes = self.submit_measured(term, commands, traces).await;
        drop(held);
        distribute(outcomes.await, callers);
    }

    /// Submits one batch, and tells the pacer how long it took.
    async fn submit_measured(
        self,
        term: u64,
        commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> impl Future<Output = Outcomes> + Send + use<> {
        let count = commands.len();
        let start = Instant::now();
        let bytes = total_bytes(&commands);
        let is_sample = self.raft.0.batcher.pacer().record_submission(count, bytes, start);
        let in_flight = InFlight { raft: self.raft.clone(), count };
        let outcomes = self.submit(term, commands, traces).await;
        async move {
            let outcomes = outcomes.await;
            if is_sample && outcomes.iter().all(Result::is_ok) {
                let raft = &in_flight.raft;
                let latency = start.elapsed();
                let waiting = raft.proposals().waiting_time();
                raft.0.batcher.pacer().record_latency(latency, waiting);
            }
            outcomes
        }
    }

    /// Returns how long a batch waits for the disk and for the round trip to a quorum. `None`
    /// rules out holding: that time is unknown, commit wait adds to it, or an append has no
    /// messages to save.
    fn waiting_time(self) -> Option<Duration> {
        if *self.raft.0.reads.mode.borrow() == ReadMode::CommitWait {
            return None;
        }
        let round_trip =
            self.raft.links().nearest_quorum(|id| self.raft.0.peers.network_round_trip(id))?;
        Some(round_trip + self.raft.0.append_time.get())
    }
}

impl Batcher {
    fn pacer(&self) -> MutexGuard<'_, Pacer> {
        self.pacer.lock().expect("pacer lock poisoned")
    }
}

impl HeldBatch {
    fn new(term: u64, timer: oneshot::Sender<()>) -> HeldBatch {
        let (commands, bytes, traces, callers) = Default::default();
        HeldBatch { term, commands, bytes, traces, callers, timer: Some(timer) }
    }

    /// Adds one caller's commands. `traces` has positions within them.
    fn push(
        &mut self,
        mut commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> oneshot::Receiver<Outcomes> {
        let offset = self.commands.len();
        let count = commands.len();
        let own = traces.into_iter().filter(|(position, _)| *position < count);
        self.traces.extend(own.map(|(position, trace)| (offset + position, trace)));
        self.bytes += total_bytes(&commands);
        self.commands.append(&mut commands);
        let (sender, outcomes) = oneshot::channel();
        self.callers.push((count, sender));
        outcomes
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.raft.0.batcher.pacer().record_completion(self.count);
    }
}

fn total_bytes(commands: &[Bytes]) -> usize {
    commands.iter().map(Bytes::len).sum()
}

/// Sends each caller its part of a batch's outcomes.
fn distribute(outcomes: Outcomes, callers: Vec<(usize, oneshot::Sender<Outcomes>)>) {
    let mut outcomes = outcomes.into_iter();
    for (count, sender) in callers {
        // The caller may be gone.
        let _ = sender.send(outcomes.by_ref().take(count).collect());
    }
}

/// Failpoint predicate that breaks invariant 1; false in release builds.
fn is_overtaken() -> bool {
    fail::fail_point!("held-proposals-overtaken", |_| true);
    false
}

/// Failpoint predicate that breaks invariant 2; false in release builds.
fn is_repeated() -> bool {
    fail::fail_point!("held-proposals-repeated", |_| true);
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commands(texts: &[&'static str]) -> Vec<Bytes> {
        texts.iter().map(|text| Bytes::from_static(text.as_bytes())).collect()
    }

    #[test]
    fn callers_get_their_own_outcomes_even_if_one_is_gone() {
        use ProposeError::{NotLeader, Unknown};
        let mut batch = HeldBatch::new(1, oneshot::channel().0);
        let mut first = batch.push(commands(&["a", "b"]), Vec::new());
        drop(batch.push(commands(&["c"]), Vec::new()));
        let mut third = batch.push(commands(&["d"]), Vec::new());
        assert_eq!((batch.commands, batch.bytes), (commands(&["a", "b", "c", "d"]), 4));
        distribute(vec![Ok(()), Err(Unknown), Ok(()), Err(NotLeader)], batch.callers);
        assert_eq!(first.try_recv(), Ok(vec![Ok(()), Err(Unknown)]));
        assert_eq!(third.try_recv(), Ok(vec![Err(NotLeader)]));
    }

    #[test]
    fn traces_stay_with_their_commands() {
        let trace = TraceContext { trace: [1; 16], span: [2; 8], is_remote: false };
        let mut batch = HeldBatch::new(1, oneshot::channel().0);
        drop(batch.push(commands(&["a", "b"]), vec![(1, trace), (2, trace)]));
        drop(batch.push(commands(&["c", "d"]), vec![(1, trace)]));
        assert_eq!(batch.traces, [(1, trace), (3, trace)]);
    }
}
