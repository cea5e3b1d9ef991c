//! Model-based test with random writes, watchers and clients. Every watcher must receive exactly
//! the events that the model predicts, once and in order, and progress notifications must never run
//! ahead of delivery.

use std::collections::{HashMap, HashSet};

use proptest::prelude::*;

use super::{harness::load_prev_kvs, *};
use crate::{Batch, Limits, WatchHub, feed::FeedLimits, history::History, memory::MemStore};
use orrery_proto::{SharedEvent, etcdserverpb::WatchProgressRequest, mvccpb::Event};

const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const STREAMS: usize = 2;

#[derive(Clone, Debug)]
enum Action {
    /// A transaction on these keys (delete or put), applied but not published yet.
    Write(Vec<(usize, bool)>),
    /// Publishes everything that was applied.
    Publish,
    /// Delivers the unpublished writes through a snapshot install.
    Install,
    /// Advances the compact revision towards the current revision by this many eighths.
    Compact(i64),
    Create(usize, WatchSpec),
    Cancel(usize, i64),
    RequestProgress(usize),
    Tick(usize),
    /// The client receives up to this many responses.
    Receive(usize, usize),
    /// Starts a history read, or completes the one in flight.
    Read(usize),
}

#[derive(Clone, Debug)]
struct WatchSpec {
    range: (usize, usize),
    start: Start,
    id: i64,
    filter: Option<i32>,
    prev_kv: bool,
    progress_notify: bool,
    fragment: bool,
}

#[derive(Clone, Debug)]
enum Start {
    Now,
    /// Signed offset from the current revision.
    At(i64),
}

fn action() -> impl Strategy<Value = Action> {
    let stream = 0..STREAMS;
    let write = || prop::collection::vec((0..KEYS.len(), any::<bool>()), 1..4);
    prop_oneof![
        10 => write().prop_map(Action::Write),
        10 => Just(Action::Publish),
        2 => Just(Action::Install),
        1 => (0i64..9).prop_map(Action::Compact),
        5 => (stream.clone(), spec()).prop_map(|(i, spec)| Action::Create(i, spec)),
        1 => (stream.clone(), 0i64..5).prop_map(|(i, id)| Action::Cancel(i, id)),
        2 => stream.clone().prop_map(Action::RequestProgress),
        2 => stream.clone().prop_map(Action::Tick),
        12 => (stream.clone(), 1usize..8).prop_map(|(i, times)| Action::Receive(i, times)),
        8 => stream.prop_map(Action::Read),
    ]
}

fn spec() -> impl Strategy<Value = WatchSpec> {
    let start = prop_oneof![Just(Start::Now), (-8i64..4).prop_map(Start::At)];
    let filter = prop_oneof![3 => Just(None), 1 => (0i32..2).prop_map(Some)];
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    ((0..KEYS.len(), 0..=KEYS.len()), start, 0i64..4, filter, flags).prop_map(
        |(range, start, id, filter, (prev_kv, progress_notify, fragment))| WatchSpec {
            range,
            start,
            id,
            filter,
            prev_kv,
            progress_notify,
            fragment,
        },
    )
}

fn limits() -> impl Strategy<Value = Limits> {
    let feed = (1usize..8, 1usize..400).prop_map(|(batches, bytes)| FeedLimits { batches, bytes });
    let responses = (0usize..4, 1usize..4, 1usize..200, 1usize..400).prop_map(
        |(unbatched, revisions, bytes, ready_bytes)| ResponseLimits {
            unbatched,
            revisions,
            bytes,
            ready_bytes,
            // Small values of both make revisions go out in parts.
            fan_out: revisions,
        },
    );
    (feed, 1usize..200, responses, 0usize..20).prop_map(|(feed, read_bytes, responses, extra)| {
        Limits {
            routing: crate::RoutingLimits { per_key: 0, extra },
            feed,
            read_bytes,
            responses,
            reads: 1,
        }
    })
}

