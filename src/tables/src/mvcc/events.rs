//! The events of one revision. Those of a bulk deletion are built only if they are read.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;

use super::history::delete_event;
use orrery_proto::mvccpb::Event;
use orrery_storage::BulkDeletion;
use orrery_types::SubRevision;

/// A sequence of events in sub-revision order.
#[derive(Clone, Debug, Default)]
pub struct Events {
    parts: Vec<Part>,
    len: usize,
}

/// An event outside a bulk deletion.
#[derive(Clone, Debug)]
pub struct SingleEvent {
    pub event: Event,
    /// The revision of the version that a put has replaced, if the writer knew it.
    pub replaced: Option<SubRevision>,
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all parts are single events")]
enum Part {
    One(SingleEvent),
    Bulk(Arc<BulkDeletion>),
}

impl Events {
    pub(super) fn push(&mut self, event: Event, replaced: Option<SubRevision>) {
        self.len += 1;
        self.parts.push(Part::One(SingleEvent { event, replaced }));
    }

    pub(super) fn push_bulk(&mut self, deletion: Arc<BulkDeletion>) {
        self.len += deletion.keys().len();
        self.parts.push(Part::Bulk(deletion));
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates over the events outside bulk deletions, which include all puts.
    pub fn singles(&self) -> impl Iterator<Item = &Event> {
        self.parts.iter().filter_map(|part| match part {
            Part::One(one) => Some(&one.event),
            Part::Bulk(_) => None,
        })
    }

    /// Calls `f` with the key of each event, and the event unless it is part of a bulk deletion.
    pub fn for_each_key(&self, mut f: impl FnMut(&[u8], Option<&SingleEvent>)) {
        for part in &self.parts {
            match part {
                Part::One(one) => f(one.event.kv.as_ref().map_or(&[], |kv| &kv.key), Some(one)),
                Part::Bulk(deletion) => deletion.keys().iter().for_each(|key| f(key, None)),
            }
        }
    }

    /// Iterates over all events.
    pub fn iter(&self) -> impl Iterator<Item = Cow<'_, Event>> {
        self.parts.iter().flat_map(|part| {
            let (one, bulk) = match part {
                Part::One(one) => (Some(Cow::Borrowed(&one.event)), None),
                Part::Bulk(deletion) => (None, Some(build(deletion).map(Cow::Owned))),
            };
            one.into_iter().chain(bulk.into_iter().flatten())
        })
    }

    /// Returns all events, converted by `f`.
    pub fn into_mapped<T>(self, f: impl Fn(Event) -> T) -> Vec<T> {
        let mut events = Vec::with_capacity(self.len);
        for part in self.parts {
            match part {
                Part::One(one) => events.push(f(one.event)),
                Part::Bulk(deletion) => events.extend(build(&deletion).map(&f)),
            }
        }
        events
    }

    /// Returns a copy of all events.
    pub fn to_vec(&self) -> Vec<Event> {
        self.iter().map(Cow::into_owned).collect()
    }
}

fn build(deletion: &BulkDeletion) -> impl Iterator<Item = Event> {
    deletion
        .keys()
        .iter()
        .map(|key| delete_event(Bytes::copy_from_slice(key), deletion.first().main))
}

impl From<Vec<Event>> for Events {
    fn from(events: Vec<Event>) -> Events {
        let part = |event| Part::One(SingleEvent { event, replaced: None });
        Events { len: events.len(), parts: events.into_iter().map(part).collect() }
    }
}

impl PartialEq for Events {
    fn eq(&self, other: &Events) -> bool {
        self.iter().eq(other.iter())
    }
}
