//! Test harness that drives a stream manually and formats its responses as text.

use super::*;
use crate::{Limits, WatchHub, feed::FeedLimits, memory::MemStore};
use orrery_proto::etcdserverpb::{WatchCancelRequest, WatchProgressRequest};

pub(super) const LIMITS: Limits = Limits {
    feed: FeedLimits { batches: 2, bytes: 1 << 20 },
    routing: crate::LIMITS.routing,
    read_bytes: 1 << 20,
    responses: crate::LIMITS.responses,
    reads: 1,
};

/// A stream over its own in-memory store. Each response is formatted as `watch_id @revision
/// details`. Events appear as `+key=value/mod` or `-key/mod`, followed by any previous value as
/// `(was value)`.
pub(super) struct Harness {
    pub(super) store: MemStore,
    pub(super) hub: WatchHub,
    pub(super) stream: Stream,
}

impl Harness {
    pub(super) fn new() -> Harness {
        Harness::with_limits(LIMITS)
    }

    pub(super) fn with_limits(limits: Limits) -> Harness {
        let store = MemStore::default();
        let hub = store.hub_with(limits);
        let stream = Stream::new(hub.subscribe(), 1 << 20);
        Harness { store, hub, stream }
    }

    pub(super) fn put(&self, key: &str, value: &str) {
        self.write(&[(key, Some(value))]);
    }

    pub(super) fn delete(&self, key: &str) {
        self.write(&[(key, None)]);
    }

    pub(super) fn write(&self, operations: &[(&str, Option<&str>)]) {
        self.hub.publish(self.store.write(operations).into_iter().collect());
    }

    /// Simulates a write that arrives through a snapshot install.
    pub(super) fn install(&self, key: &str, value: &str) {
        let batch = self.store.write(&[(key, Some(value))]).unwrap();
        self.hub.reset(batch.revision);
    }

    pub(super) fn watch(&mut self, key: &str, change: impl FnOnce(&mut WatchCreateRequest)) {
        let mut create =
            WatchCreateRequest { key: key.to_owned().into(), ..WatchCreateRequest::default() };
        change(&mut create);
        self.request(RequestUnion::CreateRequest(create));
    }

    pub(super) fn cancel(&mut self, watch_id: i64) {
        self.request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    pub(super) fn request_progress(&mut self) {
        self.request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    fn request(&mut self, request: RequestUnion) {
        self.stream.request(WatchRequest { request_union: Some(request) });
    }

    /// Delivers the published revisions without reading the history.
    pub(super) fn advance(&mut self) -> Vec<WatchResponse> {
        let mut responses = Vec::new();
        loop {
            responses.extend(std::iter::from_fn(|| self.stream.next_response()));
            let batches = self.stream.advance();
            if batches.is_empty() && !self.stream.has_responses() {
                return responses;
            }
            load_prev_kvs(&self.store, &batches);
        }
    }

    /// Receives responses until there are no more.
    pub(super) fn receive(&mut self) -> Vec<WatchResponse> {
        let mut responses = self.advance();
        while let Some(read) = self.stream.next_read() {
            let chunk = read.run(&*self.store.state()).unwrap();
            self.stream.finish_read(&read, chunk);
            responses.extend(self.advance());
        }
        responses
    }

    #[track_caller]
    pub(super) fn check(&mut self, expected: &[&str]) {
        let responses: Vec<String> = self.receive().iter().map(render).collect();
        assert_eq!(responses, expected);
    }
}

pub(super) fn load_prev_kvs(store: &MemStore, batches: &[Arc<SharedBatch>]) {
    for batch in batches {
        let previous = batch.read_prev_kvs(&*store.state());
        let load = batch.load_prev_kvs(|| std::future::ready(previous));
        futures::executor::block_on(load).unwrap();
    }
}

pub(super) fn render(response: &WatchResponse) -> String {
    let revision = response.header.as_ref().unwrap().revision;
    let mut line = format!("{} @{revision}", response.watch_id);
    let flags = [
        (response.created, "created"),
        (response.canceled, "canceled"),
        (response.fragment, "fragment"),
    ];
    for (_, flag) in flags.iter().filter(|(set, _)| *set) {
        line += &format!(" {flag}");
    }
    if response.compact_revision != 0 {
        line += &format!(" compacted {}", response.compact_revision);
    }
    if !response.cancel_reason.is_empty() {
        line += &format!(": {}", response.cancel_reason);
    }
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let key = text(&kv.key);
        let value = text(&kv.value);
        line += &match kv.version {
            0 => format!(" -{key}/{}", kv.mod_revision),
            _ => format!(" +{key}={value}/{}", kv.mod_revision),
        };
        if let Some(prev) = &event.prev_kv {
            line += &format!("(was {})", text(&prev.value));
        }
    }
    line
}

fn text(bytes: &Bytes) -> &str {
    std::str::from_utf8(bytes).unwrap()
}
