//! Restore tests: verify that other members can read the backup and that a restore reproduces the
//! local state. Old objects are pruned only after a test passes.

use std::{convert::Infallible, fs, time::Duration};

use tokio::time::{Instant, sleep};
use tracing::{error, info};

use super::{Of, Shipper};
use crate::{
    backup::{Error, Goal, Name, Plan, Restoration, Retention},
    membership::Role,
    node::admin::Unanswered,
    storage::{Place, Snapshot, Storage, free_bytes, off_thread},
};
use base::proto::{care::care_asked::Question, mark::now_ms};

/// Interval between access checks, unless restore tests are more frequent. Also the RPC timeout.
const LOOK: Duration = Duration::from_secs(60);

/// Delay before a timeline's first restore test, and before a failed test is repeated.
const SOON: Duration = Duration::from_secs(600);

/// Free space to leave beyond the estimated size of a restore test.
const ROOM_BYTES: u64 = 1 << 30;

const DAY_MS: u64 = 86_400_000;

impl Shipper<'_> {
    pub(super) async fn keep_trying(&self) -> Infallible {
        let (progress, interval) =
            (&self.care.0.backup, self.care.parts().settings.backup_trial_interval);
        let mut failed: Option<Instant> = None;
        loop {
            self.look(&self.until(|now| now.checkpoint).await).await;
            let (since_ms, pause) = match progress.borrow().trial {
                Some(trial) => (trial.unix_ms, interval),
                None => (self.line.begun_ms, interval.min(SOON)),
            };
            // `abs_diff`, so that a timestamp from a fast clock cannot postpone the test.
            let is_due = u128::from(now_ms().abs_diff(since_ms)) >= pause.as_millis();
            if is_due && failed.is_none_or(|at| at.elapsed() >= interval.min(SOON)) {
                failed = (!self.try_and_prune().await).then(Instant::now);
            }
            sleep(interval.min(LOOK)).await;
        }
    }

    /// Checks that the objects exist and that every potential leader can read the last checkpoint.
    async fn look(&self, checkpoint: &Name) {
        let (care, mut unfit) = (self.care, Vec::new());
        if care.check_objects().await.is_err() {
            return;
        }
        let members = care.members();
        for (id, answer) in
            care.ask_all(Question::Read(self.line.checkpoint_path(checkpoint)), LOOK).await
        {
            match answer {
                Ok(_) | Err(Unanswered::Silent) => {}
                Err(_) if id == care.parts().raft.id() || members.role(id) != Role::Voter => {}
                Err(why) => unfit.push(format!("{} cannot continue backup: {why}", care.name_of(id))),
            }
        }
        care.0.backup.send_modify(|progress| {
            for why in unfit.iter().filter(|why| !progress.unfit.contains(why)) {
                error!(why, "backup could stop after a leader change");
            }
            progress.unfit = unfit;
        });
    }

    /// Runs a restore test and prunes if it passes. Returns whether it passed.
    async fn try_and_prune(&self) -> bool {
        let progress = &self.care.0.backup;
        let (trial, checkpoint) = match self.trial().await {
            Ok(tried) => tried,
            Err(error) => {
                error!(%error, "backup restore test failed");
                // A new checkpoint does not depend on any existing object.
                let is_spoilt = !matches!(error, Error::Unreachable(_) | Error::Setting(_));
                progress.send_modify(|it| {
                    it.wants_checkpoint |= is_spoilt;
                    it.trial_trouble = error.to_string();
                });
                return false;
            }
        };
        info!(revision = trial.revision, "backup restore test passed");
        progress.send_modify(|it| (it.trial, it.trial_trouble) = (Some(trial), String::new()));
        let kept_ms = self.care.parts().settings.backup_retention_days.saturating_mul(DAY_MS);
        let tidied = async {
            self.line.put_trial(&trial).await?;
            let (_, now) = self.care.marked_snapshot()?;
            let is_confirmed = self.care.confirm_data(&now).await.map_err(Error::Lacks)?;
            match self.uptime_ms().checked_sub(kept_ms).filter(|_| is_confirmed) {
                Some(since_uptime_ms) => {
                    let since_ms = now.unix_ms.saturating_sub_unsigned(kept_ms);
                    self.line.prune(Retention { since_ms, since_uptime_ms }, checkpoint.index).await
                }
                None => Ok(()),
            }
        };
        self.care.note(Of::Checkpoints, tidied.await.as_ref().map(drop));
        true
    }

    /// Restores the current state and compares hashes. Returns the names of that state and of the
    /// checkpoint used.
    async fn trial(&self) -> Result<(Name, Name), Error> {
        let (snapshot, mark) = self.care.marked_snapshot()?;
        let expected = hash(snapshot).await?;
        self.until(|now| now.shipped.filter(|it| it.index >= mark.index)).await;
        let plan = Plan::within(&self.line, Goal::Index(mark.index), u64::MAX).await?;
        let plan = plan.ok_or_else(|| Error::Lacks("no usable checkpoint".to_owned()))?;
        let dir = self.room(plan.bytes())?;
        let path = dir.path().to_owned();
        let storage = off_thread(move || Storage::open(Place::Directory(&path))).await?;
        let found = async {
            let mut restored = Restoration::import(&plan, storage.clone(), &mut |_| ()).await?;
            restored.replay(&plan.stretch, &mut |_| (), &mut |_, _| ()).await?;
            hash(restored.storage().snapshot()).await
        };
        let found = found.await;
        off_thread(move || drop((storage, dir))).await;
        match found? == expected {
            true => Ok((Name::at(&mark, self.term), plan.checkpoint)),
            false => Err(Error::Lacks(format!(
                "restored state differs from the leader's data at revision {}",
                mark.revision
            ))),
        }
    }

    /// Creates a scratch directory with enough free space to restore `bytes` of backup.
    fn room(&self, bytes: u64) -> Result<tempfile::TempDir, Error> {
        let lacking =
            |why: &dyn std::fmt::Display| Error::Setting(format!("no scratch space: {why}"));
        let scratch = self.care.parts().options.scratch.as_ref();
        let dir = scratch.ok_or_else(|| lacking(&"there is no directory"))?.join("trial");
        // Remove leftovers from a killed process.
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).map_err(|error| lacking(&error))?;
        let (free, needed) = (free_bytes(&dir).unwrap_or(u64::MAX), bytes * 2 + ROOM_BYTES);
        if free < needed {
            return Err(lacking(&format!("{needed} bytes are needed, and {free} are free")));
        }
        crate::etcd_format::scratch_dir(&dir).map_err(|error| lacking(&error))
    }
}

async fn hash(snapshot: Snapshot) -> Result<u64, Error> {
    let hash = off_thread(move || crate::etcd_format::state_digest(&snapshot)).await;
    hash.map_err(|error| Error::Lacks(error.to_string()))
}
