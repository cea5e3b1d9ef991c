//! The events of one revision, shared by all watchers, with lazily loaded `prev_kv`.

use std::sync::Arc;

use prost::Message;
use tokio::sync::OnceCell;

use crate::{mvcc, watch::history::History};
use base::{
    proto::{
        SharedEvent,
        mvccpb::{Event, event::EventType},
    },
    types::Revision,
};

/// All events of one revision.
///
/// Regardless of the number of watchers, each event is encoded at most twice: with and without
/// `prev_kv`.
#[derive(Debug)]
pub(crate) struct Published {
    pub(crate) revision: Revision,
    pub(crate) events: Arc<[SharedEvent]>,
    /// Encoded size of the events.
    pub(crate) size: usize,
    /// Sorted indexes of the events for which some watcher needs `prev_kv`. Excludes creates, which
    /// have no previous version.
    wanted: Vec<usize>,
    /// The events of `needs_prev` with `prev_kv` set, in the same order.
    previous: OnceCell<Vec<SharedEvent>>,
}

impl Published {
    /// Creates a batch. `wants_prev` reports, by event index and key, whether a watcher needs
    /// `prev_kv`.
    pub(crate) fn new(
        revision: Revision,
        events: Arc<[SharedEvent]>,
        wants_previous: impl Fn(usize, &[u8]) -> bool,
    ) -> Published {
        let wanted = events
            .iter()
            .enumerate()
            .filter(|(at, event)| !creates(event) && wants_previous(*at, key(event)))
            .map(|(at, _)| at)
            .collect();
        let size = events.iter().map(Message::encoded_len).sum();
        Published { revision, events, size, wanted, previous: OnceCell::new() }
    }

    /// Returns the number of lookups needed before [`SharedBatch::event`] can include `prev_kv`.
    pub(crate) fn missing(&self) -> usize {
        if self.previous.initialized() { 0 } else { self.wanted.len() }
    }

    /// Returns the encoded size of the events with `prev_kv`, or 0 if they are not loaded.
    pub(crate) fn previous_size(&self) -> usize {
        self.previous.get().map_or(0, |events| events.iter().map(Message::encoded_len).sum())
    }

    /// Returns event `i` without copying it. If `prev_kv` is set, the event includes the previous
    /// version, provided that it has been loaded.
    pub(crate) fn event(&self, at: usize, previous: bool) -> SharedEvent {
        let with_previous = || {
            let wanted = self.wanted.binary_search(&at).ok()?;
            self.previous.get()?.get(wanted)
        };
        let loaded = if previous { with_previous() } else { None };
        loaded.unwrap_or(&self.events[at]).clone()
    }

    /// Reads the previous versions from `view`.
    pub(crate) fn look_up(&self, view: &dyn History) -> Result<Vec<SharedEvent>, mvcc::Error> {
        let look_up = |at: &usize| {
            let event = &self.events[*at];
            let prev_kv = view.before(key(event), self.revision)?;
            Ok(match prev_kv {
                Some(_) => SharedEvent::new(Event { prev_kv, ..Event::clone(event) }),
                None => event.clone(),
            })
        };
        self.wanted.iter().map(look_up).collect()
    }

    /// Loads the previous versions with `fetch`. Concurrent and later callers share the result.
    pub(crate) async fn load_previous<F>(
        &self,
        look_up: impl FnOnce() -> F,
    ) -> Result<(), mvcc::Error>
    where
        F: Future<Output = Result<Vec<SharedEvent>, mvcc::Error>>,
    {
        self.previous.get_or_try_init(look_up).await.map(|_| ())
    }

    /// Synchronous [`SharedBatch::load_prev_kvs`] for an owned batch.
    pub(crate) fn with_previous(self, view: &dyn History) -> Result<Published, mvcc::Error> {
        let previous = OnceCell::new_with(Some(self.look_up(view)?));
        Ok(Published { previous, ..self })
    }
}

/// Returns the key of an event.
pub(crate) fn key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

/// Returns whether the event created its key.
fn creates(event: &Event) -> bool {
    event.r#type() == EventType::Put
        && event.kv.as_ref().is_some_and(|kv| kv.create_revision == kv.mod_revision)
}
