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
    Parts,
    monitor::{
        activity::{self, Activity},
        probe,
    },
    sync::{Duty, rest},
};
use crate::source_client::{self, Source};
use base::{
    panics::contain,
    proto::{
        connect::{self, ClusterReport, Connection, Connectivity},
        etcdserverpb::WatchResponse,
    },
    sync::watch,
    telemetry::METERS,
};

/// Interval between probes of a source cluster.
const LOOK: Duration = Duration::from_secs(2);

/// Minimum interval between key counts.
const COUNT: Duration = Duration::from_secs(30);

/// Interval between checks for an orphaned write fence.
const FENCE_LOOK: Duration = Duration::from_millis(50);

pub(super) struct Posts {
    pub(super) parts: Arc<Parts>,
    manned: Mutex<Manned>,
    /// Held by the admin request that is changing the stage.
    pub(super) switching: tokio::sync::Mutex<()>,
}

/// Tasks that run while this member is the leader.
#[derive(Default)]
struct Manned {
    posts: BTreeMap<String, (Arc<Post>, AbortOnDropHandle<()>)>,
    duty: Option<(Duty, AbortOnDropHandle<()>)>,
}

/// Monitors one source cluster.
pub(super) struct Post {
    connection: Connection,
    /// Whether the source's revisions are available locally, so that no second watch is needed.
    is_mirrored: bool,
    pub(super) source: Result<Source, source_client::Error>,
    pub(super) report: watch::Sender<ClusterReport>,
    activity: Mutex<Activity>,
}

impl Posts {
    pub(super) fn new(parts: Parts) -> Posts {
        let (manned, switching) = Default::default();
        Posts { parts: Arc::new(parts), manned, switching }
    }

