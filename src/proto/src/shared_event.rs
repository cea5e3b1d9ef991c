//! A watch event that is stored and encoded once, and shared by all watchers.

use std::{
    any::Any,
    fmt,
    ops::Deref,
    sync::{Arc, OnceLock},
};

use bytes::{Buf, BufMut};
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType},
};

use super::mvccpb::Event;
use orrery_memory::EventMemory;

/// A reference-counted [`Event`] with a cached encoding.
///
/// Replaces `mvccpb.Event` in `WatchResponse`, so that fanning out to 1,000 watchers copies bytes
/// instead of encoding the event 1,000 times.
#[derive(Clone, Default)]
pub struct SharedEvent {
    inner: Arc<Inner>,
    /// The encoded size of a `prev_kv` field that the sender must append, and where to read it.
    deferred: Option<Arc<(usize, Source)>>,
}

type Source = Arc<dyn Any + Send + Sync>;

#[derive(Default)]
struct Inner {
    event: Event,
    /// Computed lazily, because on most members the event has no watcher.
    encoded: OnceLock<Vec<u8>>,
    _memory: EventMemory,
}

impl SharedEvent {
    pub fn new(event: Event) -> SharedEvent {
        let sizes = event.kv.iter().chain(&event.prev_kv).map(|kv| kv.key.len() + kv.value.len());
        let _memory = EventMemory::new(1, sizes.sum());
        let inner = Arc::new(Inner { event, encoded: OnceLock::new(), _memory });
        SharedEvent { inner, deferred: None }
    }

    /// Returns this event with a `prev_kv` field of `bytes` that is not in memory. Its size counts
    /// as part of the event, so it must be sent as [`SharedEvent::encoded`] followed by that field.
    pub fn with_deferred(&self, bytes: usize, source: Source) -> SharedEvent {
        SharedEvent { inner: self.inner.clone(), deferred: Some(Arc::new((bytes, source))) }
    }

    /// Returns the size given to [`SharedEvent::with_deferred`], or 0.
    pub fn deferred_bytes(&self) -> usize {
        self.deferred.as_ref().map_or(0, |deferred| deferred.0)
    }

    /// Returns the source given to [`SharedEvent::with_deferred`].
    pub fn source<T: Any>(&self) -> Option<&T> {
        self.deferred.as_ref()?.1.downcast_ref()
    }

    /// Returns the encoding without a deferred field.
    pub fn encoded(&self) -> &[u8] {
        self.inner.encoded.get_or_init(|| self.inner.event.encode_to_vec())
    }
}

impl Deref for SharedEvent {
    type Target = Event;

    fn deref(&self) -> &Event {
        &self.inner.event
    }
}

impl fmt::Debug for SharedEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.event.fmt(f)
    }
}

impl PartialEq for SharedEvent {
    fn eq(&self, other: &SharedEvent) -> bool {
        self.inner.event == other.inner.event
    }
}

impl Message for SharedEvent {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        debug_assert_eq!(self.deferred_bytes(), 0);
        buf.put_slice(self.encoded());
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        // Only clients decode events, so rebuilding the event for each field is acceptable.
        let mut event = self.inner.event.clone();
        event.merge_field(tag, wire_type, buf, ctx)?;
        *self = SharedEvent::new(event);
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.encoded().len() + self.deferred_bytes()
    }

    fn clear(&mut self) {
        *self = SharedEvent::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvccpb::{KeyValue, event::EventType};

    #[test]
    fn encodes_like_plain_event() {
        let event = Event {
            r#type: EventType::Delete.into(),
            kv: Some(KeyValue { key: "k".into(), mod_revision: 7, ..Default::default() }),
            prev_kv: Some(KeyValue { key: "k".into(), value: "v".into(), ..Default::default() }),
        };
        let shared = SharedEvent::new(event.clone());
        assert_eq!(shared.encode_to_vec(), event.encode_to_vec());
        assert_eq!(*SharedEvent::decode(event.encode_to_vec().as_slice()).unwrap(), event);
    }
}
