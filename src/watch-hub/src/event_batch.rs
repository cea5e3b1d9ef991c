//! The events of one revision, shared by all watchers, with lazily loaded `prev_kv`.

use std::{
    cell::LazyCell,
    sync::{LazyLock, OnceLock},
};

use prost::Message;
use tokio::sync::OnceCell;

use crate::{history::History, pinned_view::PinnedView};
use orrery_memory::{EventMemory, Pressure};
use orrery_proto::{
    SharedEvent,
    mvccpb::{Event, event::EventType},
};
use orrery_tables::mvcc::{Error, Events};
use orrery_types::{KeyRange, Revision, SubRevision};

/// Approximate encoded size of a delete event without its key.
const DELETE_EVENT_BYTES: usize = 12;

/// Under memory pressure, a revision's previous versions beyond this size are only measured, and
/// read again while they are sent.
const PREV_BYTES_MIN: usize = 64 << 10;

type LazyEvents = LazyLock<Vec<SharedEvent>, Box<dyn FnOnce() -> Vec<SharedEvent> + Send>>;

/// All events of one revision.
///
/// Regardless of the number of watchers, each event is encoded at most twice: with and without
/// `prev_kv`.
#[derive(Debug)]
pub(crate) struct SharedBatch {
    pub(crate) revision: Revision,
    /// Built and encoded by the first stream that reads them, instead of the applier.
    pub(crate) events: LazyEvents,
    /// Number of events.
    pub(crate) len: usize,
    /// Encoded size of the events.
    pub(crate) size: usize,
    /// Sorted indexes of the events for which some watcher needs `prev_kv`. Excludes creates, which
    /// have no previous version. Each has the revision of that version, if it is known.
    needs_prev: Vec<(usize, Option<SubRevision>)>,
    /// The events of `needs_prev` with `prev_kv` set, in the same order.
    prev_events: OnceCell<Vec<SharedEvent>>,
    /// The indexes of the events in key order, once a stream has needed them.
    by_key: OnceLock<Vec<usize>>,
}

impl SharedBatch {
    /// Creates a batch. `wants_prev` reports, by event index and key, whether a watcher needs
    /// `prev_kv`.
    pub(crate) fn new(
        revision: Revision,
        events: Events,
        wants_prev: impl Fn(usize, &[u8]) -> bool,
    ) -> SharedBatch {
        let mut len = 0;
        let mut size = 0;
        let mut needs_prev = Vec::new();
        events.for_each_key(|key, single| {
            let event = single.map(|single| &single.event);
            if !event.is_some_and(is_create) && wants_prev(len, key) {
                needs_prev.push((len, single.and_then(|single| single.replaced)));
            }
            size += event.map_or(key.len() + DELETE_EVENT_BYTES, Message::encoded_len);
            len += 1;
        });
        let memory = EventMemory::new(len, size);
        let events = LazyEvents::new(Box::new(|| {
            drop(memory);
            events.into_mapped(SharedEvent::new)
        }));
        let prev_events = OnceCell::new();
        let by_key = OnceLock::new();
        SharedBatch { revision, events, len, size, needs_prev, prev_events, by_key }
    }

    /// Returns the ascending indexes of the events in `range`.
    pub(crate) fn indexes_in(&self, range: &KeyRange) -> Vec<usize> {
        let key_at = |i: &usize| key(&self.events[*i]);
        let by_key = self.by_key.get_or_init(|| {
            let mut indexes = Vec::from_iter(0..self.len);
            indexes.sort_by_key(key_at);
            indexes
        });
        let from_start = &by_key[by_key.partition_point(|i| key_at(i) < &range.start()[..])..];
        let mut indexes =
            from_start[..from_start.partition_point(|i| range.contains(key_at(i)))].to_vec();
        indexes.sort_unstable();
        indexes
    }

    /// Returns the number of lookups needed before [`SharedBatch::event`] can include `prev_kv`.
    pub(crate) fn pending_lookups(&self) -> usize {
        if self.prev_events.initialized() { 0 } else { self.needs_prev.len() }
    }

    /// Returns the encoded size of the events with `prev_kv`, or 0 if they are not loaded.
    pub(crate) fn prev_size(&self) -> usize {
        self.prev_events.get().map_or(0, |events| events.iter().map(Message::encoded_len).sum())
    }

    /// Returns event `i` without copying it. If `prev_kv` is set, the event includes the previous
    /// version, provided that it has been loaded.
    pub(crate) fn event(&self, i: usize, prev_kv: bool) -> SharedEvent {
        let with_prev = || {
            let pos = self.needs_prev.binary_search_by_key(&i, |(index, _)| *index).ok()?;
            self.prev_events.get()?.get(pos)
        };
        let loaded = if prev_kv { with_prev() } else { None };
        loaded.unwrap_or(&self.events[i]).clone()
    }

    /// Reads the previous versions from `view`.
    pub(crate) fn read_prev_kvs(&self, view: &dyn History) -> Result<Vec<SharedEvent>, Error> {
        let mut total = 0;
        let pinned = LazyCell::new(|| PinnedView::new(view.share()));
        let fetch = |(i, replaced): &(usize, _)| {
            let event = &self.events[*i];
            let prev = prev_field(view, event, *replaced)?;
            let bytes = prev.encoded_len();
            total += bytes;
            Ok(if bytes == 0 {
                event.clone()
            } else if total > PREV_BYTES_MIN && orrery_memory::pressure() > Pressure::Low {
                event.with_deferred(bytes, pinned.clone())
            } else {
                SharedEvent::new(Event { prev_kv: prev.prev_kv, ..Event::clone(event) })
            })
        };
        self.needs_prev.iter().map(fetch).collect()
    }

    /// Loads the previous versions with `fetch`. Concurrent and later callers share the result.
    pub(crate) async fn load_prev_kvs<F>(&self, fetch: impl FnOnce() -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<Vec<SharedEvent>, Error>>,
    {
        self.prev_events.get_or_try_init(fetch).await.map(|_| ())
    }

    /// Synchronous [`SharedBatch::load_prev_kvs`] for an owned batch.
    pub(crate) fn with_prev_kvs(self, view: &dyn History) -> Result<SharedBatch, Error> {
        // History reads run on the blocking pool, so encode here.
        LazyLock::force(&self.events);
        let prev_events = OnceCell::new_with(Some(self.read_prev_kvs(view)?));
        Ok(SharedBatch { prev_events, ..self })
    }
}

/// Returns a message with only the `prev_kv` field of `event`. `replaced` is the revision of
/// that version, if it is known.
pub(crate) fn prev_field(
    view: &dyn History,
    event: &Event,
    replaced: Option<SubRevision>,
) -> Result<Event, Error> {
    let revision = event.kv.as_ref().and_then(|kv| Revision::from_wire(kv.mod_revision));
    let prev_kv =
        revision.map(|revision| view.prev_kv(key(event), revision, replaced)).transpose()?;
    Ok(Event { prev_kv: prev_kv.flatten(), ..Event::default() })
}

/// Returns the key of an event.
pub(crate) fn key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

/// Returns whether the event created its key.
fn is_create(event: &Event) -> bool {
    event.r#type() == EventType::Put
        && event.kv.as_ref().is_some_and(|kv| kv.create_revision == kv.mod_revision)
}
