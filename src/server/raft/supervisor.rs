//! Supervision and in-process restart of the openraft instance.
//!
//! openraft fixes its timing at startup. Elections and heartbeats can be toggled at runtime, but
//! the leader lease cannot change: the time for which followers reject votes, and after which an
//! unacknowledged leader rejects writes. Changing the timing therefore starts a new instance on the
//! same log and state. The apply thread, the log writer, peer connections and waiting callers all
//! outlive the restart.
//!
//! The new instance recovers as if after a crash, from the log and state alone, and assumes that
//! they are durable. It therefore starts only when all writes of the old instance are synced and
//! none of its tasks can modify them. Requests that the old instance left pending are retried, or
//! complete when their entry is applied.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{Config, async_runtime::watch::WatchReceiver};
use rand::{Rng, rngs::StdRng};
use tokio::{
    sync::{mpsc, oneshot},
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};
use tracing::error;

use super::{
    HistoryCheck, MetricsReceiver, OpenMetrics, OpenRaft, StartError, Timing, apply::ApplyHandle,
    config::openraft_config, log_store::LogStore, outgoing::Outgoing, runtime,
    snapshot::outgoing::Pictures, traces::Traced, transport::Peers,
};
use crate::settings::Settings;
use base::{sync::watch, types::MemberId};

/// Time that an outgoing instance gets to finish in-flight calls. Enough for a slow disk, but short
/// because new calls are blocked meanwhile.
const LAST_ANSWERS: Duration = Duration::from_secs(1);

/// Capacity of the supervisor's queue. Requests normally arrive one at a time.
const ORDERS_MAX: usize = 4;

/// Dependencies shared by successive openraft instances.
pub(super) struct Makings {
    pub(super) id: MemberId,
    pub(super) settings: Settings,
    pub(super) log: LogStore,
    pub(super) machine: ApplyHandle,
    pub(super) peers: Peers,
    pub(super) leader: watch::Receiver<Option<MemberId>>,
    /// Whether the member starts elections automatically.
    pub(super) campaigns: Arc<AtomicBool>,
    pub(super) pictures: Pictures,
    pub(super) traced: Traced,
    pub(super) history: HistoryCheck,
    pub(super) random: StdRng,
}

/// A single openraft instance.
pub(super) struct Run {
    pub(super) open: OpenRaft,
    pub(super) metrics: MetricsReceiver,
    pub(super) timing: Timing,
    /// Cancelled when replacement of this instance begins.
    replaced: CancellationToken,
    /// In-flight calls.
    calls: TaskTracker,
    /// Live handles through which the instance reads the log or modifies the state.
    hands: TaskTracker,
}

/// Access to the current instance. Holding it delays replacement, by at most `DRAIN_TIMEOUT`.
pub(super) struct Call {
    run: Arc<Run>,
    _under_way: TaskTrackerToken,
}

/// Tracks the current openraft instance and replaces it on request. Cheap to clone.
#[derive(Clone)]
pub(super) struct Runs {
    run: watch::Receiver<Arc<Run>>,
    orders: mpsc::Sender<Order>,
}

enum Order {
    Replace(Timing, oneshot::Sender<()>),
    End(oneshot::Sender<()>),
}

impl Makings {
    /// Builds an instance without starting it.
    async fn build(&mut self, timing: Timing) -> Result<Run, StartError> {
        let config = openraft_config(timing, &self.settings)?;
        let config = Config { enable_elect: self.campaigns.load(Ordering::Relaxed), ..config };
        self.peers.be_patient(timing.election);
        let hands = TaskTracker::new();
        let (log, machine) = (self.log.in_hand(&hands), self.machine.in_hand(&hands));
        let limit = timing.heartbeat * 5;
        let (peers, leader) = (self.peers.clone(), self.leader.clone());
        let shared = (&self.pictures, &self.traced, &self.history);
        let outgoing = Outgoing::new(peers, leader, limit, shared);
        let built = OpenRaft::build(self.id.0, Arc::new(config), outgoing, log, machine);
        let built = runtime::seeded(self.random.random(), built).await;
        let open = built.map_err(|fatal| StartError::Raft(fatal.to_string()))?;
        Ok(Run {
            metrics: open.metrics(),
            open,
            timing,
            replaced: CancellationToken::new(),
            calls: TaskTracker::new(),
            hands,
        })
    }

    /// Shuts down `old`, starts a new instance and waits for its first metrics.
    async fn replace(&mut self, old: &Run, timing: Timing) -> Result<Run, StartError> {
        old.replaced.cancel();
        old.calls.close();
        let _ = timeout(LAST_ANSWERS, old.calls.wait()).await;
        // Barrier: once this returns, every earlier proposal has been appended or rejected.
        let _ = old.open.with_raft_state(|_| ()).await;
        let _ = old.open.shutdown().await;
        old.hands.close();
        old.hands.wait().await;
        self.log.flushed().await?;
        let new = self.build(timing).await?;
        let mut metrics = new.metrics.clone();
        new.start(self.random.random());
        let _ = metrics.changed().await;
        Ok(new)
    }

