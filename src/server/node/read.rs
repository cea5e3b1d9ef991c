//! Reading, as fresh as asked. Reads never pass through the Raft log: a linearizable one asks the
//! leader for a read index and then waits until this member has applied that far. A bounded one
//! does so only if this member does not know that it is fresh enough.

pub(crate) mod coalesce;
pub(crate) mod consistency;
pub(crate) mod staleness;

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout, timeout_at},
};
use tracing::Instrument;

use super::queue::enqueue;
use crate::{
    mvcc::HashKv,
    node::{
        Error,
        compaction::{Compactions, hashes::Hashes},
        peer_rpc::leader_client::{Again, AskError, Leader},
    },
    raft::{Held, Raft},
    state_machine::View,
    storage::Storage,
    watch::WatchHub,
};
use base::{
    proto::peer::{HeldVote, ReadIndex},
    telemetry::{METERS, traces},
    types::{Revision, TraceContext},
};
use consistency::Consistency;
use staleness::{Beacon, Bound};

/// How fresh an answer must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Sees every write acknowledged before the request began. Costs a round to a quorum.
    Linearizable,
    /// Lags by no more than the bound. Costs a round when this member last heard from the leader
    /// too long ago.
    Within(Bound),
    /// Sees the revision. Waits until this member has applied it.
    AtLeast(Revision),
    /// Whatever this member has applied.
    Any,
}

/// A view with what is known of its age.
pub struct Fresh {
    pub view: View,
    /// Everything acknowledged this long before the request arrived is seen; `None` when nothing is
    /// known.
    pub staleness: Option<Duration>,
}

/// Reads that wait for the next round. Further ones wait for a place in the queue.
const QUEUE_MAX: usize = 4096;

/// Opens views of the state. Clones share the rounds.
#[derive(Clone)]
pub struct Reader {
    raft: Raft,
    storage: Storage,
    hub: WatchHub,
    rounds: mpsc::Sender<Waiting>,
    beacon: Beacon,
    compactions: Compactions,
    hashes: Hashes,
    timeout: Duration,
}

impl Reader {
    /// The handle, and the task that makes the rounds until every handle is gone.
    pub(crate) fn new(
        raft: Raft,
        leader: Leader,
        (storage, hub): (Storage, WatchHub),
        (compactions, hashes): (Compactions, Hashes),
        timeout: Duration,
    ) -> (Reader, impl Future<Output = ()> + Send + 'static) {
        let (rounds, inbox) = mpsc::channel(QUEUE_MAX);
        let beacon = Beacon::default();
        let maker = Maker { raft: raft.clone(), leader, beacon: beacon.clone(), timeout };
        let reader = Reader { raft, storage, hub, rounds, beacon, compactions, hashes, timeout };
        (reader, maker.run(inbox))
    }

    /// # Errors
    /// No leader could be asked in time, or the store can't be read.
    pub async fn view(&self, freshness: Freshness) -> Result<View, Error> {
        self.reach(freshness, None).await?;
        Ok(View::new(self.storage.snapshot())?)
    }

    /// A linearizable view, unless applying stalls: then the newest view that there is.
    ///
    /// # Errors
    /// No leader could be asked in time, or the store can't be read.
    pub async fn view_unless_stalled(&self) -> Result<View, Error> {
        let deadline = Instant::now() + self.raft.with_elections(self.timeout);
        let index = self.read_index(deadline).await?;
        self.raft.applied().wait_unless_stalled(index).await.map_err(|_| Error::Stopped)?;
        Ok(View::new(self.storage.snapshot())?)
    }

    /// As [`Reader::view`], with the view's age, and within `patience` if that is shorter than the
    /// time that a request may take anyway.
    ///
    /// # Errors
    /// This member did not become fresh enough in time, or the store can't be read.
    pub async fn fresh_view(
        &self,
        freshness: Freshness,
        patience: Option<Duration>,
    ) -> Result<Fresh, Error> {
        let arrived = Instant::now();
        self.reach(freshness, patience).await?;
        // Before the view is opened: what is applied in between only makes the view fresher.
        let staleness = self.beacon.staleness(self.raft.applied().index(), arrived);
        Ok(Fresh { view: View::new(self.storage.snapshot())?, staleness })
    }

