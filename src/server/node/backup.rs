//! Backup uploads, run by the leader for the duration of its leadership.
//!
//! Writes never wait for the backup: entries are read from the log after they are applied. If the
//! backup store is unavailable for longer than the log can be retained, a new timeline starts.

mod checkpoints;
mod log_chunks;
mod log_retention;
mod restore_test;
mod status;
mod timelines;

use std::{collections::VecDeque, convert::Infallible, time::Duration};

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

pub(crate) use status::CHECK_TIMEOUT;

use super::admin::Care;
use crate::{
    backup::{self, Line, Name, Target},
    membership::Role,
    storage::Snapshot,
};
use base::{panics::contain, proto::care::Mark, telemetry::METERS};

/// Interval between log chunks while entries are being applied.
const TICK: Duration = Duration::from_millis(250);

/// Delay before failed work is retried.
const RETRY: Duration = Duration::from_millis(500);
const RETRY_AFTER_PANIC: Duration = Duration::from_secs(10);

/// Upload progress of the current leadership.
#[derive(Clone, Default)]
pub(crate) struct Progress {
    /// `None` while this member is not the leader.
    led_since: Option<Instant>,
    line: Option<Line>,
    /// Set when objects of the timeline are lost, which forces a new timeline.
    loss: Option<backup::Error>,
    /// Indexes not yet uploaded, with the time each was first seen applied. Oldest first.
    pending: VecDeque<(u64, Instant)>,
    /// The last entry in the timeline, with the revision and time of its last mark.
    shipped: Option<Mark>,
    /// Restore cost, in bytes, of the chunks that this leader has uploaded.
    cost: u64,
    checkpoint: Option<Name>,
    /// Set when the last checkpoint is unusable.
    wants_checkpoint: bool,
    /// Current error of each `UploadKind`; empty if none.
    troubles: [String; 2],
    trial: Option<Name>,
    trial_trouble: String,
    unfit: Vec<String>,
}

/// The upload task that an error belongs to.
#[derive(Clone, Copy)]
enum Of {
    Pieces,
    Checkpoints,
}

/// Uploads to one timeline during one leadership.
struct Shipper<'a> {
    care: &'a Care,
    line: Line,
    term: u64,
    /// Start time, and the history's [`backup::TimelineEnd::uptime_ms`] at that time.
    begun: (Instant, u64),
}

impl Care {
    /// Runs the backup tasks until Raft stops.
    pub(crate) async fn keep_backup(&self) {
        let parts = self.parts();
        let target = parts.options.backup.as_ref().filter(|_| parts.labels.role() != Role::Witness);
        let Some(target) = target else { return };
        let leading = async {
            let (mut leadership, own) = (parts.raft.leadership(), Some(parts.raft.id()));
            while let Ok(led) = leadership.wait_for(|now| now.leader == own).await.map(|now| *now) {
                let begun = Progress { led_since: Some(Instant::now()), ..Progress::default() };
                self.0.backup.send_replace(begun);
                tokio::select! {
                    biased;
                    () = async { drop(leadership.wait_for(|now| *now != led).await) } => {}
                    never = self.ship(target, led.term) => match never {},
                }
                self.0.backup.send_replace(Progress::default());
            }
        };
        tokio::join!(leading, self.keep_log(), self.keep_metering());
    }

    async fn ship(&self, target: &Target, term: u64) -> Infallible {
        loop {
            let (error, pause) = match contain(self.ship_line(target, term)).await {
                Ok(Err(error)) => (error, RETRY),
                Err(panic) => (backup::Error::Lacks(panic.to_string()), RETRY_AFTER_PANIC),
            };
            self.note(Of::Pieces, Err(&error));
            sleep(pause).await;
        }
    }

    async fn ship_line(&self, target: &Target, term: u64) -> Result<Infallible, backup::Error> {
        fail::fail_point!("backup-job");
        let (line, backup::End { mark: end, uptime_ms, .. }) = self.open_line(target).await?;
        let (checkpoint, trial) = (line.checkpoints().await?.pop(), line.last_trial().await?);
        let (to, is_new) = (target.url(), checkpoint.is_none());
        info!(to, line = line.name(), revision = end.revision, is_new, "uploading backup");
        self.0.backup.send_modify(|it| {
            (it.shipped, it.checkpoint, it.trial) = (Some(end), checkpoint, trial);
            (it.line, it.loss) = (Some(line.clone()), None);
        });
        self.note(Of::Pieces, Ok(()));
        let shipper = Shipper { care: self, line, term, begun: (Instant::now(), uptime_ms) };
        tokio::select! {
            biased;
            loss = shipper.until(|now| now.loss.clone()) => Err(loss),
            ended = shipper.ship_pieces(end) => ended,
            never = shipper.keep_checkpoints() => match never {},
            never = shipper.keep_trying() => match never {},
        }
    }

    /// Returns a snapshot of the store and its mark, stamped with the current time.
    fn marked_snapshot(&self) -> Result<(Snapshot, Mark), backup::Error> {
        let snapshot = self.parts().storage.snapshot();
        let mark = backup::mark(&snapshot)?.expect("a leader has applied an entry");
        Ok((snapshot, mark.stamped(Some(&self.parts().raft.clock().now()))))
    }

    /// Records an upload result, and logs transitions between failing and healthy.
    fn note(&self, of: Of, outcome: Result<(), &backup::Error>) {
        let error = outcome.err().map(ToString::to_string).unwrap_or_default();
        METERS.care.failures.inc_by(outcome.is_err().into());
        self.0.backup.send_if_modified(|progress| {
            let was = std::mem::replace(&mut progress.troubles[of as usize], error.clone());
            match (was.is_empty(), error.is_empty()) {
                (true, false) => warn!(error, "backup is falling behind"),
                (false, true) => info!("backup resumed"),
                (true, true) | (false, false) => {}
            }
            false
        });
    }
}

impl Shipper<'_> {
    /// See [`backup::TimelineEnd::uptime_ms`].
    fn uptime_ms(&self) -> u64 {
        let (at, before) = self.begun;
        before.saturating_add(at.elapsed().as_millis().try_into().unwrap_or(u64::MAX))
    }

    /// Retries `attempt` with exponential backoff until it succeeds.
    async fn until_done<T, F>(&self, of: Of, attempt: impl Fn() -> F) -> T
    where
        F: Future<Output = Result<T, backup::Error>>,
    {
        let mut pause = RETRY / 16;
        loop {
            let outcome = attempt().await;
            self.care.note(of, outcome.as_ref().map(drop));
            match outcome {
                Ok(done) => return done,
                Err(_) => sleep(pause).await,
            }
            pause = (pause * 2).min(if let Of::Pieces = of { RETRY } else { RETRY * 60 });
        }
    }

    /// Waits until `f` returns a value for the current progress.
    async fn until<T>(&self, found: impl Fn(&Progress) -> Option<T>) -> T {
        let mut progress = self.care.0.backup.subscribe();
        loop {
            if let Some(found) = found(&progress.borrow_and_update()) {
                return found;
            }
            // Cannot fail: the sender outlives `self`.
            let _ = progress.changed().await;
        }
    }
}
