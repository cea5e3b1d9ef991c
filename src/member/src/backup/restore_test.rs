//! Restore tests: verify that other members can read the backup and that a restore reproduces the
//! local state. Old objects are pruned only after a test passes.

use std::{convert::Infallible, fmt::Display, fs, time::Duration};

use tokio::time::{Instant, sleep, sleep_until};
use tracing::{error, info};

use super::{RETRY, UploadKind, Uploader};
use crate::admin_rpc::AdminRpcError;
use orrery_backup::{Error, ObjectName, Restore, RestorePlan, RestoreTarget, Retention};
use orrery_proto::{care::admin_peer_request::Query, mark::now_ms};
use orrery_storage::{Snapshot, Storage, free_bytes, off_thread};
use orrery_tables::membership::Role;

/// Interval between access checks, unless restore tests are more frequent. Also the RPC timeout.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Delay before a timeline's first restore test, and before a failed test is repeated.
const SHORT_DELAY: Duration = Duration::from_secs(600);

/// Free space to leave beyond the estimated size of a restore test.
const HEADROOM_BYTES: u64 = 1 << 30;

/// Time for which a restore test repeats a read while the store is busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);

const DAY_MS: u64 = 86_400_000;

/// A restore test that has passed.
#[derive(Clone, Copy)]
struct PassedTest {
    /// The state that was restored.
    state: ObjectName,
    /// The checkpoint from which it was restored.
    checkpoint: ObjectName,
}