    /// Handles requests until shutdown or until all senders are dropped.
    async fn serve(mut self, mut orders: mpsc::Receiver<Order>, run: watch::Sender<Arc<Run>>) {
        while let Some(order) = orders.recv().await {
            let now = run.borrow().clone();
            let done = match order {
                Order::Replace(timing, done) => {
                    if !now.is_ended() && now.timing != timing {
                        let next = self.replace(&now, timing).await.unwrap_or_else(|error| {
                            error!(%error, "failed to restart Raft");
                            now.ended()
                        });
                        run.send_replace(Arc::new(next));
                        // The flag may have changed while no instance was running.
                        let campaigns = self.campaigns.load(Ordering::Relaxed);
                        run.borrow().open.runtime_config().elect(campaigns);
                    }
                    done
                }
                Order::End(done) => {
                    // Errors do not matter: it stops anyway, and a panic aborts the process.
                    let _ = now.open.shutdown().await;
                    let _ = done.send(());
                    return;
                }
            };
            // The caller may be gone.
            let _ = done.send(());
        }
    }
}

impl Run {
    /// Starts campaigning and voting. No messages are sent before this call.
    pub(super) fn start(&self, seed: u64) {
        runtime::seeded_now(seed, || self.open.run());
        let beating = beat(self.open.clone(), self.metrics.clone(), self.timing.heartbeat);
        tokio::spawn(self.replaced.clone().run_until_cancelled_owned(beating));
    }

    /// Returns whether the instance has stopped with no replacement coming.
    fn is_ended(&self) -> bool {
        !self.is_replaced() && self.metrics.borrow_watched().running_state.is_err()
    }

    /// Returns whether the instance has been or is being replaced.
    pub(super) fn is_replaced(&self) -> bool {
        self.replaced.is_cancelled()
    }

    /// Returns a copy that is not marked as replaced, and thus reports as stopped.
    fn ended(&self) -> Run {
        Run {
            open: self.open.clone(),
            metrics: self.metrics.clone(),
            timing: self.timing,
            replaced: CancellationToken::new(),
            calls: TaskTracker::new(),
            hands: TaskTracker::new(),
        }
    }
}

/// Triggers heartbeats while this member is the leader.
///
/// openraft's built-in heartbeats wait for each response only until the next one is due, so none
/// would count if the round trip exceeded the interval.
async fn beat(open: OpenRaft, metrics: MetricsReceiver, every: Duration) {
    let mut beats = interval(every);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        beats.tick().await;
        let (leads, has_ended) = {
            let metrics = metrics.borrow_watched();
            (metrics.state.is_leader(), metrics.running_state.is_err())
        };
        if has_ended || leads && open.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

impl Runs {
    /// Builds the first instance. The caller must start it.
    pub(super) async fn new(mut makings: Makings, timing: Timing) -> Result<Runs, StartError> {
        let (sender, run) = watch::channel(Arc::new(makings.build(timing).await?));
        let (orders, inbox) = mpsc::channel(ORDERS_MAX);
        tokio::spawn(makings.serve(inbox, sender));
        Ok(Runs { run, orders })
    }

    /// Returns the latest instance, which may have stopped.
    pub(super) fn now(&self) -> Arc<Run> {
        self.run.borrow().clone()
    }

    pub(super) fn timing(&self) -> Timing {
        self.run.borrow().timing
    }

    /// Calls `f` with openraft's metrics. `f` blocks openraft and must be quick.
    pub(super) fn look<T>(&self, look: impl FnOnce(&OpenMetrics) -> T) -> T {
        look(&self.now().metrics.borrow_watched())
    }

    pub(super) fn is_ended(&self) -> bool {
        self.run.borrow().is_ended()
    }

    /// Waits for the replacement of the stopped instance `old`. Returns `None` if there is none.
    pub(super) async fn after(&self, old: &Arc<Run>) -> Option<Arc<Run>> {
        if !old.is_replaced() {
            return None;
        }
        let mut run = self.run.clone();
        let next = run.wait_for(|run| !Arc::ptr_eq(run, old)).await.ok()?;
        Some(next.clone())
    }

    /// Returns a guard for the current instance, waiting out any replacement in progress.
    pub(super) async fn call(&self) -> Call {
        let mut run = self.now();
        loop {
            // Take the token first: an instance is marked as replaced before its calls are drained.
            let under_way = run.calls.token();
            if !run.is_replaced() {
                return Call { run, _under_way: under_way };
            }
            drop(under_way);
            match self.after(&run).await {
                Some(next) => run = next,
                None => return Call { _under_way: run.calls.token(), run },
            }
        }
    }

    /// Switches to `timing`. Returns once it is in effect or Raft has stopped.
    pub(super) async fn replace(&self, timing: Timing) {
        self.order(|done| Order::Replace(timing, done)).await;
    }

    pub(super) async fn end(&self) {
        self.order(Order::End).await;
    }

    async fn order(&self, order: impl FnOnce(oneshot::Sender<()>) -> Order) {
        let (done, is_done) = oneshot::channel();
        // Sending fails only if Raft has stopped.
        if self.orders.send(order(done)).await.is_ok() {
            let _ = is_done.await;
        }
    }
}

impl Call {
    /// Releases the guard. Work started through it may continue.
    pub(super) fn leave(self) -> Arc<Run> {
        self.run
    }

    /// Resolves when replacement of this instance begins.
    pub(super) fn replaced(&self) -> impl Future<Output = ()> + Send + use<> {
        self.run.replaced.clone().cancelled_owned()
    }
}

impl Deref for Call {
    type Target = OpenRaft;

    fn deref(&self) -> &OpenRaft {
        &self.run.open
    }
}