    /// Returns once this member is this fresh.
    ///
    /// # Errors
    /// It did not become so in time.
    pub async fn reach(
        &self,
        freshness: Freshness,
        patience: Option<Duration>,
    ) -> Result<(), Error> {
        let timeout = || {
            let most = self.raft.with_elections(self.timeout);
            most.min(patience.unwrap_or(most))
        };
        match freshness {
            Freshness::Linearizable => self.catch_up(Instant::now() + timeout()).await,
            Freshness::Within(bound) => Box::pin(self.catch_up_within(bound, timeout())).await,
            Freshness::AtLeast(revision) => {
                Box::pin(self.catch_up_to(revision, Instant::now() + timeout())).await
            }
            Freshness::Any => Ok(()),
        }
    }

    /// Prepares for reads of this consistency for as long as the member runs, so that they need not
    /// wait, if that is possible.
    pub fn prepare_for(&self, consistency: Consistency) {
        match consistency {
            Consistency::Bounded(Bound { time: Some(time), .. }) => self.beacon.always_want(time),
            Consistency::Bounded(Bound { time: None, .. })
            | Consistency::Strong
            | Consistency::Session
            | Consistency::Prefix
            | Consistency::Eventual => {}
        }
    }

    /// Returns when this member no longer holds versions that a compaction at `floor` drops.
    pub async fn compacted(&self, floor: Revision) -> Result<(), Error> {
        let mut compacted = self.compactions.done();
        let reached = compacted.wait_for(|done| done.is_some_and(|done| done >= floor));
        tokio::select! {
            reached = reached => reached.map(drop).map_err(|_| Error::Stopped),
            _ = self.raft.stopped() => Err(Error::Stopped),
        }
    }

    /// HashKV, and the newest revision when it was asked for. For a revision at which this member
    /// has compacted, the hash is the one that it found then, if it still remembers it.
    ///
    /// # Errors
    /// The revision is compacted or in the future, or the store can't be read.
    pub async fn hash_kv(&self, revision: i64) -> Result<(HashKv, Revision), Error> {
        Ok(self.hashes.at(revision).await?)
    }

    /// Returns once this member has applied everything that was acknowledged before the call.
    async fn catch_up(&self, deadline: Instant) -> Result<(), Error> {
        let index = pin!(self.read_index(deadline)).instrument(traces::part("read_index")).await?;
        pin!(timeout_at(deadline, self.raft.applied().wait(index)))
            .instrument(traces::part("wait_applied"))
            .await
            .map_err(|_| Error::Timeout)?
            .map_err(|_| Error::Stopped)
    }

    /// Returns once this member is known to keep the bound: at once if it is, after a round of its
    /// own, or because of one that was under way.
    async fn catch_up_within(&self, bound: Bound, timeout: Duration) -> Result<(), Error> {
        let arrived = Instant::now();
        if let Some(time) = bound.time {
            self.beacon.want(time);
        }
        let caught_up = tokio::select! {
            biased;
            proven = self.until_proven(bound, arrived) => proven,
            caught_up = self.catch_up(arrived + timeout) => caught_up,
        };
        caught_up.map_err(|error| match error {
            Error::Timeout => {
                let staleness = self.beacon.staleness(self.raft.applied().index(), arrived);
                Error::TooStale(staleness.map(|staleness| staleness + arrived.elapsed()))
            }
            error => error,
        })
    }

    /// Relies on rounds that are made for others; makes none.
    async fn until_proven(&self, bound: Bound, arrived: Instant) -> Result<(), Error> {
        let mut answered = self.beacon.answered();
        loop {
            answered.borrow_and_update();
            if let Some(index) = self.beacon.target(bound, arrived) {
                return self.raft.applied().wait(index).await.map_err(|_| Error::Stopped);
            }
            answered.changed().await.map_err(|_| Error::Stopped)?;
        }
    }

