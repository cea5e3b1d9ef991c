//! The leader's backup: which line it adds to, how far that has come, and keeping the log for it.
//!
//! Nothing here is waited for by a write. Entries are read from the log after they have been
//! applied. If the target is gone for so long that the log can't be kept, a new line begins.

mod checkpoints;
mod pieces;
mod trials;

use std::{convert::Infallible, time::Duration};

use tokio::time::sleep;
use tracing::{info, warn};

use super::{Care, timeline::TICK};
use crate::{
    backup::{self, Line, Name, Target},
    cluster::Role,
    node::Error,
    storage::{free_bytes, off_thread},
};
use base::{
    panics::contain,
    proto::{
        care::{BackupCheckpoint, BackupStatus, Mark},
        mark::now_ms,
    },
    telemetry::METERS,
    types::LogId,
};

/// Pause before work that has failed begins again.
const RETRY: Duration = Duration::from_millis(500);
const RETRY_AFTER_PANIC: Duration = Duration::from_secs(10);

/// Other members keep the entries of this time, in milliseconds, for the day when they lead.
const KEPT_MS: i64 = 30_000;

/// Bytes of log that are kept for the backup, and the part of the disk's free space, at most.
const KEPT_BYTES_MAX: u64 = 512 << 20;
const FREE_SHARE: u64 = 4;

/// How far this leader has come.
#[derive(Default)]
pub(super) struct Progress {
    /// `None` while this member does not lead.
    led_since_ms: Option<i64>,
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
}

impl Care {
    /// Runs until Raft has ended.
    pub(super) async fn keep_backup(&self) {
        let parts = self.parts();
        let target = parts.options.backup.as_ref().filter(|_| parts.labels.role() != Role::Witness);
        let Some(target) = target else { return };
        let leading = async {
            let (mut leadership, own) = (parts.raft.leadership(), Some(parts.raft.id()));
            while let Ok(led) = leadership.wait_for(|now| now.leader == own).await.map(|now| *now) {
                let begun = Progress { led_since_ms: Some(now_ms()), ..Progress::default() };
                self.0.backup.send_replace(begun);
                tokio::select! {
                    biased;
                    () = async { drop(leadership.wait_for(|now| *now != led).await) } => {}
                    never = self.ship(target, led.term) => match never {},
                }
                self.0.backup.send_replace(Progress::default());
            }
        };
        tokio::join!(leading, self.keep_log());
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
        // With its own first entry a leader has applied all that others may have shipped.
        let mut now = self.0.timeline.beyond(0).await;
        while now.term < term {
            now = self.0.timeline.beyond(now.index).await;
        }
        let (line, end, checkpoint, trial) = match self.to_go_on_with(target).await? {
            Some((line, end)) => {
                let (checkpoint, trial) =
                    (line.checkpoints().await?.pop(), line.last_trial().await?);
                (line, end, checkpoint, trial)
            }
            None => {
                let (parts, begun) = (self.parts(), Mark { unix_ms: now_ms(), ..now });
                let line = Line::new(target, parts.identity.cluster, &begun, parts.incarnation);
                (line, self.0.timeline.newest().unwrap_or(now), None, None)
            }
        };
        let (to, is_new) = (target.url(), checkpoint.is_none());
        info!(to, line = line.name(), revision = end.revision, is_new, "shipping the backup");
        self.0.backup.send_modify(|it| {
            (it.shipped, it.checkpoint, it.trial) = (Some(end), checkpoint, trial)
        });
        self.note(Of::Pieces, Ok(()));
        let shipper = Shipper { care: self, line, term };
        tokio::select! {
            biased;
            ended = shipper.ship_pieces(end) => ended,
            never = shipper.keep_checkpoints() => match never {},
            never = shipper.keep_trying() => match never {},
        }
    }

