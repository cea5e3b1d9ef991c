//! Keeps each watcher of a stream known to the audit log for as long as it exists.

use std::collections::{BTreeMap, VecDeque};

use base::proto::etcdserverpb::WatchResponse;
use node::AuditedWatch;

#[derive(Default)]
pub(super) struct AuditedWatchers {
    /// Belongs to the create request that awaits its response. A stream has at most one.
    pub(super) pending: Option<AuditedWatch>,
    by_id: BTreeMap<i64, AuditedWatch>,
}

impl AuditedWatchers {
    /// Follows the creations and cancellations in `responses`.
    pub(super) fn track(&mut self, responses: &VecDeque<WatchResponse>) {
        for response in responses {
            let id = response.watch_id;
            match (response.created, response.canceled) {
                (true, false) => self.by_id.extend(self.pending.take().map(|watch| (id, watch))),
                (true, true) => self.pending = None,
                (false, true) => drop(self.by_id.remove(&id)),
                (false, false) => {}
            }
        }
    }
}
