//! HashKV, which members compare to verify that they hold the same data.

use std::time::Instant;

use crate::compaction::Compactions;
use orrery_state_machine::View;
use orrery_storage::{Storage, off_thread};
use orrery_tables::mvcc::{self, HashKv};
use orrery_telemetry::METRICS;
use orrery_types::Revision;

/// Computes hashes of the local key space. Cheap to clone.
#[derive(Clone)]
pub struct Hashes {
    storage: Storage,
    compactions: Compactions,
}

impl Hashes {
    pub fn new(storage: Storage, compactions: Compactions) -> Hashes {
        Hashes { storage, compactions }
    }

    /// Returns the HashKV result and the current revision. For a revision at which this member
    /// compacted, returns the hash computed during that compaction if it is still cached.
    ///
    /// # Errors
    /// Fails if the revision is compacted or in the future, or the store cannot be read.
    pub async fn at(&self, revision: i64) -> Result<(HashKv, Revision), mvcc::Error> {
        let view = View::new(self.storage.snapshot())?;
        let current = view.keys().revision();
        if let Some(hash) = self.compactions.hash_at(revision) {
            return Ok((hash, current));
        }
        let start = Instant::now();
        let hash = off_thread(move || view.keys().hash_kv(revision)).await?;
        METRICS.keys.hash_kv.observe(start.elapsed());
        Ok((hash, current))
    }

    /// Returns the cached compaction hashes, oldest first.
    pub fn compaction_hashes(&self) -> Vec<HashKv> {
        self.compactions.hashes()
    }
}
