//! An in-memory history, used in watch tests both as the store and as the reference model.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use prost::Message;

use crate::{Batch, LIMITS, Limits, WatchHub, event_batch::key, history::History};
use orrery_proto::mvccpb::{Event, KeyValue, event::EventType};
use orrery_tables::mvcc::{self, Change};
use orrery_types::{KeyRange, Revision, SubRevision};

/// An in-memory key space. Cheap to clone.
#[derive(Clone, Default)]
pub struct MemStore(Arc<Mutex<MemHistory>>);

#[derive(Clone, Default)]
pub struct MemHistory {
    /// All changes, including compacted ones.
    pub(crate) changes: Vec<Change>,
    current: BTreeMap<Bytes, KeyValue>,
    compact_rev: Option<Revision>,
    /// Number of `prev_kv` lookups.
    pub(crate) lookups: Arc<AtomicUsize>,
}

impl MemStore {
    pub fn hub(&self) -> WatchHub {
        self.hub_with(LIMITS)
    }

    pub(crate) fn hub_with(&self, limits: Limits) -> WatchHub {
        let store = self.clone();
        let open = move || Ok(Box::new(store.state().clone()) as Box<dyn History>);
        WatchHub::with_history(Box::new(open), self.state().revision(), limits)
    }

    /// Runs one transaction: `Some` puts a key and `None` deletes it. Returns `None` if nothing
    /// changed.
    pub fn write(&self, operations: &[(&str, Option<&str>)]) -> Option<Batch> {
        let mut state = self.state();
        let revision = state.revision().next();
        let mut events = Vec::new();
        for (key, value) in operations {
            events.extend(state.apply(revision, Bytes::copy_from_slice(key.as_bytes()), *value));
        }
        if events.is_empty() {
            return None;
        }
        state.changes.push(Change { revision, events: events.clone() });
        Some(Batch { revision, events: events.into() })
    }

    pub fn compact(&self, rev: Revision) {
        self.state().compact_rev = Some(rev);
    }

    pub fn state(&self) -> MutexGuard<'_, MemHistory> {
        self.0.lock().expect("lock poisoned")
    }
}

impl MemHistory {
    fn apply(&mut self, revision: Revision, key: Bytes, value: Option<&str>) -> Option<Event> {
        let revision = revision.get();
        let Some(value) = value else {
            self.current.remove(&key)?;
            let kv = Some(KeyValue { key, mod_revision: revision, ..KeyValue::default() });
            return Some(Event { r#type: EventType::Delete.into(), kv, prev_kv: None });
        };
        let old = self.current.get(&key);
        let kv = KeyValue {
            key: key.clone(),
            create_revision: old.map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |old| old.version + 1),
            value: Bytes::copy_from_slice(value.as_bytes()),
            lease: 0,
        };
        self.current.insert(key, kv.clone());
        Some(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: None })
    }

    /// Returns the version of a key before `revision`, ignoring compaction.
    pub(crate) fn version_before(&self, target: &[u8], revision: Revision) -> Option<KeyValue> {
        let earlier = self.changes.iter().rev().filter(|change| change.revision < revision);
        let newest =
            earlier.flat_map(|change| &change.events).find(|event| key(event) == target)?;
        match newest.r#type() {
            EventType::Put => newest.kv.clone(),
            EventType::Delete => None,
        }
    }
}

impl History for MemHistory {
    fn share(&self) -> super::retained::SharedView {
        Arc::new(self.clone())
    }

    fn revision(&self) -> Revision {
        self.changes.last().map_or(Revision::EMPTY_STORE, |change| change.revision)
    }

    fn compact_rev(&self) -> Option<Revision> {
        self.compact_rev
    }

    fn history(
        &self,
        ranges: &[KeyRange],
        from: Revision,
        (max_bytes, _): (usize, usize),
    ) -> Result<(Vec<Change>, Revision), mvcc::Error> {
        assert!(self.compact_rev.is_none_or(|rev| rev <= from), "read is compacted");
        let mut changes = Vec::new();
        let mut bytes = 0;
        for change in self.changes.iter().filter(|change| change.revision >= from) {
            if bytes >= max_bytes {
                return Ok((changes, change.revision));
            }
            bytes += change.events.iter().map(Message::encoded_len).sum::<usize>();
            let inside = |event: &&Event| ranges.iter().any(|range| range.contains(key(event)));
            let events: Vec<Event> = change.events.iter().filter(inside).cloned().collect();
            if !events.is_empty() {
                changes.push(Change { revision: change.revision, events });
            }
        }
        Ok((changes, self.revision().next()))
    }

    fn prev_kv(
        &self,
        key: &[u8],
        revision: Revision,
        _: Option<SubRevision>,
    ) -> Result<Option<KeyValue>, mvcc::Error> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let compacted = self.compact_rev.is_some_and(|rev| revision <= rev);
        Ok(if compacted { None } else { self.version_before(key, revision) })
    }
}
