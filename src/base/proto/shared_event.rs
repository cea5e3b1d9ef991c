//! A watch event that is stored and encoded once, and shared by all watchers.

use std::{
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

/// A reference-counted [`Event`] with a cached encoding.
///
/// Replaces `mvccpb.Event` in `WatchResponse`, so that fanning out to 1,000 watchers copies bytes
/// instead of encoding the event 1,000 times.
#[derive(Clone, Default)]
pub struct SharedEvent(Arc<Inner>);

#[derive(Default)]
struct Inner {
    event: Event,
    /// Computed lazily, because on most members the event has no watcher.
    encoded: OnceLock<Vec<u8>>,
}

impl SharedEvent {
    pub fn new(event: Event) -> SharedEvent {
        SharedEvent(Arc::new(Inner { event, encoded: OnceLock::new() }))
    }

    fn encoded(&self) -> &[u8] {
        self.0.encoded.get_or_init(|| self.0.event.encode_to_vec())
    }
}

impl Deref for SharedEvent {
    type Target = Event;

    fn deref(&self) -> &Event {
        &self.0.event
    }
}

impl fmt::Debug for SharedEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.event.fmt(f)
    }
}

impl PartialEq for SharedEvent {
    fn eq(&self, other: &SharedEvent) -> bool {
        self.0.event == other.0.event
    }
}

impl Message for SharedEvent {
    fn encode_raw(&self, buf: &mut impl BufMut) {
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
        let mut event = self.0.event.clone();
        event.merge_field(tag, wire_type, buf, ctx)?;
        *self = SharedEvent::new(event);
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.encoded().len()
    }

    fn clear(&mut self) {
        *self = SharedEvent::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::mvccpb::{KeyValue, event::EventType};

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
