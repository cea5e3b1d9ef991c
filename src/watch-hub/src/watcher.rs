//! A single watcher: its options and delivery position.

use std::mem;

use prost::{Message, encoding};

use crate::event_batch::SharedBatch;
use orrery_proto::{
    SharedEvent,
    etcdserverpb::{
        ResponseHeader, WatchCreateRequest, WatchResponse, watch_create_request::FilterType,
    },
    mvccpb::{Event, event::EventType},
};
use orrery_types::{KeyRange, Revision};

/// The watch id of rejected creates and of stream-wide progress responses.
pub const INVALID_WATCH_ID: i64 = -1;

/// The number of the field `WatchResponse.events`.
pub(crate) const EVENTS_FIELD: u32 = 11;

#[derive(Debug)]
pub(crate) struct Watcher {
    /// Distinguishes successive watchers that reuse an id on the same stream.
    pub(crate) serial: u64,
    pub(crate) range: KeyRange,
    /// The requested start revision; `None` starts after creation. Events and progress below it
    /// must not be sent.
    start: Option<Revision>,
    /// Head revision at registration. Only later revisions arrive through the feed.
    pub(crate) created_at: Revision,
    /// The first revision not yet sent.
    ///
    /// While the watcher is synced, only a revision that is delivered in parts advances it.
    pub(crate) next: Revision,
    /// The revision at which etcd's Go client would resume, judging by the events sent to it.
    pub(crate) resumes_at: Revision,
    pub(crate) prev_kv: bool,
    /// Index of this watcher's last response in the current builder; arbitrary if it has none.
    pub(crate) last_part: usize,
    /// The client accepts fragmented responses.
    pub(crate) fragment: bool,
    progress: Progress,
    no_put: bool,
    no_delete: bool,
}

/// The progress notification mode of a watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    OnRequest,
    /// At the end of each interval without events.
    WhenIdle {
        idle: bool,
    },
}

impl Watcher {
    /// Creates a watcher. `head` is the latest published revision at registration.
    pub(crate) fn new(
        request: &WatchCreateRequest,
        range: KeyRange,
        head: Revision,
        serial: u64,
    ) -> Watcher {
        let start = Revision::from_wire(request.start_revision);
        Watcher {
            serial,
            range,
            start,
            created_at: head,
            next: start.unwrap_or(head.next()),
            resumes_at: start.unwrap_or(head),
            prev_kv: request.prev_kv,
            last_part: 0,
            fragment: request.fragment,
            progress: if request.progress_notify {
                Progress::WhenIdle { idle: true }
            } else {
                Progress::OnRequest
            },
            no_put: request.filters().any(|filter| filter == FilterType::Noput),
            no_delete: request.filters().any(|filter| filter == FilterType::Nodelete),
        }
    }

    /// Returns whether `event` at `revision` is unsent and passes the filters.
    pub(crate) fn wants(&self, revision: Revision, event: &Event) -> bool {
        self.next <= revision
            && match event.r#type() {
                EventType::Put => !self.no_put,
                EventType::Delete => !self.no_delete,
            }
    }

    /// Returns event `i` of `batch` in the form this watcher requested, and marks the watcher
    /// active.
    pub(crate) fn take(&mut self, batch: &SharedBatch, i: usize) -> SharedEvent {
        if let Progress::WhenIdle { idle } = &mut self.progress {
            *idle = false;
        }
        self.resumes_at = batch.revision.next();
        batch.event(i, self.prev_kv)
    }

    /// Starts a new progress interval. Returns whether a notification is due for the previous one.
    pub(crate) fn take_idle(&mut self) -> bool {
        match &mut self.progress {
            Progress::OnRequest => false,
            Progress::WhenIdle { idle } => mem::replace(idle, true),
        }
    }

    /// Returns whether `revision` has reached the start revision, so that it may be reported as
    /// progress.
    pub(crate) fn has_started(&self, revision: Revision) -> bool {
        self.start.is_none_or(|start| start <= revision)
    }
}

/// Builds a response without events. `None` sets the header revision to 0.
pub(crate) fn response(id: i64, revision: Option<Revision>) -> WatchResponse {
    let revision = revision.map_or(0, Revision::get);
    WatchResponse {
        header: Some(ResponseHeader { revision, ..ResponseHeader::default() }),
        watch_id: id,
        ..WatchResponse::default()
    }
}

/// Splits a response of `max_bytes` or more into fragments of at least one event each.
pub(crate) fn fragments(resp: WatchResponse, max_bytes: usize) -> Vec<WatchResponse> {
    if resp.encoded_len() < max_bytes || resp.events.len() < 2 {
        return vec![resp];
    }
    let empty = WatchResponse { events: Vec::new(), fragment: true, ..resp };
    let empty_size = empty.encoded_len();
    let mut parts = Vec::new();
    let mut part = empty.clone();
    let mut size = empty_size;
    for event in resp.events {
        let added = field_size(event.encoded_len());
        if !part.events.is_empty() && size + added >= max_bytes {
            parts.push(mem::replace(&mut part, empty.clone()));
            size = empty_size;
        }
        size += added;
        part.events.push(event);
    }
    parts.push(WatchResponse { fragment: false, ..part });
    parts
}

/// Returns the encoded size of an `events` field entry with a payload of `length` bytes.
fn field_size(length: usize) -> usize {
    encoding::key_len(EVENTS_FIELD) + encoding::encoded_len_varint(length as u64) + length
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::mvccpb::KeyValue;

    /// Fragments events with the given value sizes, and checks the value sizes in each fragment.
    #[track_caller]
    fn check(max_bytes: usize, values: &[usize], parts: &[&[usize]]) {
        let event = |bytes: &usize| {
            let kv = KeyValue { value: vec![b'v'; *bytes].into(), ..KeyValue::default() };
            SharedEvent::new(Event { kv: Some(kv), ..Event::default() })
        };
        let events = values.iter().map(event).collect();
        let resp = WatchResponse { events, ..response(7, Some(Revision::EMPTY_STORE)) };
        let split = fragments(resp, max_bytes);
        let value = |event: &SharedEvent| event.kv.as_ref().unwrap().value.len();
        let sizes: Vec<Vec<usize>> =
            split.iter().map(|part| part.events.iter().map(value).collect()).collect();
        assert_eq!(sizes, parts);
        for (i, part) in split.iter().enumerate() {
            assert_eq!(part.fragment, i + 1 < split.len(), "all but the last must set `fragment`");
            assert_eq!(part.watch_id, 7);
            assert!(part.encoded_len() < max_bytes || part.events.len() == 1);
        }
    }

    #[test]
    fn fragments_are_below_limit_and_non_empty() {
        check(1000, &[100, 100, 100], &[&[100, 100, 100]]);
        check(300, &[100, 100, 100], &[&[100, 100], &[100]]);
        check(50, &[100, 100, 100], &[&[100], &[100], &[100]]);
        check(150, &[10, 10, 500, 10], &[&[10, 10], &[500], &[10]]);
        check(50, &[100], &[&[100]]);
    }
}
