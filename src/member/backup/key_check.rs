//! Detects a backup key that exists only in this member's memory.

use std::time::Duration;

use tokio::time::sleep;
use tracing::error;

use super::Backup;
use backup::BackupStore;

const INTERVAL: Duration = Duration::from_secs(1);

impl Backup {
    /// Returns why the last check of the key files has failed, or an empty text.
    pub(crate) fn key_error(&self) -> String {
        self.key_error.borrow().as_deref().unwrap_or_default().to_owned()
    }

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
