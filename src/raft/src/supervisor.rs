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
use rand::{RngExt, rngs::StdRng};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};
use tracing::error;

use super::{
    HistoryCheck, MetricsReceiver, OpenMetrics, OpenRaft, StartError, Ticks, Timing,
    apply::ApplyHandle, config::openraft_config, leadership::ElectionState, log_store::LogStore,
    outgoing::NetworkFactory, runtime, snapshot::outgoing::OutgoingSnapshots, traces::EntryTraces,
    transport::Peers,
};
use orrery_concurrency::watch;
use orrery_settings::Settings;
use orrery_types::MemberId;

/// Time that an outgoing instance gets to finish in-flight calls. Enough for a slow disk, but short
/// because new calls are blocked meanwhile.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Capacity of the supervisor's queue. Requests normally arrive one at a time.
const QUEUE_CAPACITY: usize = 4;

/// Dependencies shared by successive openraft instances.
pub(super) struct InstanceDeps {
    pub(super) id: MemberId,
    pub(super) settings: Settings,
    pub(super) log: LogStore,
    pub(super) machine: ApplyHandle,
    pub(super) peers: Peers,
    pub(super) leader: watch::Receiver<Option<MemberId>>,
    pub(super) election: watch::Receiver<ElectionState>,
    /// Whether the member starts elections automatically.
    pub(super) may_campaign: Arc<AtomicBool>,
    pub(super) snapshots: OutgoingSnapshots,
    pub(super) tracer: EntryTraces,
    pub(super) history: HistoryCheck,
    pub(super) rng: StdRng,
}

/// A single openraft instance.
pub(super) struct RaftInstance {
    pub(super) raft: OpenRaft,
    pub(super) metrics: MetricsReceiver,
    pub(super) timing: Timing,
    /// Cancelled when replacement of this instance begins.
    replaced: CancellationToken,
    /// In-flight calls.
    calls: TaskTracker,
    /// Live handles through which the instance reads the log or modifies the state.
    handles: TaskTracker,
}

/// Access to the current instance. Holding it delays replacement, by at most `DRAIN_TIMEOUT`.
pub(super) struct RaftGuard {
    instance: Arc<RaftInstance>,
    _token: TaskTrackerToken,
}

/// Tracks the current openraft instance and replaces it on request. Cheap to clone.
#[derive(Clone)]
pub(super) struct RaftSupervisor {
    instance: watch::Receiver<Arc<RaftInstance>>,
    control: mpsc::Sender<Control>,
}

enum Control {
    Replace(Timing, oneshot::Sender<()>),
    Shutdown(oneshot::Sender<()>),
}

impl InstanceDeps {
    /// Builds an instance without starting it.
    async fn build(&mut self, timing: Timing) -> Result<RaftInstance, StartError> {
        let config = openraft_config(timing, &self.settings)?;
        let config = Config { enable_elect: self.may_campaign.load(Ordering::Relaxed), ..config };
        self.peers.set_idle_timeout(timing.election);
        let handles = TaskTracker::new();
        let log = self.log.tracked(&handles);
        let machine = self.machine.tracked(&handles);
        let limit = timing.heartbeat * 5;
        let peers = self.peers.clone();
        let leader = self.leader.clone();
        let outgoing = NetworkFactory::new(
            peers,
            leader,
            limit,
            &self.snapshots,
            &self.tracer,
            &self.history,
            self.log.reads.clone(),
        );
        let built = OpenRaft::build(self.id.0, Arc::new(config), outgoing, log, machine);
        let built = runtime::seeded(self.rng.random(), built).await;
        let raft = built.map_err(|fatal| StartError::Raft(fatal.to_string()))?;
        Ok(RaftInstance {
            metrics: raft.metrics(),
            raft,
            timing,
            replaced: CancellationToken::new(),
            calls: TaskTracker::new(),
            handles,
        })
    }

    /// Shuts down `old`, starts a new instance and waits for its first metrics.
    async fn replace(
        &mut self,
        old: &RaftInstance,
        timing: Timing,
    ) -> Result<RaftInstance, StartError> {
        old.replaced.cancel();
        old.calls.close();
        let _ = timeout(DRAIN_TIMEOUT, old.calls.wait()).await;
        // Barrier: once this returns, every earlier proposal has been appended or rejected.
        let _ = old.raft.with_raft_state(|_| ()).await;
        let _ = old.raft.shutdown().await;
        old.handles.close();
        old.handles.wait().await;
        self.log.flushed().await?;
        let new = self.build(timing).await?;
        let mut metrics = new.metrics.clone();
        new.start(&self.peers, &self.election, self.rng.random());
        let _ = metrics.changed().await;
        Ok(new)
    }

    /// Handles requests until shutdown or until all senders are dropped.
    async fn serve(
        mut self,
        mut control: mpsc::Receiver<Control>,
        instance: watch::Sender<Arc<RaftInstance>>,
    ) {
        while let Some(req) = control.recv().await {
            let current = instance.borrow().clone();
            let done = match req {
                Control::Replace(timing, done) => {
                    if !current.is_stopped() && current.timing != timing {
                        let next = self.replace(&current, timing).await.unwrap_or_else(|error| {
                            error!(%error, "failed to restart Raft");
                            current.to_stopped()
                        });
                        instance.send_replace(Arc::new(next));
                        // The flag may have changed while no instance was running.
                        let may_campaign = self.may_campaign.load(Ordering::Relaxed);
                        instance.borrow().raft.runtime_config().elect(may_campaign);
                    }
                    done
                }
                Control::Shutdown(done) => {
                    // Errors do not matter: it stops anyway, and a panic aborts the process.
                    let _ = current.raft.shutdown().await;
                    let _ = done.send(());
                    return;
                }
            };
            // The caller may be gone.
            let _ = done.send(());
        }
    }
}

