//! Backup uploads, run by the leader for the duration of its leadership.
//!
//! Writes never wait for the backup: entries are read from the log after they are applied. If the
//! backup store is unavailable for longer than the log can be retained, a new timeline starts.

mod checkpoints;
mod idle;
mod key_check;
mod log_chunks;
mod log_retention;
mod restore_test;
mod status;
mod timelines;

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

pub(crate) use status::CHECK_TIMEOUT;

use crate::{admin_rpc::AdminContext, clock::ClusterClock, integrity::Integrity};
use orrery_backup::{BackupStore, BackupTimeline, Error, ObjectName, TimelineEnd};
use orrery_concurrency::{panics::contain, watch};
use orrery_proto::care::Mark;
use orrery_storage::Snapshot;
use orrery_tables::membership::Role;
use orrery_telemetry::METRICS;

/// Interval between log chunks while entries are being applied.
const TICK: Duration = Duration::from_millis(250);

/// Delay before failed work is retried.
const RETRY: Duration = Duration::from_millis(500);
const RETRY_AFTER_PANIC: Duration = Duration::from_secs(10);

/// Upload progress of the current leadership.
#[derive(Clone, Default)]
struct Progress {
    /// `None` while this member is not the leader.
    leader_since: Option<Instant>,
    timeline: Option<BackupTimeline>,
    /// Set when objects of the timeline are lost, which forces a new timeline.
    loss: Option<Error>,
    /// Indexes not yet uploaded, with the time each was first seen applied. Oldest first.
    pending: VecDeque<(u64, Instant)>,
    /// The last entry in the timeline, with the revision and time of its last mark.
    uploaded: Option<Mark>,
    /// Restore cost, in bytes, of the chunks that this leader has uploaded.
    cost: u64,
    checkpoint: Option<ObjectName>,
    /// Set when the last checkpoint is unusable, or has an outdated key.
    needs_checkpoint: bool,
    /// Current error of each `UploadKind`; empty if none.
    errors: [String; 3],
    last_test: Option<ObjectName>,
    test_error: String,
    unfit: Vec<String>,
}

/// The task that an error belongs to. Only a success of the same task clears it.
#[derive(Clone, Copy)]
enum UploadKind {
    Log,
    Checkpoints,
    Pruning,
}

/// Uploads to one timeline during one leadership.
struct Uploader<'a> {
    backup: &'a Backup,
    timeline: BackupTimeline,
    term: u64,
    /// Start time, and the history's [`TimelineEnd::uptime_ms`] at that time.
    start: (Instant, u64),
}

/// Runs the continuous backup while this member is the leader.
pub(crate) struct Backup {
    ctx: Arc<AdminContext>,
    clock: ClusterClock,
    integrity: Integrity,
    progress: watch::Sender<Progress>,
    /// Why this member could not continue the backup after a restart.
    key_error: watch::Sender<Option<String>>,
}

impl Backup {
    pub(crate) fn new(
        ctx: &Arc<AdminContext>,
        clock: &ClusterClock,
        integrity: &Integrity,
    ) -> Self {
        let ctx = ctx.clone();
        let clock = clock.clone();
        let integrity = integrity.clone();
        Backup {
            ctx,
            clock,
            integrity,
            progress: Default::default(),
            key_error: Default::default(),
        }
    }

    /// Runs the backup tasks until Raft stops.
    pub(crate) async fn run(&self) {
        let ctx = &self.ctx;
        let store = ctx.options.backup.as_ref().filter(|_| ctx.labels.role() != Role::Witness);
        let Some(store) = store else { return };
        let leading = async {
            let mut leadership = ctx.raft.leadership();
            let self_id = Some(ctx.raft.id());
            while let Ok(held) = leadership.wait_for(|l| l.leader == self_id).await.map(|l| *l) {
                let leader_since = Some(Instant::now());
                self.progress.send_replace(Progress { leader_since, ..Progress::default() });
                tokio::select! {
                    biased;
                    () = async { drop(leadership.wait_for(|l| *l != held).await) } => {}
                    never = self.upload_loop(store, held.term) => match never {},
                    never = self.record_idle_time() => match never {},
                }
                self.progress.send_replace(Progress::default());
            }
        };
        tokio::join!(
            leading,
            self.run_log_retention(),
            self.run_metrics(),
            self.run_key_check(store)
        );
    }

