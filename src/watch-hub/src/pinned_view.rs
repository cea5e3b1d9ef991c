//! Keeps deferred previous versions readable across a compaction, until they are sent.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::sleep;

use super::retained::SharedView;

/// A view delays the release of disk space, so a stalled client keeps it no longer than this.
const LIFETIME: Duration = Duration::from_secs(60);

pub(super) struct PinnedView(Mutex<Option<SharedView>>);

impl PinnedView {
    /// Must be called within a runtime.
    pub(super) fn new(view: SharedView) -> Arc<PinnedView> {
        let pinned = Arc::new(PinnedView(Mutex::new(Some(view))));
        let weak = Arc::downgrade(&pinned);
        tokio::spawn(async move {
            sleep(LIFETIME).await;
            if let Some(pinned) = weak.upgrade() {
                *pinned.0.lock().expect("lock is not poisoned") = None;
            }
        });
        pinned
    }

    /// Returns the view, unless it has expired.
    pub(super) fn get(&self) -> Option<SharedView> {
        self.0.lock().expect("lock is not poisoned").clone()
    }
}
