//! The open watches of a member with an audit log. A watch is a read that continues, so it is also
//! logged when its keys become audited.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use super::{AuditEvent, Auditor, QueuedEvent};
use crate::Client;
use orrery_proto::{audit::AuditSet, mark::now_ms};
use orrery_types::KeyRange;

#[derive(Default)]
pub(super) struct OpenWatches(Mutex<State>);

#[derive(Default)]
struct State {
    next_id: u64,
    watches: BTreeMap<u64, OpenWatch>,
    /// The settings with which all watches were last compared.
    settings: AuditSet,
}

struct OpenWatch {
    client: Client,
    user: String,
    method: &'static str,
    range: KeyRange,
    is_logged: bool,
}

/// Keeps a watch known to the audit log until it is dropped.
pub struct AuditedWatch {
    auditor: Auditor,
    id: u64,
}

impl Auditor {
    /// Returns whether this member has an audit log, even if auditing is disabled.
    pub fn has_log(&self) -> bool {
        self.0.queue.is_some()
    }

    /// Logs a watch now if its keys are audited, and again whenever they become so.
    pub fn open_watch(
        &self,
        client: Client,
        user: String,
        method: &'static str,
        range: KeyRange,
    ) -> AuditedWatch {
        let mut watch = OpenWatch { client, user, method, range, is_logged: false };
        let mut state = self.watches();
        self.log_watch(&mut watch);
        let id = state.next_id;
        state.next_id += 1;
        state.watches.insert(id, watch);
        AuditedWatch { auditor: self.clone(), id }
    }

    /// Returns an event for each open watch that `settings` cover, and earlier ones did not.
    pub(super) fn newly_audited_watches(&self, settings: &AuditSet) -> Vec<QueuedEvent> {
        let mut state = self.watches();
        if state.settings == *settings {
            return Vec::new();
        }
        state.settings = settings.clone();
        let event = |watch: &mut OpenWatch| {
            let event = watch.update(settings)?;
            let origin = self.origin(&watch.client, &watch.user);
            Some(QueuedEvent { unix_ms: now_ms(), origin, event })
        };
        state.watches.values_mut().filter_map(event).collect()
    }

    fn log_watch(&self, watch: &mut OpenWatch) {
        let event = watch.update(&self.0.members.borrow().audit);
        if let Some(event) = event {
            self.record(&watch.client, &watch.user, event);
        }
    }

    fn watches(&self) -> MutexGuard<'_, State> {
        self.0.watches.0.lock().expect("lock is not poisoned")
    }
}

impl OpenWatch {
    /// Returns the event that is due under `settings`, if any.
    fn update(&mut self, settings: &AuditSet) -> Option<AuditEvent> {
        let mut prefixes = settings.read_prefixes.iter();
        let is_audited = settings.enabled && prefixes.any(|p| self.range.overlaps_prefix(p));
        let was_logged = std::mem::replace(&mut self.is_logged, is_audited);
        (is_audited && !was_logged).then(|| {
            let method = Some(self.method);
            let range = Some(self.range.clone());
            AuditEvent { name: "read", method, range, ..AuditEvent::default() }
        })
    }
}

impl Drop for AuditedWatch {
    fn drop(&mut self) {
        let watch = self.auditor.watches().watches.remove(&self.id);
        // The writer may not have seen the current settings yet.
        watch.into_iter().for_each(|mut watch| self.auditor.log_watch(&mut watch));
    }
}
