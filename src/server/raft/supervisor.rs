//! openraft, and replacing it by another one.
//!
//! openraft takes its timing when it starts. Only elections and heartbeats as such can be switched
//! while it runs; the time for which followers refuse votes, and after which a leader that they do
//! not acknowledge refuses writes, is fixed. So another timing takes another openraft, started in
//! this process from the same log and the same state. All else goes on: the thread that applies,
//! the log's writer, the connections, and the callers that wait for an answer.
//!
//! The new one starts as after a crash of the process, and knows only what the log and the state
//! hold. It takes that to be durable, so it begins once everything that the old one has written is,
//! and once nothing of the old one is left that could change it. What the old one had not answered
//! is asked again, or answered when it is applied.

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

/// How long an openraft that is to end may take to answer what it has been asked: as long as a slow
/// disk takes. It is asked nothing new meanwhile, so not for long.
const LAST_ANSWERS: Duration = Duration::from_secs(1);

/// Orders that wait for the one before them. They come one at a time.
const ORDERS_MAX: usize = 4;

/// What every openraft of a member is made of.
pub(super) struct Makings {
    pub(super) id: MemberId,
    pub(super) settings: Settings,
    pub(super) log: LogStore,
    pub(super) machine: ApplyHandle,
    pub(super) peers: Peers,
    pub(super) leader: watch::Receiver<Option<MemberId>>,
    /// Whether the member stands for election by itself.
    pub(super) campaigns: Arc<AtomicBool>,
    pub(super) pictures: Pictures,
    pub(super) traced: Traced,
    pub(super) history: HistoryCheck,
    pub(super) random: StdRng,
}

/// One openraft, from its start to its end.
pub(super) struct Run {
    pub(super) open: OpenRaft,
    pub(super) metrics: MetricsReceiver,
    pub(super) timing: Timing,
    /// Cancelled when another one is to take its place.
    replaced: CancellationToken,
    /// What it has been asked and has not answered.
    calls: TaskTracker,
    /// Its parts that read the log or change the state.
    hands: TaskTracker,
}

/// A question to openraft: as long as there is one, it is not replaced.
pub(super) struct Call {
    run: Arc<Run>,
    _under_way: TaskTrackerToken,
}

/// The runs of a member's openraft, of which the newest counts. Clones share them.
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
    /// Builds an openraft that does not run yet.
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

    /// Ends the old one, starts another one, and waits until that has reported its state.
    async fn replace(&mut self, old: &Run, timing: Timing) -> Result<Run, StartError> {
        old.replaced.cancel();
        old.calls.close();
        let _ = timeout(LAST_ANSWERS, old.calls.wait()).await;
        // What was proposed before has either been refused or is in the log once this is answered.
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

    /// Carries out orders until the last one, or until no caller is left that could give any.
    async fn serve(mut self, mut orders: mpsc::Receiver<Order>, run: watch::Sender<Arc<Run>>) {
        while let Some(order) = orders.recv().await {
            let now = run.borrow().clone();
            let done = match order {
                Order::Replace(timing, done) => {
                    if !now.is_ended() && now.timing != timing {
                        let next = self.replace(&now, timing).await.unwrap_or_else(|error| {
                            error!(%error, "Raft does not start again");
                            now.ended()
                        });
                        run.send_replace(Arc::new(next));
                        // This may have changed while there was no openraft to be told.
                        let campaigns = self.campaigns.load(Ordering::Relaxed);
                        run.borrow().open.runtime_config().elect(campaigns);
                    }
                    done
                }
                Order::End(done) => {
                    // It ends in any case; a task that panicked has aborted the process.
                    let _ = now.open.shutdown().await;
                    let _ = done.send(());
                    return;
                }
            };
            // The caller may have given up.
            let _ = done.send(());
        }
    }
}

impl Run {
    /// Begins to stand for elections and to vote. Before this, nothing is sent.
    pub(super) fn start(&self, seed: u64) {
        runtime::seeded_now(seed, || self.open.run());
        let beating = beat(self.open.clone(), self.metrics.clone(), self.timing.heartbeat);
        tokio::spawn(self.replaced.clone().run_until_cancelled_owned(beating));
    }

    /// It has ended, and no other one takes its place.
    fn is_ended(&self) -> bool {
        !self.is_replaced() && self.metrics.borrow_watched().running_state.is_err()
    }

    /// Another one takes its place, or has taken it.
    pub(super) fn is_replaced(&self) -> bool {
        self.replaced.is_cancelled()
    }

    /// The same run, as one that no other follows.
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

/// Has a leader send heartbeats.
///
/// openraft would do it by itself, but waits for each answer only until the next heartbeat is due:
/// with a longer round trip, none would count.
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
    /// Builds the first openraft, which is to be started.
    pub(super) async fn new(mut makings: Makings, timing: Timing) -> Result<Runs, StartError> {
        let (sender, run) = watch::channel(Arc::new(makings.build(timing).await?));
        let (orders, inbox) = mpsc::channel(ORDERS_MAX);
        tokio::spawn(makings.serve(inbox, sender));
        Ok(Runs { run, orders })
    }

    /// The newest one, which may have ended.
    pub(super) fn now(&self) -> Arc<Run> {
        self.run.borrow().clone()
    }

    pub(super) fn timing(&self) -> Timing {
        self.run.borrow().timing
    }

    /// Looks at openraft's metrics. openraft waits meanwhile, so `look` must be quick.
    pub(super) fn look<T>(&self, look: impl FnOnce(&OpenMetrics) -> T) -> T {
        look(&self.now().metrics.borrow_watched())
    }

    pub(super) fn is_ended(&self) -> bool {
        self.run.borrow().is_ended()
    }

    /// The one that takes the place of `old`, which has ended; `None` when none does.
    pub(super) async fn after(&self, old: &Arc<Run>) -> Option<Arc<Run>> {
        if !old.is_replaced() {
            return None;
        }
        let mut run = self.run.clone();
        let next = run.wait_for(|run| !Arc::ptr_eq(run, old)).await.ok()?;
        Some(next.clone())
    }

    /// The openraft to ask: waits while one takes the place of another.
    pub(super) async fn call(&self) -> Call {
        let mut run = self.now();
        loop {
            // In this order: a run is marked as replaced before its last calls are waited for.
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

    /// Goes on with this timing; returns once it is in force, or Raft has ended.
    pub(super) async fn replace(&self, timing: Timing) {
        self.order(|done| Order::Replace(timing, done)).await;
    }

    pub(super) async fn end(&self) {
        self.order(Order::End).await;
    }

    async fn order(&self, order: impl FnOnce(oneshot::Sender<()>) -> Order) {
        let (done, is_done) = oneshot::channel();
        // This fails when orders are no longer taken: Raft has ended.
        if self.orders.send(order(done)).await.is_ok() {
            let _ = is_done.await;
        }
    }
}

impl Call {
    /// Ends the call; what it has begun may still go on.
    pub(super) fn leave(self) -> Arc<Run> {
        self.run
    }

    /// Returns when this openraft is to be replaced.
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
