//! Records the time while nothing is written, so that the backup covers idle periods.

use std::{convert::Infallible, time::Duration};

use tokio::time::{Instant, sleep};
use tracing::debug;

use super::Backup;

/// Idle time after which the leader appends an entry. Each costs one upload and one read.
const IDLE_TIME: Duration = Duration::from_secs(15);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Backup {
    /// Runs while this member leads.
    pub(super) async fn record_idle_time(&self) -> Infallible {
        let applied = || self.ctx.raft.applied().changed_index();
        let mut index = applied();
        let mut since = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            if applied() == index {
                if since.elapsed() < IDLE_TIME {
                    continue;
                }
                if let Err(error) = self.ctx.proposer.command(orrery_backup::timestamp()).await {
                    debug!(%error, "failed to record the time");
                }
            }
            (index, since) = (applied(), Instant::now());
        }
    }
}
