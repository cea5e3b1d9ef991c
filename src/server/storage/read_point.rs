//! The moment of the store that all readers share until the next write.

use std::sync::{Arc, Mutex, MutexGuard};

use super::snapshot::Moment;

/// Making a moment takes a lock of RocksDB's and a read, which is a tenth of what a get costs.
#[derive(Default)]
pub(super) struct Latest(Mutex<Option<Arc<Moment>>>);

impl Latest {
    /// Has every change after which [`Latest::outdate`] has returned.
    pub(super) fn get_or(&self, now: impl FnOnce() -> Moment) -> Arc<Moment> {
        // Made under the lock, or one from before a change could be kept after it.
        self.lock().get_or_insert_with(|| Arc::new(now())).clone()
    }

    /// To be called after each change, before anybody is told of it.
    pub(super) fn outdate(&self) {
        let outdated = self.lock().take();
        // Outside the lock: it may be the last reader of a generation, whose files then go.
        drop(outdated);
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<Moment>>> {
        self.0.lock().expect("no code panics while it holds this lock")
    }
}