/// Server-side state, including in-flight work.
struct Server {
    store: MemStore,
    hub: WatchHub,
    unpublished: Vec<Batch>,
    streams: Vec<Conn>,
}

/// A stream and its client.
struct Conn {
    stream: Stream,
    client: Client,
    /// The history read in flight.
    in_flight: Option<(HistoryRead, Chunk)>,
}

/// Client-side model of expected and received responses.
#[derive(Default)]
struct Client {
    pending: VecDeque<(WatchCreateRequest, WatchSpec)>,
    watchers: HashMap<i64, WatcherModel>,
    /// Watchers canceled by a compaction, and not yet by the client.
    compacted: HashSet<i64>,
    /// Maximum revisions per response.
    revisions_max: usize,
}

struct WatcherModel {
    spec: WatchSpec,
    range: KeyRange,
    start: Revision,
    /// Number of events received.
    received: usize,
    /// The responses so far guarantee that all events below this revision were sent.
    complete_below: Revision,
    /// A fragment has arrived, and the rest must follow.
    partial: bool,
}

impl Server {
    fn apply(&mut self, action: Action) {
        match action {
            Action::Write(keys) => {
                let mut operations = BTreeMap::new();
                for (key, put) in keys {
                    operations.insert(KEYS[key], put.then_some("value"));
                }
                let operations: Vec<_> = operations.into_iter().collect();
                self.unpublished.extend(self.store.write(&operations));
            }
            Action::Publish => self.hub.publish(mem::take(&mut self.unpublished)),
            Action::Install => {
                self.unpublished.clear();
                self.hub.reset(self.store.state().revision());
            }
            Action::Compact(eighths) => {
                let (newest, oldest) = {
                    let state = self.store.state();
                    (state.revision().get(), state.compact_rev().map_or(1, Revision::get))
                };
                self.store.compact(revision(oldest + (newest - oldest) * eighths.min(8) / 8));
            }
            Action::Create(i, spec) => self.create(i, spec),
            Action::Cancel(i, watch_id) => {
                let cancel = orrery_proto::etcdserverpb::WatchCancelRequest { watch_id };
                self.request(i, RequestUnion::CancelRequest(cancel));
            }
            Action::RequestProgress(i) => self.request_progress(i),
            Action::Tick(i) => self.streams[i].stream.tick(),
            Action::Receive(i, times) => (0..times).for_each(|_| {
                self.receive(i);
            }),
            Action::Read(i) => self.read(i),
        }
    }

    fn request(&mut self, i: usize, request: RequestUnion) {
        self.streams[i].stream.request(WatchRequest { request_union: Some(request) });
    }

