//! Detects a backup key that exists only in this member's memory.

use std::time::Duration;

use tokio::time::sleep;
use tracing::error;

use super::Backup;
use crate::backup::BackupStore;

const INTERVAL: Duration = Duration::from_secs(1);

impl Backup {
    /// Rereads the key files until Raft stops.
    pub(super) async fn run_key_check(&self, store: &BackupStore) {
        while !self.ctx.raft.is_stopped() {
            let error = store.check_key_files().await.err().map(|error| error.to_string());
            if *self.key_error.send_replace(error.clone()) != error
                && let Some(error) = error
            {
                error!(error, "the backup key is unavailable");
            }
            sleep(INTERVAL).await;
        }
    }
}
