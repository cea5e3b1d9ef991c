//! The leader's sync task for the source being migrated. Each task lasts for one migration epoch.

pub(crate) mod compare;
pub(crate) mod copy;
pub(crate) mod follow;
pub(crate) mod identity;
pub(crate) mod in_flight;
pub(crate) mod leases;
pub(crate) mod limits;
pub(crate) mod login;
pub(crate) mod records;
pub(crate) mod users;

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};
use tracing::{info, warn};

use super::{MigrationDeps, error::MigrationError, progress::Progress, rebuild::Rebuilder};
use orrery_concurrency::{panics::contain, watch};
use orrery_proto::{
    command::command::Operation,
    connect::{self, ConnectionRemove, Mirror, SourceState, Stage, Standby, mirror::Change},
};
use orrery_requests::{Error, Freshness};
use orrery_source_client::{Link, SourceClient};
use orrery_state_machine::{Rejection, View};
use orrery_tables::migration::Rejection as StandbyError;
use orrery_types::Revision;

type Result<T, E = MigrationError> = std::result::Result<T, E>;

/// Minimum delay before failed work is retried.
const RETRY: Duration = Duration::from_millis(200);

/// Retry delay for errors that are unlikely to clear soon, where a retry makes the source resend
/// its snapshot or history.
const RETRY_COSTLY: Duration = Duration::from_secs(10);

/// Minimum retry delay after divergence, since each recheck costs two hashes.
const RETRY_DIVERGED: Duration = Duration::from_secs(1);

/// Rows of an incomplete copy that are deleted per command.
const DISCARD_BATCH: u32 = 5000;

/// Keeps the local cluster and the source in sync. Cheap to clone.
///
/// It runs the phase that the stage calls for, and has the state that all phases share. Each phase
/// or subject is a type that borrows it, such as [`follow::Follower`] and [`leases::LeaseSync`].
#[derive(Clone)]
pub(super) struct SyncTask {
    pub(super) deps: Arc<MigrationDeps>,
    /// The standby state at the start of the epoch or of this leadership.
    pub(super) standby: Standby,
    pub(super) source: SourceClient,
    /// The configuration that `source` was built from.
    pub(super) config: Arc<connect::Source>,
    pub(super) progress: watch::Sender<Progress>,
    pub(super) locks: Arc<Locks>,
}

/// Locks for state that both background work and admin requests modify.
#[derive(Default)]
pub(super) struct Locks {
    pub(super) records: Mutex<()>,
    pub(super) users: Mutex<()>,
}

/// Resumes the leader's clock when following stops.
struct ClockGuard<'a>(&'a MigrationDeps);

impl Drop for ClockGuard<'_> {
    fn drop(&mut self) {
        self.0.raft.clock().suspend(false);
    }
}

impl SyncTask {
    /// Runs until dropped or until the source is disconnected.
    pub(super) async fn run(self) {
        while let Err(panic) = contain(self.work()).await {
            self.record_error(panic.into()).await;
            sleep(RETRY_COSTLY).await;
        }
    }

    async fn work(&self) {
        fail::fail_point!("standby-job");
        match self.standby.stage() {
            Stage::Leaving => {
                while let Err(err) = self.leave().await {
                    self.record_error(err).await;
                    sleep(RETRY).await;
                }
            }
            stage if stage.is_following() => {
                let _guard = ClockGuard(&self.deps);
                let follower = self.follower();
                self.retry_forever(|| follower.follow()).await;
            }
            _ if self.has_prefix() => {
                self.retry_forever(|| self.prefix_sync().run_after_prefix_cutover()).await
            }
            _ => {
                let reverse = self.reverse();
                let rebuilder = Rebuilder { task: self };
                let sync = self.retry_forever(|| reverse.reverse_sync());
                tokio::join!(sync, self.lease_sync().hold_leases(), rebuilder.rebuild_loop());
            }
        }
    }

    async fn retry_forever<F>(&self, work: impl Fn() -> F)
    where
        F: Future<Output = Result<Infallible>>,
    {
        loop {
            let start = Instant::now();
            let was_diverged = self.is_diverged();
            let Err(err) = Box::pin(work()).await;
            let delay = match err {
                MigrationError::Diverged(_) => RETRY_DIVERGED,
                MigrationError::Alarm | MigrationError::Disk(_) | MigrationError::Snapshot(_) => {
                    RETRY_COSTLY
                }
                _ => RETRY,
            };
            // After a cutover or rollback, the next task reuses the link.
            if self.deps.connections.borrow().standby.epoch == self.standby.epoch
                && !matches!(err, MigrationError::Connection(StandbyError::StageChanged))
            {
                self.record_error(err).await;
            }
            if was_diverged && delay == RETRY_DIVERGED {
                tokio::select! {
                    () = pace(start, delay) => {}
                    () = self.wait_for_disconnect() => {}
                }
            } else {
                sleep(delay).await;
            }
        }
    }