    fn request_progress(&mut self, i: usize) {
        self.request(i, RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    fn create(&mut self, i: usize, spec: WatchSpec) {
        let newest = self.store.state().revision().get();
        let (first, last) = spec.range;
        let range_end = match last.cmp(&first) {
            std::cmp::Ordering::Less => "",
            std::cmp::Ordering::Equal => "\0",
            std::cmp::Ordering::Greater => KEYS.get(last).copied().unwrap_or("e"),
        };
        let create = WatchCreateRequest {
            key: KEYS[first].into(),
            range_end: range_end.into(),
            start_revision: match spec.start {
                Start::Now => 0,
                Start::At(distance) => (newest + distance).max(1),
            },
            progress_notify: spec.progress_notify,
            filters: spec.filter.into_iter().collect(),
            prev_kv: spec.prev_kv,
            watch_id: spec.id,
            fragment: spec.fragment,
        };
        self.streams[i].client.pending.push_back((create.clone(), spec));
        self.request(i, RequestUnion::CreateRequest(create));
    }

    fn read(&mut self, i: usize) {
        let Conn { stream, in_flight, .. } = &mut self.streams[i];
        match in_flight.take() {
            Some((read, chunk)) => stream.finish_read(&read, chunk),
            None => {
                *in_flight = stream.next_read().map(|read| {
                    let chunk = read.run(&*self.store.state()).unwrap();
                    (read, chunk)
                });
            }
        }
    }

    /// Passes the next response, if any, to the client.
    fn receive(&mut self, i: usize) -> Option<WatchResponse> {
        let Conn { stream, client, .. } = &mut self.streams[i];
        loop {
            let batches = stream.advance();
            if batches.is_empty() {
                break;
            }
            load_prev_kvs(&self.store, &batches);
        }
        let response = stream.next_response()?;
        client.on_response(&self.store, &response);
        Some(response)
    }

    /// Publishes, reads and receives everything.
    fn settle(&mut self) {
        self.apply(Action::Publish);
        for i in 0..STREAMS {
            let mut rounds = 0;
            loop {
                let received = self.receive(i).is_some();
                if !received && !self.streams[i].stream.has_unsynced() {
                    break;
                }
                self.read(i);
                rounds += 1;
                assert!(rounds < 10_000, "stream does not settle");
            }
            self.streams[i].client.check_complete(&self.store);
            self.request_progress(i);
            let resp = self.receive(i);
            let head = self.store.state().revision();
            let client = &self.streams[i].client;
            let all_started = client.watchers.values().all(|watcher| watcher.has_started(head));
            if all_started && !client.watchers.is_empty() && client.compacted.is_empty() {
                let resp = resp.expect("progress response");
                assert_eq!((resp.watch_id, header(&resp)), (INVALID_WATCH_ID, head));
            } else {
                assert_eq!(resp, None);
            }
        }
    }
}

impl Client {
    fn on_response(&mut self, store: &MemStore, response: &WatchResponse) {
        let header_revision = response.header.as_ref().unwrap().revision;
        assert!(header_revision <= store.state().revision().get());
        if response.created {
            return self.on_created(response);
        }
        if response.canceled {
            if self.compacted.remove(&response.watch_id) {
                return assert_eq!(response.compact_revision, 0, "compacted twice");
            }
            let watcher = self.watchers.remove(&response.watch_id).expect("known watcher");
            if let Some(oldest) = Revision::from_wire(response.compact_revision) {
                assert_eq!(header_revision, 0);
                assert!(Some(oldest) <= store.state().compact_rev(), "no such compaction");
                assert!(oldest > watcher.complete_below, "spurious cancel at {oldest}");
                self.compacted.insert(response.watch_id);
            }
            return;
        }
        if response.events.is_empty() {
            for (id, watcher) in &mut self.watchers {
                if response.watch_id == INVALID_WATCH_ID || response.watch_id == *id {
                    watcher.on_progress(store, header(response));
                }
            }
            return;
        }
        let revision = |event: &SharedEvent| event.kv.as_ref().unwrap().mod_revision;
        let revisions: HashSet<i64> = response.events.iter().map(revision).collect();
        assert!(revisions.len() <= self.revisions_max, "too many revisions: {response:?}");
        let watcher = self.watchers.get_mut(&response.watch_id).expect("known watcher");
        watcher.on_events(store, response);
    }

    fn on_created(&mut self, response: &WatchResponse) {
        let (create, spec) = self.pending.pop_front().expect("pending create request");
        if response.canceled {
            assert_eq!(response.watch_id, INVALID_WATCH_ID);
            assert_eq!(response.cancel_reason, reasons::DUPLICATE_ID);
            return;
        }
        let start = match Revision::from_wire(create.start_revision) {
            Some(start) => start,
            None => header(response).next(),
        };
        let range = KeyRange::from_wire(create.key, create.range_end);
        let (received, partial) = (0, false);
        let watcher = WatcherModel { spec, range, start, received, complete_below: start, partial };
        assert!(create.watch_id == 0 || create.watch_id == response.watch_id);
        assert!(self.watchers.insert(response.watch_id, watcher).is_none(), "duplicate id");
    }

    fn check_complete(&self, store: &MemStore) {
        for (id, watcher) in &self.watchers {
            assert!(!watcher.partial, "missing final fragment");
            assert_eq!(watcher.received, watcher.events(store).len(), "events of watcher {id}");
        }
    }
}

impl WatcherModel {
    /// Returns all events that the watcher should receive.
    fn events(&self, store: &MemStore) -> Vec<(Revision, Event)> {
        let state = store.state();
        let changes = state.changes.iter().filter(|change| change.revision >= self.start);
        let events = changes
            .flat_map(|change| change.events.iter().map(|event| (change.revision, event.clone())));
        events
            .filter(|(_, event)| self.range.contains(key(event)))
            .filter(|(_, event)| self.spec.filter != Some(event.r#type))
            .collect()
    }

    fn on_events(&mut self, store: &MemStore, response: &WatchResponse) {
        let expected = self.events(store);
        let upto = self.received + response.events.len();
        assert!(upto <= expected.len(), "unexpected events: {response:?}");
        for ((rev, expected), event) in expected[self.received..upto].iter().zip(&response.events) {
            assert_eq!((&event.kv, event.r#type), (&expected.kv, expected.r#type));
            self.check_previous(store, *rev, event);
        }
        let last = expected[upto - 1].0;
        assert!(last <= header(response));
        assert!(!response.fragment || self.spec.fragment, "unexpected fragment");
        let whole = expected.get(upto).is_none_or(|(next, _)| *next > last);
        assert!(whole || response.fragment, "revision was split: {response:?}");
        let is_ahead = expected.get(upto).is_some_and(|(next, _)| *next <= header(response));
        assert!(!is_ahead || response.fragment, "header covers later events: {response:?}");
        self.partial = response.fragment;
        self.received = upto;
        self.complete_below = if response.fragment { last } else { last.next() };
    }

    fn check_previous(&self, store: &MemStore, rev: Revision, event: &Event) {
        let state = store.state();
        let previous = state.version_before(key(event), rev);
        match &event.prev_kv {
            Some(_) => {
                assert!(self.spec.prev_kv);
                assert_eq!(event.prev_kv, previous);
            }
            None => {
                let compacted = state.compact_rev().is_some_and(|oldest| rev <= oldest);
                assert!(!self.spec.prev_kv || previous.is_none() || compacted);
            }
        }
    }

    /// Progress below the requested start is meaningless.
    fn has_started(&self, revision: Revision) -> bool {
        matches!(self.spec.start, Start::Now) || self.start <= revision
    }

    fn on_progress(&mut self, store: &MemStore, upto: Revision) {
        assert!(!self.partial, "progress between fragments");
        assert!(self.has_started(upto), "progress below the start");
        let expected = self.events(store).iter().filter(|(revision, _)| *revision <= upto).count();
        let received = self.received;
        assert!(expected <= received, "progress {upto} after {received} of {expected} events");
        self.complete_below = self.complete_below.max(upto.next());
    }
}

fn header(response: &WatchResponse) -> Revision {
    revision(response.header.as_ref().unwrap().revision)
}

fn revision(raw: i64) -> Revision {
    Revision::from_wire(raw).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, ..ProptestConfig::default() })]

    #[test]
    fn delivers_each_event_once_in_order(
        limits in limits(),
        max_response_bytes in 1usize..200,
        actions in prop::collection::vec(action(), 0..150),
    ) {
        let store = MemStore::default();
        let hub = store.hub_with(limits);
        let conn = |_| Conn {
            stream: Stream::new(hub.subscribe(), max_response_bytes),
            client: Client {
                revisions_max: limits.responses.revisions,
                ..Client::default()
            },
            in_flight: None,
        };
        let streams = (0..STREAMS).map(conn).collect();
        let mut server = Server { store, hub: hub.clone(), unpublished: Vec::new(), streams };
        for action in actions {
            server.apply(action);
        }
        server.settle();
        let stats = hub.stats();
        let watchers: usize = server.streams.iter().map(|conn| conn.client.watchers.len()).sum();
        prop_assert_eq!((stats.watchers, stats.unsynced), (watchers, 0));
        drop(server);
        prop_assert_eq!(hub.stats(), crate::WatchStats::default());
    }
}