    async fn upload_loop(&self, store: &BackupStore, term: u64) -> Infallible {
        loop {
            let (error, delay) = match contain(self.upload_timeline(store, term)).await {
                Ok(Err(error)) => (error, RETRY),
                Err(panic) => (Error::NotFound(panic.to_string()), RETRY_AFTER_PANIC),
            };
            self.record_result(UploadKind::Log, Err(&error));
            sleep(delay).await;
        }
    }

    async fn upload_timeline(&self, store: &BackupStore, term: u64) -> Result<Infallible, Error> {
        fail::fail_point!("backup-job");
        key_check::check_strength(store).await?;
        let (timeline, TimelineEnd { mark: end, uptime_ms, .. }) =
            self.open_timeline(store).await?;
        let checkpoint = timeline.checkpoints().await?.pop();
        let test = timeline.last_restore_test().await?;
        // After a key rotation, the new key alone must soon be enough for the latest state.
        let is_outdated = match &checkpoint {
            Some(name) => store.has_outdated_key(&timeline.checkpoint_path(name)).await == Ok(true),
            None => false,
        };
        let to = store.url();
        let is_new = checkpoint.is_none();
        info!(to, line = timeline.name(), revision = end.revision, is_new, "uploading backup");
        self.progress.send_modify(|p| {
            (p.uploaded, p.checkpoint, p.last_test) = (Some(end), checkpoint, test);
            (p.timeline, p.loss) = (Some(timeline.clone()), None);
            p.needs_checkpoint |= is_outdated;
        });
        self.record_result(UploadKind::Log, Ok(()));
        let uploader =
            Uploader { backup: self, timeline, term, start: (Instant::now(), uptime_ms) };
        tokio::select! {
            biased;
            loss = uploader.wait_for(|p| p.loss.clone()) => Err(loss),
            result = uploader.upload_log(end) => result,
            never = uploader.checkpoint_loop() => match never {},
            never = uploader.restore_test_loop() => match never {},
        }
    }

    /// Returns a snapshot of the store and its mark, stamped with the current time.
    fn marked_snapshot(&self) -> Result<(Snapshot, Mark), Error> {
        let snapshot = self.ctx.storage.snapshot();
        let mark = orrery_backup::mark(&snapshot)?.expect("a leader has applied an entry");
        Ok((snapshot, mark.with_stamp(Some(&self.ctx.raft.clock().now()))))
    }

    /// Records an upload result, and logs transitions between failing and healthy.
    fn record_result(&self, kind: UploadKind, outcome: Result<(), &Error>) {
        let is_pruning = matches!(kind, UploadKind::Pruning);
        let context = if is_pruning { "cannot prune the backup: " } else { "" };
        let error = outcome.err().map(|error| format!("{context}{error}")).unwrap_or_default();
        METRICS.admin.backup_failures.inc_by(outcome.is_err().into());
        self.progress.send_if_modified(|progress| {
            let prev = std::mem::replace(&mut progress.errors[kind as usize], error.clone());
            match (prev.is_empty(), error.is_empty()) {
                (true, false) if is_pruning => warn!(error, "backup pruning failed"),
                (false, true) if is_pruning => info!("backup pruning resumed"),
                (true, false) => warn!(error, "backup is falling behind"),
                (false, true) => info!("backup resumed"),
                (true, true) | (false, false) => {}
            }
            false
        });
    }
}

impl Uploader<'_> {
    /// See [`TimelineEnd::uptime_ms`].
    fn uptime_ms(&self) -> u64 {
        let (at, base) = self.start;
        base.saturating_add(at.elapsed().as_millis().try_into().unwrap_or(u64::MAX))
    }

    /// Retries `attempt` with exponential backoff until it succeeds.
    async fn retry<T, F>(&self, kind: UploadKind, attempt: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut delay = RETRY / 16;
        loop {
            let outcome = attempt().await;
            self.backup.record_result(kind, outcome.as_ref().map(drop));
            match outcome {
                Ok(done) => return done,
                Err(_) => sleep(delay).await,
            }
            delay = (delay * 2).min(if let UploadKind::Log = kind { RETRY } else { RETRY * 60 });
        }
    }

    /// Waits until `f` returns a value for the current progress.
    async fn wait_for<T>(&self, f: impl Fn(&Progress) -> Option<T>) -> T {
        let mut progress = self.backup.progress.subscribe();
        loop {
            if let Some(value) = f(&progress.borrow_and_update()) {
                return value;
            }
            // Cannot fail: the sender outlives `self`.
            let _ = progress.changed().await;
        }
    }
}