    /// Returns once this member has applied what made the revision.
    async fn catch_up_to(&self, revision: Revision, deadline: Instant) -> Result<(), Error> {
        loop {
            let applied = self.raft.applied().index();
            // What is applied is published before it counts as applied.
            let newest = self.hub.head();
            if newest >= revision {
                return Ok(());
            }
            timeout_at(deadline, self.raft.applied().wait(applied + 1))
                .await
                .map_err(|_| Error::SessionNotAvailable { asked: revision, newest })?
                .map_err(|_| Error::Stopped)?;
        }
    }

    /// Asking again is always safe: a read changes nothing.
    async fn read_index(&self, deadline: Instant) -> Result<u64, Error> {
        let mut again = Again::until(deadline, &self.raft);
        loop {
            let (sender, answer) = oneshot::channel();
            let waiting = Waiting { answer: sender, trace: traces::current() };
            enqueue(&self.rounds, waiting, deadline).await?;
            match timeout_at(deadline, answer).await {
                Err(_) => return Err(Error::Timeout),
                Ok(Err(_)) => return Err(Error::Stopped),
                Ok(Ok(Ok(index))) => return Ok(index),
                Ok(Ok(Err(_))) => Box::pin(again.wait()).await?,
            }
        }
    }
}

/// A read that waits for a round.
struct Waiting {
    answer: oneshot::Sender<Result<u64, AskError>>,
    trace: Option<TraceContext>,
}

/// Makes rounds of read index.
struct Maker {
    raft: Raft,
    leader: Leader,
    beacon: Beacon,
    timeout: Duration,
}

impl Maker {
    /// Returns when no reader is left.
    async fn run(self, inbox: mpsc::Receiver<Waiting>) {
        tokio::select! {
            () = self.serve(inbox) => {}
            () = self.shine() => {}
        }
    }

    /// Makes the beacon's rounds, for ever.
    async fn shine(&self) {
        loop {
            self.beacon.until_due().await;
            METERS.reads.beacon_rounds.inc();
            // If it fails, the next one may be luckier.
            let _ = self.round(Vec::new()).await;
        }
    }

    async fn serve(&self, inbox: mpsc::Receiver<Waiting>) {
        coalesce::share(inbox, QUEUE_MAX, |waiting| self.answer(waiting)).await;
    }

    /// Answers these reads with a round of their own.
    async fn answer(&self, waiting: Vec<Waiting>) {
        let traces = waiting.iter().filter_map(|waiting| waiting.trace);
        let traces = traces.map(|trace| Bytes::copy_from_slice(&trace.encode())).collect();
        let index = self.round(traces).await;
        match &index {
            Ok(_) => {}
            Err(AskError::Timeout) => {
                METERS.reads.slow_rounds.inc();
            }
            Err(AskError::NoLeader | AskError::ConnectionLost) => {
                METERS.reads.failed_rounds.inc();
            }
        }
        for waiter in waiting {
            // A reader that has given up needs no index.
            let _ = waiter.answer.send(index);
        }
    }

    async fn round(&self, traces: Vec<Bytes>) -> Result<u64, AskError> {
        let sent = self.beacon.begin();
        // The leader knows its own vote. A member that can't tell soon is asked by it, if need be.
        let held = match self.leader.is_here() {
            true => None,
            false => timeout(self.raft.timing().heartbeat, self.raft.held()).await.ok().flatten(),
        };
        let held = held.map(|Held { by, term, node }| HeldVote { member: by.0, term, node });
        let timeout = self.raft.with_elections(self.timeout);
        let asked = self.leader.ask_while_it_leads(ReadIndex { traces, held }, timeout).await;
        let index = asked.map(|reply| reply.index);
        self.beacon.end(sent, index.ok(), self.raft.applied().index());
        index
    }
}
