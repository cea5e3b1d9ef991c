//! The leader's backup: the work of one leadership, and how far it has come.
//!
//! Nothing here is waited for by a write. Entries are read from the log after they have been
//! applied. If the target is gone for so long that the log can't be kept, a new line begins.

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

/// Time between two pieces, while entries are applied.
const TICK: Duration = Duration::from_millis(250);

/// Pause before work that has failed begins again.
const RETRY: Duration = Duration::from_millis(500);
const RETRY_AFTER_PANIC: Duration = Duration::from_secs(10);

/// How far this leader has come.
#[derive(Clone, Default)]
pub(crate) struct Progress {
    /// `None` while this member does not lead.
    led_since: Option<Instant>,
    line: Option<Line>,
    /// Objects of that line are gone, so another must begin.
    loss: Option<backup::Error>,
    /// Entries that are not shipped, with when each was first seen applied; the oldest first.
    pending: VecDeque<(u64, Instant)>,
    /// The last entry that the line has, with the revision and time of its last mark.
    shipped: Option<Mark>,
    /// What the pieces that this leader has added cost a restore, in bytes.
    cost: u64,
    checkpoint: Option<Name>,
    /// The last one is of no use.
    wants_checkpoint: bool,
    /// What is wrong with pieces, and with the rest.
    troubles: [String; 2],
    trial: Option<Name>,
    trial_trouble: String,
    unfit: Vec<String>,
}

/// Which work a trouble is of.
#[derive(Clone, Copy)]
enum Of {
    Pieces,
    Checkpoints,
}

/// The work of one leader on one line.
struct Shipper<'a> {
    care: &'a Care,
    line: Line,
    term: u64,
    /// When it began, and the [`backup::End::uptime_ms`] of the history then.
    begun: (Instant, u64),
}

impl Care {
    /// Runs until Raft has ended.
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
        info!(to, line = line.name(), revision = end.revision, is_new, "shipping the backup");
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

    /// The current state, with the current time.
    fn marked_snapshot(&self) -> Result<(Snapshot, Mark), backup::Error> {
        let snapshot = self.parts().storage.snapshot();
        let mark = backup::mark(&snapshot)?.expect("a leader has applied an entry");
        Ok((snapshot, mark.stamped(Some(&self.parts().raft.clock().now()))))
    }

    /// Logs a trouble if it is new, and its end.
    fn note(&self, of: Of, outcome: Result<(), &backup::Error>) {
        let error = outcome.err().map(ToString::to_string).unwrap_or_default();
        METERS.care.failures.inc_by(outcome.is_err().into());
        self.0.backup.send_if_modified(|progress| {
            let was = std::mem::replace(&mut progress.troubles[of as usize], error.clone());
            match (was.is_empty(), error.is_empty()) {
                (true, false) => warn!(error, "the backup falls behind"),
                (false, true) => info!("the backup goes on"),
                (true, true) | (false, false) => {}
            }
            false
        });
    }
}

impl Shipper<'_> {
    /// See [`backup::End::uptime_ms`].
    fn uptime_ms(&self) -> u64 {
        let (at, before) = self.begun;
        before.saturating_add(at.elapsed().as_millis().try_into().unwrap_or(u64::MAX))
    }

    /// Repeats something until it has worked.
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

    /// Waits until the progress has something.
    async fn until<T>(&self, found: impl Fn(&Progress) -> Option<T>) -> T {
        let mut progress = self.care.0.backup.subscribe();
        loop {
            if let Some(found) = found(&progress.borrow_and_update()) {
                return found;
            }
            // The sender is here.
            let _ = progress.changed().await;
        }
    }
}