impl Uploader<'_> {
    pub(super) async fn restore_test_loop(&self) -> Infallible {
        let interval = self.backup.ctx.settings.backup_trial_interval;
        let mut failed_at: Option<Instant> = None;
        // The last test while its pruning is outstanding, and the pause after the next failure.
        let mut unpruned = None;
        let mut delay = RETRY;
        loop {
            self.check_access(&self.wait_for(|p| p.checkpoint).await).await;
            let (since_ms, period) = match self.backup.progress.borrow().last_test {
                Some(test) => (test.unix_ms, interval),
                None => (self.timeline.start_ms, interval.min(SHORT_DELAY)),
            };
            // `abs_diff`, so that a timestamp from a fast clock cannot postpone the test.
            let is_due = u128::from(now_ms().abs_diff(since_ms)) >= period.as_millis();
            if is_due && failed_at.is_none_or(|at| at.elapsed() >= interval.min(SHORT_DELAY)) {
                (unpruned, delay) = (self.run_test().await, RETRY);
                failed_at = unpruned.is_none().then(Instant::now);
            }
            let next_check = Instant::now() + interval.min(CHECK_INTERVAL);
            while let Some(test) = unpruned {
                let result = self.prune(test).await;
                self.backup.record_result(UploadKind::Pruning, result.as_ref().copied());
                unpruned = result.is_err().then_some(test);
                if result.is_ok() || Instant::now() + delay >= next_check {
                    break;
                }
                sleep(delay).await;
                delay *= 2;
            }
            sleep_until(next_check).await;
        }
    }

    /// Checks that the objects exist and that every potential leader can read the last checkpoint.
    async fn check_access(&self, checkpoint: &ObjectName) {
        let backup = self.backup;
        let mut unfit = Vec::new();
        if backup.check_objects().await.is_err() {
            return;
        }
        let members = backup.ctx.members();
        let query = Query::Read(self.timeline.checkpoint_path(checkpoint));
        for (id, resp) in backup.ctx.broadcast(query, CHECK_INTERVAL).await {
            match resp {
                Ok(_) | Err(AdminRpcError::NoResponse) => {}
                Err(_) if id == backup.ctx.raft.id() || members.role(id) != Role::Voter => {}
                Err(err) => {
                    unfit.push(format!("{} cannot continue backup: {err}", members.name(id)))
                }
            }
        }
        backup.progress.send_modify(|progress| {
            for reason in unfit.iter().filter(|reason| !progress.unfit.contains(reason)) {
                error!(reason, "backup could stop after a leader change");
            }
            progress.unfit = unfit;
        });
    }

    /// Runs a restore test and reports its result. Returns `None` if it failed.
    async fn run_test(&self) -> Option<PassedTest> {
        let progress = &self.backup.progress;
        let test = match self.restore_test().await {
            Ok(test) => test,
            Err(error) => {
                error!(%error, "backup restore test failed");
                // A new checkpoint does not depend on any existing object.
                let is_broken = !matches!(error, Error::Unreachable(_) | Error::Config(_));
                progress.send_modify(|p| {
                    p.needs_checkpoint |= is_broken;
                    p.test_error = error.to_string();
                });
                return None;
            }
        };
        info!(revision = test.state.revision, "backup restore test passed");
        progress.send_modify(|p| (p.last_test, p.test_error) = (Some(test.state), String::new()));
        Some(test)
    }

    /// Deletes expired objects, and then records `test`. If this fails, a later leader therefore
    /// repeats both at once, and reports the error again.
    async fn prune(&self, test: PassedTest) -> Result<(), Error> {
        let retain_ms = self.backup.ctx.settings.backup_retention_days.saturating_mul(DAY_MS);
        let (_, now) = self.backup.marked_snapshot()?;
        let is_confirmed =
            self.backup.integrity.confirm_data(&now).await.map_err(Error::NotFound)?;
        let has_failed =
            !self.backup.progress.borrow().errors[UploadKind::Pruning as usize].is_empty();
        match self.uptime_ms().checked_sub(retain_ms) {
            Some(since_uptime_ms) if is_confirmed => {
                let since_ms = now.unix_ms.saturating_sub_unsigned(retain_ms);
                let retention = Retention { since_ms, since_uptime_ms };
                self.timeline.prune(retention, test.checkpoint.index).await?;
            }
            // Skipping the deletion does not show that the earlier error is gone.
            Some(_) if has_failed => {
                return Err(Error::NotFound("no other voter confirms the leader's data".into()));
            }
            Some(_) | None => {}
        }
        self.timeline.put_restore_test(&test.state).await
    }

    /// Restores the current state and compares hashes.
    async fn restore_test(&self) -> Result<PassedTest, Error> {
        let (snapshot, mark) = self.backup.marked_snapshot()?;
        let expected = hash(snapshot).await?;
        self.wait_for(|p| p.uploaded.filter(|m| m.index >= mark.index)).await;
        let timeline = self.timeline.clone().with_retry(BUSY_TIMEOUT);
        let plan = RestorePlan::find(&timeline, RestoreTarget::Index(mark.index), u64::MAX).await?;
        let plan = plan.ok_or_else(|| Error::NotFound("no usable checkpoint".to_owned()))?;
        let dir = self.scratch_dir(plan.bytes())?;
        let path = dir.path().to_owned();
        let storage = off_thread(move || Storage::open_scratch(&path)).await?;
        let actual = async {
            let restored = Restore::run(&plan, storage.clone(), &mut |_| ()).await?;
            // Pruning relies on the planned checkpoint, so a fallback to an earlier one fails.
            if let Some(error) = restored.skipped.get(plan.skipped.len()) {
                return Err(error.clone());
            }
            hash(restored.storage().snapshot()).await
        };
        let actual = actual.await;
        off_thread(move || drop((storage, dir))).await;
        if actual? == expected {
            Ok(PassedTest { state: ObjectName::at(&mark, self.term), checkpoint: plan.checkpoint })
        } else {
            Err(Error::NotFound(format!(
                "restored state differs from the leader's data at revision {}",
                mark.revision
            )))
        }
    }

    /// Creates a scratch directory with enough free space to restore `bytes` of backup.
    fn scratch_dir(&self, bytes: u64) -> Result<tempfile::TempDir, Error> {
        let no_space = |reason: &dyn Display| Error::Config(format!("no scratch space: {reason}"));
        let scratch = self.backup.ctx.options.scratch.as_ref();
        let dir = scratch.ok_or_else(|| no_space(&"there is no directory"))?.join("trial");
        // Remove leftovers from a killed process.
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).map_err(|error| no_space(&error))?;
        let free = free_bytes(&dir).unwrap_or(u64::MAX);
        let needed = bytes * 2 + HEADROOM_BYTES;
        if free < needed {
            return Err(no_space(&format!("{needed} bytes are needed, and {free} are free")));
        }
        orrery_etcd_format::scratch_dir(&dir).map_err(|error| no_space(&error))
    }
}

async fn hash(snapshot: Snapshot) -> Result<u64, Error> {
    let hash = off_thread(move || orrery_etcd_format::state_digest(&snapshot)).await;
    hash.map_err(|error| Error::NotFound(error.to_string()))
}
