//! Detects a backup key that is weak, or exists only in this member's memory.

use std::time::Duration;

use tokio::time::sleep;
use tracing::error;

use super::Backup;
use orrery_backup::{BackupStore, Error, History};
use orrery_input::small_file::GENERATE_ADVICE;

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

/// Refuses a weak key, unless the store already has a backup that is encrypted with it.
pub(super) async fn check_strength(store: &BackupStore) -> Result<(), Error> {
    let Some(weakness) = store.key_weakness() else { return Ok(()) };
    for timeline in History::all(store).await?.iter().flat_map(|h| &h.timelines).rev() {
        for name in timeline.checkpoints().await?.iter().rev() {
            match timeline.checkpoint(name).await {
                Ok(_) if !store.has_outdated_key(&timeline.checkpoint_path(name)).await? => {
                    return Ok(());
                }
                Err(error @ Error::Unreachable(_)) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
    }
    Err(Error::Config(format!(
        "no backup is begun with the key in --backup-key-file: {weakness}; {GENERATE_ADVICE}"
    )))
}
