//! Supervision of the leader's migration tasks: a monitor per source cluster, and a sync task for
//! the one being migrated.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join3;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::{
    MigrationDeps,
    monitor::{
        activity::{self, Activity},
        probe,
    },
    sync::{SyncTask, pace},
};
use orrery_concurrency::{panics::contain, watch};
use orrery_proto::{
    connect::{self, ClusterReport, Connection, Connectivity},
    etcdserverpb::WatchResponse,
};
use orrery_source_client::SourceClient;
use orrery_telemetry::METRICS;

/// Interval between probes of a source cluster.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Minimum interval between key counts.
const COUNT_INTERVAL: Duration = Duration::from_secs(30);

/// Interval between checks for an orphaned write fence.
const FENCE_POLL: Duration = Duration::from_millis(50);

pub(super) struct MigrationSupervisor {
    pub(super) deps: Arc<MigrationDeps>,
    tasks: Mutex<LeaderTasks>,
    /// Held by the admin request that is changing the stage.
    pub(super) stage_lock: tokio::sync::Mutex<()>,
}

/// Tasks that run while this member is the leader.
#[derive(Default)]
struct LeaderTasks {
    monitors: BTreeMap<String, (Arc<SourceMonitor>, AbortOnDropHandle<()>)>,
    sync: Option<(SyncTask, AbortOnDropHandle<()>)>,
}

/// Monitors one source cluster.
pub(super) struct SourceMonitor {
    connection: Connection,
    /// Whether the source's revisions are available locally, so that no second watch is needed.
    is_mirrored: bool,
    pub(super) source: Result<SourceClient, orrery_source_client::Error>,
    pub(super) report: watch::Sender<ClusterReport>,
    activity: Mutex<Activity>,
}

impl MigrationSupervisor {
    pub(super) fn new(deps: MigrationDeps) -> MigrationSupervisor {
        let (tasks, stage_lock) = Default::default();
        MigrationSupervisor { deps: Arc::new(deps), tasks, stage_lock }
    }

