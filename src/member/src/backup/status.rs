//! Backup status and metrics reported by the leader.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::{Backup, TICK, UploadKind};
use orrery_concurrency::panics::contain;
use orrery_proto::care::{BackupCheckpoint, BackupStatus};
use orrery_requests::Error;
use orrery_telemetry::METRICS;

/// Timeout for listing the objects of the latest state.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of ticks for which the age of pending entries is tracked. Later entries share the last
/// tick's age.
const PENDING_MAX: usize = 4096;

const CLOCK_DRIFT: &str = "the leader's clock differs from the other members', so its writes can \
                           be restored only by revision";

impl Backup {
    /// Tracks the age of pending entries and updates the metrics until Raft stops.
    pub(super) async fn run_metrics(&self) {
        let raft = &self.ctx.raft;
        while !raft.is_stopped() {
            self.progress.send_if_modified(|progress| {
                let applied = raft.applied().changed_index();
                let pending = &mut progress.pending;
                let is_full = pending.len() == PENDING_MAX;
                match pending.back_mut() {
                    Some((last, _)) if is_full || *last == applied => *last = applied,
                    _ => pending.extend(progress.leader_since.map(|_| (applied, Instant::now()))),
                }
                pending.retain(|(index, _)| progress.uploaded.is_none_or(|m| m.index < *index));
                false
            });
            let status = self.status().unwrap_or_default();
            let metrics = &METRICS.admin;
            metrics.backup_lag.set(Duration::from_millis(status.behind_ms).as_secs_f64());
            metrics.restore_test_time.set(status.trial.map_or(0, |mark| mark.unix_ms / 1000));
            metrics.restore_test_failed.set((!status.trial_trouble.is_empty()).into());
            let ineligible = i64::try_from(status.unfit.len()).unwrap_or(i64::MAX);
            metrics.ineligible_members.set(ineligible);
            sleep(TICK).await;
        }
    }

    /// Returns `None` unless this member is uploading the backup.
    pub(crate) fn status(&self) -> Option<BackupStatus> {
        let progress = self.progress.borrow();
        let leader_since = progress.leader_since?;
        let checkpoint = progress.checkpoint.filter(|_| progress.loss.is_none()).map(|c| c.mark());
        let uploaded =
            checkpoint.map(|m| progress.uploaded.filter(|log| log.index >= m.index).unwrap_or(m));
        let pending_since = uploaded.map_or(Some(leader_since), |uploaded| {
            progress.pending.iter().find(|(index, _)| *index > uploaded.index).map(|(_, at)| *at)
        });
        let lag = pending_since.map_or(Duration::ZERO, |since| since.elapsed());
        let error = progress.errors.iter().find(|e| !e.is_empty()).cloned();
        let drift = self.clock.drifts.borrow().then(|| CLOCK_DRIFT.to_owned());
        let key_error =
            self.key_error.borrow().as_deref().map(|e| format!("{}: {e}", self.ctx.name));
        Some(BackupStatus {
            shipped: uploaded,
            behind_ms: lag.as_millis().try_into().unwrap_or(u64::MAX),
            trouble: error.or_else(|| self.integrity.suspicion()).or(drift).unwrap_or_default(),
            checkpoint,
            checkpoint_bytes: progress.checkpoint.map_or(0, |name| name.bytes),
            trial: progress.last_test.map(|name| name.mark()),
            trial_trouble: progress.test_error.clone(),
            unfit: progress.unfit.iter().cloned().chain(key_error).collect(),
            history: progress.timeline.as_ref().and_then(|timeline| timeline.history),
            is_checked: false,
        })
    }

    /// Like `status`, but also checks the store, unless log uploads are already failing.
    pub(crate) async fn checked_status(&self) -> Option<BackupStatus> {
        let status = BackupStatus { is_checked: true, ..self.status()? };
        if !self.progress.borrow().errors[UploadKind::Log as usize].is_empty() {
            return Some(status);
        }
        Some(match timeout(CHECK_TIMEOUT, contain(self.check_objects())).await {
            Ok(Ok(Ok(()))) => status,
            Ok(Ok(Err(error))) => {
                let uploaded = status.shipped.filter(|_| !error.is_object_lost());
                BackupStatus { trouble: error.to_string(), shipped: uploaded, ..status }
            }
            Ok(Err(panic)) => BackupStatus { trouble: panic.to_string(), ..status },
            Err(_) => {
                BackupStatus { trouble: "timed out checking the backup store".into(), ..status }
            }
        })
    }

    /// Checks that the objects of the latest state exist, and triggers a new timeline if not.
    pub(super) async fn check_objects(&self) -> Result<(), orrery_backup::Error> {
        fail::fail_point!("backup-unchecked", |_| Ok(()));
        let current = || {
            let progress = self.progress.borrow();
            Some((progress.timeline.clone()?, progress.checkpoint?, progress.uploaded?.index))
        };
        while let Some((timeline, checkpoint, last)) = current() {
            match timeline.check(&checkpoint, last).await {
                // The checkpoint may have been pruned in favour of a newer one.
                Err(_) if current().is_some_and(|(_, latest, _)| latest != checkpoint) => {}
                Err(error) if error.is_object_lost() => {
                    warn!(%error, "last backup checkpoint is missing or corrupt");
                    self.progress.send_modify(|progress| progress.loss = Some(error.clone()));
                    return Err(error);
                }
                result => return result,
            }
        }
        Ok(())
    }

    /// Verifies that this member can read a checkpoint written by the leader.
    pub(crate) async fn check_readable(&self, name: &str) -> Result<(), Error> {
        if let Some(error) = self.key_error.borrow().as_deref() {
            return Err(Error::Refused(error.to_owned()));
        }
        let reason = match &self.ctx.options.backup {
            None => "member has no --backup-to".to_owned(),
            Some(store) => match store.get::<BackupCheckpoint>(name).await {
                Ok(_) => return Ok(()),
                Err(orrery_backup::Error::Missing(_)) => {
                    format!("its {} is not the leader's; all members must share it", store.url())
                }
                Err(orrery_backup::Error::WrongKey(_)) => "member has another key".to_owned(),
                Err(error) => error.to_string(),
            },
        };
        Err(Error::Refused(reason))
    }
}