    /// Returns once the source fails to answer on one connection, as it does during a restore. A
    /// restored source must be verified at once: until then, nothing renews its leases.
    async fn wait_for_disconnect(&self) {
        let id = self.deps.connections.borrow().standby.cluster_id;
        let link = self.source.link_preferring(id).await;
        loop {
            sleep(RETRY_DIVERGED).await;
            let Ok(link) = &link else { return };
            if link.head().await.is_err() {
                return;
            }
        }
    }

    fn is_diverged(&self) -> bool {
        !self.deps.connections.borrow().standby.divergence.is_empty()
    }

    /// Records an error, logging it if it is new. Only the first cause of divergence is persisted,
    /// since later ones follow from it. If persisting fails, the divergence is detected again.
    async fn record_error(&self, err: MigrationError) {
        let name = &self.standby.name;
        let text = err.to_string();
        self.deps.raft.clock().suspend(self.standby.stage().is_following());
        // Force a new link, which will be verified again.
        self.source.current().iter().for_each(Link::invalidate);
        if matches!(err, MigrationError::Diverged(_))
            && !self.standby.stage().is_following()
            && !self.has_prefix()
        {
            self.conflict_monitor().assess_loss().await;
        }
        self.progress.send_modify(|progress| {
            if progress.error != text {
                warn!(name, reason = text, "source cluster has diverged");
            }
            progress.error.clone_from(&text);
            (progress.reverse.synced, progress.reverse.pushed_compact) = (None, 0);
            if !matches!(err, MigrationError::Source(_)) {
                progress.reverse.confirmed = 0;
            }
        });
        if matches!(err, MigrationError::Diverged(_)) && !self.is_diverged() {
            let diverged = SourceState { divergence: text, cluster_id: 0, records: None };
            let _guard = self.locks.records.lock().await;
            let _ = self.mirror(Change::SourceState(diverged)).await;
        }
    }

    /// Clears the recorded error.
    pub(super) fn clear_error(&self) {
        self.progress.send_if_modified(|progress| {
            let had_error = !std::mem::take(&mut progress.error).is_empty();
            if had_error {
                info!(name = self.standby.name, "source cluster is in sync again");
            }
            had_error
        });
    }

    async fn leave(&self) -> Result<()> {
        while self.state(Freshness::Any).await?.1.copy.is_some() {
            self.mirror(Change::Discard(DISCARD_BATCH)).await?;
        }
        let remove = ConnectionRemove { name: self.standby.name.clone() };
        self.deps.proposer.command(Operation::ConnectionRemove(remove)).await?;
        Ok(())
    }

    /// Returns a local view and its standby state. Fails if the epoch has changed.
    pub(super) async fn state(&self, freshness: Freshness) -> Result<(View, Standby)> {
        let view = self.deps.reader.view(freshness).await?;
        let standby = view.standby()?;
        if standby.epoch != self.standby.epoch {
            return Err(StandbyError::StageChanged.into());
        }
        Ok((view, standby))
    }

    pub(super) fn has_prefix(&self) -> bool {
        !self.standby.prefix.is_empty()
    }

    pub(super) fn head(&self) -> i64 {
        self.deps.hub.head().get()
    }

    /// Waits until the local cluster reaches `revision`.
    pub(super) async fn wait_revision(&self, revision: i64, limit: Duration) -> Result<()> {
        let freshness = Revision::from_wire(revision).map_or(Freshness::Any, Freshness::AtLeast);
        let wait = async {
            loop {
                match self.deps.reader.wait_fresh(freshness, None).await {
                    Err(Error::SessionNotAvailable { .. }) => {}
                    result => return result,
                }
            }
        };
        Ok(timeout(limit, wait).await.map_err(|_| self.lag_error("this standby", limit))??)
    }

    pub(super) fn lag_error(&self, side: &'static str, limit: Duration) -> MigrationError {
        let cause = match self.progress.borrow().error.as_str() {
            "" => String::new(),
            err => format!(": {err}"),
        };
        MigrationError::Behind(side, limit, cause)
    }

    pub(super) async fn mirror(&self, change: Change) -> Result<(), Error> {
        let mirror = Box::new(Mirror { epoch: self.standby.epoch, change: Some(change) });
        self.deps.proposer.command(Operation::Mirror(mirror)).await.map(drop)
    }

    /// Concurrently proposes changes that each depend on the previous one. They usually enter the
    /// log in order; any that do not are rejected and proposed again.
    pub(super) async fn mirror_in_order(&self, changes: Vec<Change>) -> Result<()> {
        self.deps.quota.admit(changes.iter().map(|c| c.encoded_len() as u64).sum()).await?;
        let outcomes = join_all(changes.iter().map(|change| self.mirror(change.clone()))).await;
        for (change, outcome) in changes.into_iter().zip(outcomes) {
            match outcome {
                Err(Error::Rejected(Rejection::Connection(StandbyError::OutOfOrder))) => {
                    self.mirror(change).await?;
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }
}

/// Sleeps between runs of periodic work: at least `min`, and long enough to keep the work at or
/// below 1/20 of the time.
pub(super) async fn pace(start: Instant, min: Duration) {
    sleep(min.max(start.elapsed() * 19)).await;
}
