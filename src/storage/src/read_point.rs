//! Caches the current read point, which all readers share until the next write.

use std::sync::{Arc, Mutex, MutexGuard};

use super::snapshot::ReadPoint;

/// Creating a read point takes a RocksDB lock and a read, about 10% of the cost of a get.
#[derive(Default)]
pub(super) struct ReadPointCache(Mutex<Option<Arc<ReadPoint>>>);

impl ReadPointCache {
    /// Returns a read point with every change for which [`ReadPointCache::invalidate`] has
    /// returned.
    pub(super) fn get_or(&self, create: impl FnOnce() -> ReadPoint) -> Arc<ReadPoint> {
        // Create it under the lock; otherwise a stale read point could be cached after a write.
        self.lock().get_or_insert_with(|| Arc::new(create())).clone()
    }

    /// Must be called after each write, before the write is announced.
    pub(super) fn invalidate(&self) {
        let stale = self.lock().take();
        // Drop outside the lock: the last reader of a retired generation deletes its files.
        drop(stale);
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<ReadPoint>>> {
        self.0.lock().expect("lock poisoned")
    }
}