impl RaftInstance {
    /// Starts campaigning and voting. No messages are sent before this call.
    pub(super) fn start(
        &self,
        peers: &Peers,
        election: &watch::Receiver<ElectionState>,
        seed: u64,
    ) {
        runtime::seeded_sync(seed, || self.raft.run());
        let heartbeats = heartbeat_loop(
            self.raft.clone(),
            election.clone(),
            peers.ticks(),
            self.timing.heartbeat,
        );
        tokio::spawn(self.replaced.clone().run_until_cancelled_owned(heartbeats));
    }

    /// Returns whether the instance has stopped with no replacement coming.
    fn is_stopped(&self) -> bool {
        !self.is_replaced() && self.metrics.borrow_watched().running_state.is_err()
    }

    /// Returns whether the instance has been or is being replaced.
    pub(super) fn is_replaced(&self) -> bool {
        self.replaced.is_cancelled()
    }

    /// Returns a copy that is not marked as replaced, and thus reports as stopped.
    fn to_stopped(&self) -> RaftInstance {
        RaftInstance {
            raft: self.raft.clone(),
            metrics: self.metrics.clone(),
            timing: self.timing,
            replaced: CancellationToken::new(),
            calls: TaskTracker::new(),
            handles: TaskTracker::new(),
        }
    }
}

/// Triggers heartbeats while this member is the leader.
///
/// openraft uses one setting for the interval and the timeout of its built-in heartbeats, but a
/// round trip may exceed the interval.
async fn heartbeat_loop(
    raft: OpenRaft,
    mut election: watch::Receiver<ElectionState>,
    ticks: Ticks,
    period: Duration,
) {
    while election.wait_for(|election| election.is_leader).await.is_ok()
        && raft.trigger().heartbeat().await.is_ok()
    {
        ticks.sleep(period).await;
    }
}

impl RaftSupervisor {
    /// Builds the first instance. The caller must start it.
    pub(super) async fn new(mut deps: InstanceDeps, timing: Timing) -> Result<Self, StartError> {
        let log = deps.log.clone();
        let first = log.without_leader_lease(Box::pin(deps.build(timing))).await?;
        let (sender, instance) = watch::channel(Arc::new(first));
        let (control, rx) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(deps.serve(rx, sender));
        Ok(RaftSupervisor { instance, control })
    }

    /// Returns the latest instance, which may have stopped.
    pub(super) fn current(&self) -> Arc<RaftInstance> {
        self.instance.borrow().clone()
    }

    pub(super) fn timing(&self) -> Timing {
        self.instance.borrow().timing
    }

    /// Calls `f` with openraft's metrics. `f` blocks openraft and must be quick.
    pub(super) fn with_metrics<T>(&self, f: impl FnOnce(&OpenMetrics) -> T) -> T {
        f(&self.current().metrics.borrow_watched())
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.instance.borrow().is_stopped()
    }

    /// Waits for the replacement of the stopped instance `old`. Returns `None` if there is none.
    pub(super) async fn successor(&self, old: &Arc<RaftInstance>) -> Option<Arc<RaftInstance>> {
        if !old.is_replaced() {
            return None;
        }
        let mut instance = self.instance.clone();
        let next = instance.wait_for(|instance| !Arc::ptr_eq(instance, old)).await.ok()?;
        Some(next.clone())
    }

    /// Returns a guard for the current instance, waiting out any replacement in progress.
    pub(super) async fn acquire(&self) -> RaftGuard {
        let mut instance = self.current();
        loop {
            // Take the token first: an instance is marked as replaced before its calls are drained.
            let token = instance.calls.token();
            if !instance.is_replaced() {
                return RaftGuard { instance, _token: token };
            }
            drop(token);
            match self.successor(&instance).await {
                Some(next) => instance = next,
                None => return RaftGuard { _token: instance.calls.token(), instance },
            }
        }
    }

    /// Switches to `timing`. Returns once it is in effect or Raft has stopped.
    pub(super) async fn replace(&self, timing: Timing) {
        self.request(|done| Control::Replace(timing, done)).await;
    }

    pub(super) async fn shutdown(&self) {
        self.request(Control::Shutdown).await;
    }

    async fn request(&self, request: impl FnOnce(oneshot::Sender<()>) -> Control) {
        let (done, done_rx) = oneshot::channel();
        // Sending fails only if Raft has stopped.
        if self.control.send(request(done)).await.is_ok() {
            let _ = done_rx.await;
        }
    }
}

impl RaftGuard {
    /// Releases the guard. Work started through it may continue.
    pub(super) fn release(self) -> Arc<RaftInstance> {
        self.instance
    }

    /// Resolves when replacement of this instance begins.
    pub(super) fn replaced(&self) -> impl Future<Output = ()> + Send + use<> {
        self.instance.replaced.clone().cancelled_owned()
    }
}

impl Deref for RaftGuard {
    type Target = OpenRaft;

    fn deref(&self) -> &OpenRaft {
        &self.instance.raft
    }
}