    /// Starts and stops tasks as leadership and connections change, until Raft stops.
    pub(super) async fn run(&self) {
        let mut connections = self.deps.connections.clone();
        let mut leadership = self.deps.raft.leadership();
        loop {
            let is_fenced = connections.borrow_and_update().standby.stage().unfenced().is_some();
            let is_fenced = is_fenced && self.deps.raft.is_leader();
            let has_monitors = !self.monitors().is_empty();
            self.update_metrics();
            if is_fenced && let Ok(_guard) = self.stage_lock.try_lock() {
                // Retried on the next iteration if it fails.
                let _ = self.deps.lift_fence().await;
            }
            let changed = tokio::select! {
                biased;
                changed = connections.changed() => changed,
                changed = leadership.changed() => changed,
                () = sleep(FENCE_POLL), if is_fenced => Ok(()),
                () = sleep(PROBE_INTERVAL), if has_monitors => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    fn update_metrics(&self) {
        let sync = self.tasks().sync.as_ref().map(|(sync, _)| sync.clone());
        let is_failing = sync.is_some_and(|s| !s.progress.borrow().error.is_empty());
        METRICS.migration.failing.set(is_failing.into());
        for monitor in self.monitors() {
            let report = monitor.report.borrow().clone();
            let standby = self.standby_report(&report).map(|s| (s.lag, !s.apart.is_empty()));
            let is_up = report.connectivity() == Connectivity::Connected;
            METRICS.migration.set(&report.name, is_up, standby);
        }
    }

    /// Returns all monitors, sorted by name.
    pub(super) fn monitors(&self) -> Vec<Arc<SourceMonitor>> {
        self.tasks().monitors.values().map(|(monitor, _)| monitor.clone()).collect()
    }

    pub(super) fn monitor(&self, name: &str) -> Option<Arc<SourceMonitor>> {
        self.tasks().monitors.get(name).map(|(monitor, _)| monitor.clone())
    }

    pub(super) fn sync_task(&self, name: &str) -> Option<SyncTask> {
        let sync = self.tasks().sync.as_ref().map(|(sync, ..)| sync.clone());
        sync.filter(|sync| sync.standby.name == name)
    }

    /// Reconciles the running tasks with the applied state, and returns them.
    fn tasks(&self) -> MutexGuard<'_, LeaderTasks> {
        let mut tasks = self.tasks.lock().expect("lock is not poisoned");
        let state = if self.deps.raft.is_leader() {
            self.deps.connections.borrow().clone()
        } else {
            Arc::default()
        };
        let is_mirrored = |name: &str| {
            name == state.standby.name
                && state.standby.stage() != connect::Stage::Copying
                && state.standby.prefix.is_empty()
        };
        let mut old = std::mem::take(&mut tasks.monitors);
        for connection in &state.list {
            let name = &connection.name;
            let is_mirrored = is_mirrored(&connection.name);
            let entry = match old.remove(name).filter(|(m, _)| m.connection == *connection) {
                Some((m, task)) if m.is_mirrored == is_mirrored => (m, task),
                Some((m, _)) => self.start(connection, is_mirrored, m.report.borrow().clone()),
                None => self.start(connection, is_mirrored, probe::initial_report(connection)),
            };
            tasks.monitors.insert(name.clone(), entry);
        }
        old.keys().for_each(|name| METRICS.migration.remove(name));
        let config = state.get(&state.standby.name).and_then(|c| c.source.as_ref());
        tasks.sync.take_if(|(sync, _)| Some(&*sync.config) != config);
        // Reuse the client across epochs, so that writes need not wait for a new link to be
        // verified.
        let old = tasks.sync.take_if(|(sync, _)| sync.standby.epoch != state.standby.epoch);
        if let (None, Some(config)) = (&tasks.sync, config)
            && let Ok(source) =
                old.map_or_else(|| SourceClient::new(config), |(sync, _)| Ok(sync.source))
        {
            let deps = self.deps.clone();
            let standby = state.standby.clone();
            let config = Arc::new(config.clone());
            let (progress, locks) = Default::default();
            let sync = SyncTask { deps, standby, source, config, progress, locks };
            let task = AbortOnDropHandle::new(tokio::spawn(sync.clone().run()));
            tasks.sync = Some((sync, task));
        }
        tasks
    }

    fn start(
        &self,
        connection: &Connection,
        is_mirrored: bool,
        report: ClusterReport,
    ) -> (Arc<SourceMonitor>, AbortOnDropHandle<()>) {
        let monitor = Arc::new(SourceMonitor {
            connection: connection.clone(),
            is_mirrored,
            source: SourceClient::new(&connection.source.clone().unwrap_or_default()),
            report: watch::Sender::new(report),
            activity: Mutex::new(Activity::new(Instant::now())),
        });
        let this = monitor.clone();
        let deps = self.deps.clone();
        let task = tokio::spawn(async move {
            let work = || join3(this.probe_loop(), this.count_loop(), this.observe_loop(&deps));
            while let Err(panic) = contain(work()).await {
                this.report.send_modify(|report| {
                    report.set_connectivity(Connectivity::Offline);
                    report.reason = panic.to_string();
                });
                sleep(COUNT_INTERVAL).await;
            }
        });
        (monitor, AbortOnDropHandle::new(task))
    }
}

impl SourceMonitor {
    /// Returns the latest report, without blockers or standby state.
    pub(super) fn snapshot(&self) -> ClusterReport {
        let mut report = self.report.borrow().clone();
        self.activity().fill_report(&mut report, Instant::now());
        report
    }

    pub(super) async fn probe(&self) {
        let old = self.report.borrow().clone();
        let prev = old.connectivity();
        let new = Box::pin(probe::probe(&self.source, old)).await;
        let name = &new.name;
        let reason = &new.reason;
        match new.connectivity() {
            now if now == prev => {}
            Connectivity::Connected => info!(name, "source cluster is reachable"),
            _ => warn!(name, reason, "source cluster is unreachable"),
        }
        self.report.send_replace(new);
    }

    async fn probe_loop(&self) {
        loop {
            self.probe().await;
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Counts keys periodically. Errors are ignored, since the probe reports their cause.
    async fn count_loop(&self) {
        let Ok(source) = &self.source else { return };
        loop {
            let start = Instant::now();
            match async { activity::count_keys(&source.link().await?).await }.await {
                Ok(keys) => {
                    self.activity().keys = Some(keys);
                    pace(start, COUNT_INTERVAL).await;
                }
                Err(_) => sleep(PROBE_INTERVAL).await,
            }
        }
    }

    /// Counts writes. Writes made while no watch is open are missed.
    async fn observe_loop(&self, deps: &MigrationDeps) {
        loop {
            match &self.source {
                _ if self.is_mirrored => self.observe_local(deps).await,
                Ok(source) => drop(self.observe_source(source).await),
                Err(_) => return,
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn observe_local(&self, deps: &MigrationDeps) {
        let mut session = deps.hub.watch(orrery_source_client::watch_all(0));
        while session.next_response().await.is_ok_and(|response| self.count(&response)) {}
    }

    async fn observe_source(
        &self,
        source: &SourceClient,
    ) -> Result<(), orrery_source_client::Error> {
        let mut events = source.link().await?.watch(orrery_source_client::watch_all(0)).await?;
        while self.count(&events.next().await?) {}
        Ok(())
    }

    /// Counts the events of `response` and returns whether the watch is still open.
    fn count(&self, response: &WatchResponse) -> bool {
        let mut activity = self.activity();
        let now = Instant::now();
        response.events.iter().filter_map(|e| e.kv.as_ref()).for_each(|kv| activity.add(kv, now));
        !response.canceled
    }

    fn activity(&self) -> MutexGuard<'_, Activity> {
        // Counters stay usable after a contained panic.
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
