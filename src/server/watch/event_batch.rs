//! The events of one revision, shared by all watchers, with previous versions on demand.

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
/// Each event exists at most twice in encoded form, however many watchers it goes to: on its own,
/// and with the previous version of its key for watchers that asked for `prev_kv`.
#[derive(Debug)]
pub(crate) struct Published {
    pub(crate) revision: Revision,
    pub(crate) events: Arc<[SharedEvent]>,
    /// Bytes of the encoded events.
    pub(crate) size: usize,
    /// Places of the events that some watcher wants with the previous version, in order. Events
    /// that created their key are not included: there is no previous version.
    wanted: Vec<usize>,
    /// The events of `wanted`, in the same order.
    previous: OnceCell<Vec<SharedEvent>>,
}

impl Published {
    /// `wants_previous` says for which events, by place and key, a watcher asks for `prev_kv`.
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

    /// Keys that must still be looked up before [`Published::event`] can show previous versions.
    pub(crate) fn missing(&self) -> usize {
        if self.previous.initialized() { 0 } else { self.wanted.len() }
    }

    /// Bytes of the events encoded with their previous versions, as far as those have been loaded.
    pub(crate) fn previous_size(&self) -> usize {
        self.previous.get().map_or(0, |events| events.iter().map(Message::encoded_len).sum())
    }

    /// The event at a place, sharing its bytes.
    ///
    /// With `previous`, the event includes the previous version, if that has been loaded.
    pub(crate) fn event(&self, at: usize, previous: bool) -> SharedEvent {
        let with_previous = || {
            let wanted = self.wanted.binary_search(&at).ok()?;
            self.previous.get()?.get(wanted)
        };
        let loaded = if previous { with_previous() } else { None };
        loaded.unwrap_or(&self.events[at]).clone()
    }

    /// Looks up the previous versions.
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

    /// Looks up the previous versions with `look_up`, unless another caller has done so or is doing
    /// it.
    pub(crate) async fn load_previous<F>(
        &self,
        look_up: impl FnOnce() -> F,
    ) -> Result<(), mvcc::Error>
    where
        F: Future<Output = Result<Vec<SharedEvent>, mvcc::Error>>,
    {
        self.previous.get_or_try_init(look_up).await.map(|_| ())
    }

    /// [`Published::load_previous`] for a caller that owns it.
    pub(crate) fn with_previous(self, view: &dyn History) -> Result<Published, mvcc::Error> {
        let previous = OnceCell::new_with(Some(self.look_up(view)?));
        Ok(Published { previous, ..self })
    }
}

/// The key that an event is about.
pub(crate) fn key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], |kv| &kv.key)
}

/// Whether the event created its key.
fn creates(event: &Event) -> bool {
    event.r#type() == EventType::Put
        && event.kv.as_ref().is_some_and(|kv| kv.create_revision == kv.mod_revision)
}