    /// Starts and stops tasks as leadership and connections change, until Raft stops.
    pub(super) async fn keep(&self) {
        let (mut connections, mut leadership) =
            (self.parts.connections.clone(), self.parts.raft.leadership());
        loop {
            let is_fenced = connections.borrow_and_update().standby.stage().unfenced().is_some();
            let (is_fenced, has_posts) =
                (is_fenced && self.parts.raft.leads(), !self.posts().is_empty());
            self.meter();
            if is_fenced && let Ok(_switching) = self.switching.try_lock() {
                // Retried on the next iteration if it fails.
                let _ = self.parts.lift_fence().await;
            }
            let changed = tokio::select! {
                biased;
                changed = connections.changed() => changed,
                changed = leadership.changed() => changed,
                () = sleep(FENCE_LOOK), if is_fenced => Ok(()),
                () = sleep(LOOK), if has_posts => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    fn meter(&self) {
        let duty = self.manned().duty.as_ref().map(|(duty, _)| duty.clone());
        METERS
            .connected
            .failing
            .set(duty.is_some_and(|it| !it.progress.borrow().trouble.is_empty()).into());
        for post in self.posts() {
            let report = post.report.borrow().clone();
            let standby = self.standby_report(&report).map(|it| (it.lag, !it.apart.is_empty()));
            let is_up = report.connectivity() == Connectivity::Connected;
            METERS.connected.show(&report.name, is_up, standby);
        }
    }

    /// Returns all monitors, sorted by name.
    pub(super) fn posts(&self) -> Vec<Arc<Post>> {
        self.manned().posts.values().map(|(post, _)| post.clone()).collect()
    }

    pub(super) fn post(&self, name: &str) -> Option<Arc<Post>> {
        self.manned().posts.get(name).map(|(post, _)| post.clone())
    }

    pub(super) fn duty(&self, name: &str) -> Option<Duty> {
        let duty = self.manned().duty.as_ref().map(|(duty, ..)| duty.clone());
        duty.filter(|duty| duty.begun.name == name)
    }

    /// Reconciles the running tasks with the applied state, and returns them.
    fn manned(&self) -> MutexGuard<'_, Manned> {
        let mut manned = self.manned.lock().expect("lock is not poisoned");
        let now = match self.parts.raft.leads() {
            true => self.parts.connections.borrow().clone(),
            false => Arc::default(),
        };
        let is_mirrored = |name: &str| {
            name == now.standby.name
                && now.standby.stage() != connect::Stage::Copying
                && now.standby.prefix.is_empty()
        };
        let mut before = std::mem::take(&mut manned.posts);
        for connection in &now.list {
            let (name, is_mirrored) = (&connection.name, is_mirrored(&connection.name));
            let post = match before.remove(name).filter(|(post, _)| post.connection == *connection)
            {
                Some((post, task)) if post.is_mirrored == is_mirrored => (post, task),
                Some((post, _)) => {
                    self.start(connection, is_mirrored, post.report.borrow().clone())
                }
                None => self.start(connection, is_mirrored, probe::unseen(connection)),
            };
            manned.posts.insert(name.clone(), post);
        }
        before.keys().for_each(|name| METERS.connected.forget(name));
        let given = now.named(&now.standby.name).and_then(|it| it.source.as_ref());
        manned.duty.take_if(|(duty, _)| Some(&*duty.given) != given);
        // Reuse the client across epochs, so that writes need not wait for a new link to be
        // verified.
        let before = manned.duty.take_if(|(duty, _)| duty.begun.epoch != now.standby.epoch);
        if let (None, Some(given)) = (&manned.duty, given)
            && let Ok(source) =
                before.map_or_else(|| Source::new(given), |(duty, _)| Ok(duty.source))
        {
            let (parts, begun, given) =
                (self.parts.clone(), now.standby.clone(), Arc::new(given.clone()));
            let (progress, locks) = Default::default();
            let duty = Duty { parts, begun, source, given, progress, locks };
            let task = AbortOnDropHandle::new(tokio::spawn(duty.clone().run()));
            manned.duty = Some((duty, task));
        }
        manned
    }

    fn start(
        &self,
        connection: &Connection,
        is_mirrored: bool,
        report: ClusterReport,
    ) -> (Arc<Post>, AbortOnDropHandle<()>) {
        let post = Arc::new(Post {
            connection: connection.clone(),
            is_mirrored,
            source: Source::new(&connection.source.clone().unwrap_or_default()),
            report: watch::Sender::new(report),
            activity: Mutex::new(Activity::new(Instant::now())),
        });
        let (own, parts) = (post.clone(), self.parts.clone());
        let task = tokio::spawn(async move {
            let work =
                || join3(own.keep_looking(), own.keep_counting(), own.keep_observing(&parts));
            while let Err(panic) = contain(work()).await {
                own.report.send_modify(|report| {
                    report.set_connectivity(Connectivity::Offline);
                    report.reason = panic.to_string();
                });
                sleep(COUNT).await;
            }
        });
        (post, AbortOnDropHandle::new(task))
    }
}

impl Post {
    /// Returns the latest report, without blockers or standby state.
    pub(super) fn told(&self) -> ClusterReport {
        let mut report = self.report.borrow().clone();
        self.activity().tell(&mut report, Instant::now());
        report
    }

    pub(super) async fn look(&self) {
        let before = self.report.borrow().clone();
        let (was, after) =
            (before.connectivity(), Box::pin(probe::look(&self.source, before)).await);
        let (name, reason) = (&after.name, &after.reason);
        match after.connectivity() {
            now if now == was => {}
            Connectivity::Connected => info!(name, "source cluster is reachable"),
            _ => warn!(name, reason, "source cluster is unreachable"),
        }
        self.report.send_replace(after);
    }

    async fn keep_looking(&self) {
        loop {
            self.look().await;
            sleep(LOOK).await;
        }
    }

    /// Counts keys periodically. Errors are ignored, since the probe reports their cause.
    async fn keep_counting(&self) {
        let Ok(source) = &self.source else { return };
        loop {
            let begun = Instant::now();
            match async { activity::count_keys(&source.link().await?).await }.await {
                Ok(keys) => {
                    self.activity().keys = Some(keys);
                    rest(begun, COUNT).await;
                }
                Err(_) => sleep(LOOK).await,
            }
        }
    }

    /// Counts writes. Writes made while no watch is open are missed.
    async fn keep_observing(&self, parts: &Parts) {
        loop {
            match &self.source {
                _ if self.is_mirrored => self.observe_here(parts).await,
                Ok(source) => drop(self.observe_there(source).await),
                Err(_) => return,
            }
            sleep(LOOK).await;
        }
    }

    async fn observe_here(&self, parts: &Parts) {
        let mut session = parts.hub.watch(source_client::everything(0));
        while session.next_response().await.is_ok_and(|response| self.count(&response)) {}
    }

    async fn observe_there(&self, source: &Source) -> Result<(), source_client::Error> {
        let mut events = source.link().await?.watch(source_client::everything(0)).await?;
        while self.count(&events.next().await?) {}
        Ok(())
    }

    /// Counts the events of `response` and returns whether the watch is still open.
    fn count(&self, response: &WatchResponse) -> bool {
        let (mut activity, now) = (self.activity(), Instant::now());
        response.events.iter().filter_map(|it| it.kv.as_ref()).for_each(|kv| activity.add(kv, now));
        !response.canceled
    }

    fn activity(&self) -> MutexGuard<'_, Activity> {
        // Counters stay usable after a contained panic.
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