    /// The newest line of this very cluster with its end, if this member's log goes on from there.
    async fn to_go_on_with(&self, target: &Target) -> Result<Option<(Line, Mark)>, backup::Error> {
        let (members, parts) = (self.members(), self.parts());
        let mut known =
            members.rows.iter().chain(&members.removed).filter_map(|row| row.incarnation);
        let Some(line) = Line::all(target, parts.identity.cluster).await?.pop() else {
            return Ok(None);
        };
        if line.incarnation != parts.incarnation && !known.any(|it| it == line.incarnation) {
            return Ok(None);
        }
        let end = match line.end().await {
            Err(error @ backup::Error::Unreachable(_)) => return Err(error),
            end => end.inspect_err(|error| warn!(%error, "the backup begins anew")).ok().flatten(),
        };
        let log = parts.raft.log();
        let end = off_thread(move || end.filter(|end| log.continues(end.id()))).await;
        Ok(end.map(|end| (line, end)))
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

    /// Keeps the entries that the backup may still need, and shows how far it is.
    async fn keep_log(&self) {
        let (parts, mut kept) = (self.parts(), LogId { term: 0, node: 0, index: 0 });
        while !parts.raft.is_stopped() {
            let wanted = match &*self.0.backup.borrow() {
                Progress { led_since_ms: Some(_), shipped, .. } => *shipped,
                Progress { .. } => self.0.timeline.at(now_ms() - KEPT_MS),
            };
            kept = wanted.map_or(kept, |mark| mark.id());
            let free = parts.places.last().and_then(|dir| free_bytes(dir).ok());
            let room = KEPT_BYTES_MAX.min(free.unwrap_or(u64::MAX) / FREE_SHARE);
            parts.raft.keep_log_after(
                Some(kept).filter(|it| parts.raft.log().bytes_after(it.index) <= room),
            );
            let (status, meters) = (self.backup_status().unwrap_or_default(), &METERS.care);
            meters.behind.set(Duration::from_millis(status.behind_ms).as_secs_f64());
            meters.tried.set(status.trial.map_or(0, |mark| mark.unix_ms / 1000));
            meters.trial_failed.set((!status.trial_trouble.is_empty()).into());
            meters.unfit.set(i64::try_from(status.unfit.len()).unwrap_or(i64::MAX));
            sleep(TICK).await;
        }
    }

    /// `None` unless this member ships a backup.
    pub(super) fn backup_status(&self) -> Option<BackupStatus> {
        let progress = self.0.backup.borrow();
        let led_since_ms = progress.led_since_ms?;
        let checkpoint = progress.checkpoint.map(|name| name.mark());
        let shipped =
            checkpoint.map(|it| progress.shipped.filter(|log| log.index > it.index).unwrap_or(it));
        let lacking_since = match shipped {
            Some(shipped) => self.0.timeline.after(shipped.index).map(|mark| mark.unix_ms),
            None => Some(led_since_ms),
        };
        Some(BackupStatus {
            shipped,
            behind_ms: lacking_since.map_or(0, |since| (now_ms() - since).max(0).cast_unsigned()),
            trouble: progress
                .troubles
                .iter()
                .find(|it| !it.is_empty())
                .cloned()
                .unwrap_or_default(),
            checkpoint,
            checkpoint_bytes: progress.checkpoint.map_or(0, |name| name.bytes),
            trial: progress.trial.map(|name| name.mark()),
            trial_trouble: progress.trial_trouble.clone(),
            unfit: progress.unfit.clone(),
        })
    }

    /// Reads a checkpoint that the leader has written.
    pub(super) async fn read_backup(&self, name: &str) -> Result<(), Error> {
        let why = match &self.parts().options.backup {
            None => "it has no --backup-to".to_owned(),
            Some(target) => match target.get::<BackupCheckpoint>(name).await {
                Ok(_) => return Ok(()),
                Err(backup::Error::Missing(_)) => {
                    format!("its {} is not the leader's; all members must share it", target.url())
                }
                Err(backup::Error::OtherKey(_)) => "it has another key".to_owned(),
                Err(error) => error.to_string(),
            },
        };
        Err(Error::Refused(why))
    }
}

impl Shipper<'_> {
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
