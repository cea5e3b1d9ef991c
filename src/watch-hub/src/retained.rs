//! Keeps compacted history for watchers whose streams this member has ended.
//!
//! An open stream receives each revision as it is applied, so a compaction cannot overtake it. An
//! ended one has no such protection while the member catches up. The store is compacted as usual;
//! the history stays readable through snapshots.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use crate::history::History;
use orrery_concurrency::watch;
use orrery_types::Revision;

/// Number of compactions whose history is kept. Each snapshot delays the release of disk space.
const VIEWS_MAX: usize = 4;

/// Time to wait for a view. Readers see a compaction just before the apply loop reports it.
const REPORT_TIME: Duration = Duration::from_millis(250);

/// A view that any stream can read.
pub(crate) type SharedView = Arc<dyn History + Send + Sync>;

/// The history that was compacted during this value's lifetime.
#[derive(Default)]
pub struct RetainedHistory {
    /// Oldest first.
    views: watch::Sender<Vec<SharedView>>,
}

impl RetainedHistory {
    /// Adds a view of the history before a compaction.
    pub fn push(&self, view: impl History + Send + Sync + 'static) {
        self.views.send_modify(|views| {
            if views.len() == VIEWS_MAX {
                views.remove(0);
            }
            views.push(Arc::new(view));
        });
    }

    /// Releases all views, which belong to a store that has been replaced.
    pub(super) fn clear(&self) {
        self.views.send_replace(Vec::new());
    }

    /// Returns the first revision after `from` at which a view starts, if any.
    pub(super) fn next_start(&self, from: Revision) -> Option<Revision> {
        let views = self.views.borrow();
        views.iter().filter_map(|view| view.compact_rev()).find(|start| *start > from)
    }

    /// Returns a view that has the events of revision `from`, if any.
    pub(super) async fn find(&self, from: Revision) -> Option<SharedView> {
        let has_revision =
            |view: &SharedView| view.compact_rev() <= Some(from) && from <= view.revision();
        let mut views = self.views.subscribe();
        let found = views.wait_for(|views| views.iter().any(has_revision));
        let views = timeout(REPORT_TIME, found).await.ok()?.ok()?;
        views.iter().find(|view| has_revision(view)).cloned()
    }
}
