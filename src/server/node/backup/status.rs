//! Backup status and metrics reported by the leader.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::{Care, Of, TICK};
use crate::{backup, node::Error};
use base::{
    panics::contain,
    proto::care::{BackupCheckpoint, BackupStatus},
    telemetry::METERS,
};

/// Timeout for listing the objects of the latest state.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of ticks for which the age of pending entries is tracked. Later entries share the last
/// tick's age.
const PENDING_MAX: usize = 4096;

const DRIFTS: &str = "the leader's clock differs from the other members', so its writes can be \
                      restored only by revision";

impl Care {
    /// Tracks the age of pending entries and updates the metrics until Raft stops.
    pub(super) async fn keep_metering(&self) {
        let raft = &self.parts().raft;
        while !raft.is_stopped() {
            self.0.backup.send_if_modified(|progress| {
                let (applied, pending) = (raft.applied().index(), &mut progress.pending);
                let is_full = pending.len() == PENDING_MAX;
                match pending.back_mut() {
                    Some((last, _)) if is_full || *last == applied => *last = applied,
                    _ => pending.extend(progress.led_since.map(|_| (applied, Instant::now()))),
                }
                pending.retain(|(index, _)| progress.shipped.is_none_or(|it| it.index < *index));
                false
            });
            let (status, meters) = (self.backup_status().unwrap_or_default(), &METERS.care);
            meters.behind.set(Duration::from_millis(status.behind_ms).as_secs_f64());
            meters.tried.set(status.trial.map_or(0, |mark| mark.unix_ms / 1000));
            meters.trial_failed.set((!status.trial_trouble.is_empty()).into());
            meters.unfit.set(i64::try_from(status.unfit.len()).unwrap_or(i64::MAX));
            sleep(TICK).await;
        }
    }

    /// Returns `None` unless this member is uploading the backup.
    pub(crate) fn backup_status(&self) -> Option<BackupStatus> {
        let progress = self.0.backup.borrow();
        let led_since = progress.led_since?;
        let checkpoint =
            progress.checkpoint.filter(|_| progress.loss.is_none()).map(|it| it.mark());
        let shipped =
            checkpoint.map(|it| progress.shipped.filter(|log| log.index >= it.index).unwrap_or(it));
        let lacking_since = shipped.map_or(Some(led_since), |shipped| {
            progress.pending.iter().find(|(index, _)| *index > shipped.index).map(|(_, at)| *at)
        });
        let behind = lacking_since.map_or(Duration::ZERO, |since| since.elapsed());
        let trouble = progress.troubles.iter().find(|it| !it.is_empty()).cloned();
        let drift = self.0.clock_drifts.borrow().then(|| DRIFTS.to_owned());
        Some(BackupStatus {
            shipped,
            behind_ms: behind.as_millis().try_into().unwrap_or(u64::MAX),
            trouble: trouble.or_else(|| self.doubt()).or(drift).unwrap_or_default(),
            checkpoint,
            checkpoint_bytes: progress.checkpoint.map_or(0, |name| name.bytes),
            trial: progress.trial.map(|name| name.mark()),
            trial_trouble: progress.trial_trouble.clone(),
            unfit: progress.unfit.clone(),
            history: progress.line.as_ref().and_then(|line| line.history),
            is_checked: false,
        })
    }

    /// Like `backup_status`, but also checks the store, unless log uploads are already failing.
    pub(crate) async fn checked_backup_status(&self) -> Option<BackupStatus> {
        let before = BackupStatus { is_checked: true, ..self.backup_status()? };
        if !self.0.backup.borrow().troubles[Of::Pieces as usize].is_empty() {
            return Some(before);
        }
        Some(match timeout(CHECK_TIMEOUT, contain(self.check_objects())).await {
            Ok(Ok(Ok(()))) => before,
            Ok(Ok(Err(error))) => {
                let shipped = before.shipped.filter(|_| !error.is_loss());
                BackupStatus { trouble: error.to_string(), shipped, ..before }
            }
            Ok(Err(panic)) => BackupStatus { trouble: panic.to_string(), ..before },
            Err(_) => {
                BackupStatus { trouble: "timed out checking the backup store".into(), ..before }
            }
        })
    }

    /// Checks that the objects of the latest state exist, and triggers a new timeline if not.
    pub(super) async fn check_objects(&self) -> Result<(), backup::Error> {
        fail::fail_point!("backup-unchecked", |_| Ok(()));
        let current = || {
            let progress = self.0.backup.borrow();
            Some((progress.line.clone()?, progress.checkpoint?, progress.shipped?.index))
        };
        while let Some((line, checkpoint, last)) = current() {
            match line.check(&checkpoint, last).await {
                // The checkpoint may have been pruned in favour of a newer one.
                Err(_) if current().is_some_and(|(_, now, _)| now != checkpoint) => {}
                Err(error) if error.is_loss() => {
                    warn!(%error, "last backup checkpoint is missing or corrupt");
                    self.0.backup.send_modify(|progress| progress.loss = Some(error.clone()));
                    return Err(error);
                }
                checked => return checked,
            }
        }
        Ok(())
    }

    /// Verifies that this member can read a checkpoint written by the leader.
    pub(crate) async fn read_backup(&self, name: &str) -> Result<(), Error> {
        let why = match &self.parts().options.backup {
            None => "member has no --backup-to".to_owned(),
            Some(target) => match target.get::<BackupCheckpoint>(name).await {
                Ok(_) => return Ok(()),
                Err(backup::Error::Missing(_)) => {
                    format!("its {} is not the leader's; all members must share it", target.url())
                }
                Err(backup::Error::OtherKey(_)) => "member has another key".to_owned(),
                Err(error) => error.to_string(),
            },
        };
        Err(Error::Refused(why))
    }
}
