//! The async driver of a watch stream: waits for the apply loop and runs store reads.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Weak},
};

use futures::future::{BoxFuture, OptionFuture};
use tokio::{sync::OwnedSemaphorePermit, task::JoinSet};

use crate::{
    Metering, ReplayPermit, RetainedHistory, WatchHub,
    event_batch::SharedBatch,
    history::{Chunk, History, HistoryRead},
    retained::SharedView,
    stream::{INLINE_LOOKUPS_MAX, Stream},
};
use orrery_memory::Pressure;
use orrery_proto::etcdserverpb::{WatchRequest, WatchResponse};
use orrery_storage::{metering::measure, off_thread};
use orrery_tables::mvcc::Error;

/// While events have used up their memory, a stream waits for its turn to deliver more than these.
const SMALL_DELIVERY_EVENTS: usize = 256;

/// A client's watch stream. Closed on drop.
pub struct Session {
    hub: WatchHub,
    stream: Stream,
    /// The store read in flight. Delivery of new revisions pauses during it; otherwise a nearly
    /// synced watcher might never catch up. Reads are short.
    pending_read: Option<BoxFuture<'static, Result<ReadResult, Error>>>,
    /// The pending acquisition of a read permit. New revisions are still delivered meanwhile.
    acquire: Option<BoxFuture<'static, (OwnedSemaphorePermit, RatePermit)>>,
    metering: Option<Box<dyn Metering>>,
    retained: Weak<RetainedHistory>,
    /// Whether the stream may deliver once although events have used up their memory.
    has_turn: bool,
}

/// `None` while rate limiting is off.
type RatePermit = Option<Box<dyn ReplayPermit>>;

enum ReadResult {
    /// The previous versions for the next events have been loaded.
    PrevKvs,
    /// Stalled streams have had the time to free memory for the next responses.
    Turn,
    History(HistoryRead, Chunk, RatePermit),
}

impl Session {
    pub(super) fn new(hub: WatchHub, stream: Stream) -> Session {
        Session {
            hub,
            stream,
            pending_read: None,
            acquire: None,
            metering: None,
            retained: Weak::new(),
            has_turn: false,
        }
    }

    /// Enables rate limiting for the stream.
    pub fn metered(self, metering: impl Metering + 'static) -> Session {
        Session { metering: Some(Box::new(metering)), ..self }
    }

    /// Lets watchers start below the compact revision, for as long as `retained` exists.
    pub fn resumed(self, retained: Weak<RetainedHistory>) -> Session {
        Session { retained, ..self }
    }

    /// Handles a client request. [`Session::ready_responses`] must have been drained first.
    pub fn request(&mut self, request: WatchRequest) {
        self.stream.request(request);
    }

    /// Rejects an unauthorized create request with `reason`.
    pub fn reject(&mut self, reason: String) {
        self.stream.reject(reason);
    }

    /// Ends a progress notification interval. Idle watchers with `progress_notify` are then
    /// notified.
    pub fn tick(&mut self) {
        self.stream.tick();
    }

    /// Prepares for the end of the stream. A client resumes after the last revision that it saw, so
    /// a watcher that was idle across a compaction needs a progress notification. No other watcher
    /// gets one, because its client may not expect a response without events.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub fn prepare_resume(&mut self) -> Result<(), Error> {
        self.stream.prepare_resume((self.hub.inner.open)()?.compact_rev());
        Ok(())
    }

    /// Drains the buffered responses, in order.
    pub fn ready_responses(&mut self) -> VecDeque<WatchResponse> {
        self.stream.take_responses()
    }

    /// Returns the next response, with only `revision` set in its header. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the store cannot be read, which is fatal for the stream.
    pub async fn next_response(&mut self) -> Result<WatchResponse, Error> {
        loop {
            if let Some(response) = self.stream.next_response() {
                return Ok(response);
            }
            if let Some(pending_read) = &mut self.pending_read {
                let result = pending_read.await;
                self.pending_read = None;
                match result? {
                    ReadResult::PrevKvs => (),
                    ReadResult::Turn => self.has_turn = true,
                    ReadResult::History(read, chunk, charge) => {
                        self.stream.finish_read(&read, chunk);
                        if let Some(mut charge) = charge {
                            charge.record(&mut self.stream.responses());
                        }
                    }
                }
                continue;
            }
            if !mem::take(&mut self.has_turn)
                && orrery_memory::pressure() == Pressure::Full
                && self.stream.next_events() > SMALL_DELIVERY_EVENTS
            {
                self.pending_read = Some(Box::pin(self.hub.clone().wait_for_turn()));
                continue;
            }
            let batches = self.stream.advance();
            if let Some(metering) = &self.metering {
                metering.count(&mut self.stream.responses());
            }
            if !batches.is_empty() {
                self.pending_read = Some(Box::pin(self.hub.clone().load_prev_kvs(batches)));
            } else if !self.stream.has_responses() {
                self.wait().await;
            }
        }
    }

    /// Waits for new revisions and, if any watcher is unsynced, for a read permit.
    async fn wait(&mut self) {
        if !self.stream.has_unsynced() {
            self.acquire = None;
        } else if self.acquire.is_none()
            && let Some((range, lag)) = self.stream.next_reader()
        {
            let charge =
                OptionFuture::from(self.metering.as_ref().map(|hooks| hooks.admit(range, lag)));
            let acquire = self.hub.clone().read_permit();
            self.acquire = Some(Box::pin(async {
                // Pass the rate limit first, so that a throttled tenant holds no read permit.
                let charge = charge.await.flatten();
                (acquire.await, charge)
            }));
        }
        let Some(acquire) = &mut self.acquire else {
            return self.stream.changed().await;
        };
        tokio::select! {
            (permit, charge) = acquire => {
                self.acquire = None;
                if let Some(read) = self.stream.next_read() {
                    let read = self.hub.clone().read(read, permit, charge, self.retained.clone());
                    self.pending_read = Some(Box::pin(read));
                }
            }
            () = self.stream.changed() => (),
        }
    }
}

impl WatchHub {
    async fn wait_for_turn(self) -> Result<ReadResult, Error> {
        // A task, because this stream may stall while it holds the permit.
        JoinSet::from_iter([async { drop(self.send_permit().await) }]).join_next().await;
        Ok(ReadResult::Turn)
    }

    /// Runs a history read on a new view or, if its start is compacted, on a retained one.
    async fn read(
        self,
        read: HistoryRead,
        permit: OwnedSemaphorePermit,
        charge: RatePermit,
        retained: Weak<RetainedHistory>,
    ) -> Result<ReadResult, Error> {
        let (read, mut chunk, charge) = self.clone().read_view(None, read, permit, charge).await?;
        let (Chunk::Compacted { readable_from, .. }, Some(retained)) =
            (&mut chunk, retained.upgrade())
        else {
            return Ok(ReadResult::History(read, chunk, charge));
        };
        let view = retained.find(read.from).await;
        if view.is_none() {
            if let Some(start) = retained.next_start(read.from) {
                *readable_from = start.min(*readable_from);
            }
            return Ok(ReadResult::History(read, chunk, charge));
        }
        let permit = Arc::clone(&self.inner.read_permits).acquire_owned().await;
        let permit = permit.expect("semaphore is never closed");
        let (read, chunk, charge) = self.clone().read_view(view, read, permit, charge).await?;
        Ok(ReadResult::History(read, chunk, charge))
    }

    /// Runs a history read on `view`, or else on a new one, then releases the permit.
    async fn read_view(
        self,
        view: Option<SharedView>,
        read: HistoryRead,
        permit: OwnedSemaphorePermit,
        charge: RatePermit,
    ) -> Result<(HistoryRead, Chunk, RatePermit), Error> {
        off_thread(move || {
            let _permit = permit;
            let view: Arc<dyn History> = match view {
                Some(view) => view,
                None => (self.inner.open)()?.into(),
            };
            let meter = charge.as_ref().map(|charge| charge.meter());
            let chunk = measure(meter.as_ref(), || read.run(view.as_ref()))?;
            Ok((read, chunk, charge))
        })
        .await
    }

    /// Loads previous versions, once for all streams.
    async fn load_prev_kvs(self, batches: Vec<Arc<SharedBatch>>) -> Result<ReadResult, Error> {
        for batch in batches {
            let fetch = async || {
                let hub = self.clone();
                let owned = Arc::clone(&batch);
                let fetch = move || owned.read_prev_kvs((hub.inner.open)()?.as_ref());
                if batch.pending_lookups() <= INLINE_LOOKUPS_MAX {
                    fetch()
                } else {
                    off_thread(fetch).await
                }
            };
            batch.load_prev_kvs(fetch).await?;
        }
        Ok(ReadResult::PrevKvs)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::atomic::Ordering, thread};

    use super::*;
    use crate::{Limits, feed::FeedLimits, memory::MemStore, responses::ResponseLimits};
    use orrery_proto::etcdserverpb::{WatchCreateRequest, watch_request::RequestUnion};
    use orrery_types::Revision;

    /// Watches all keys with `prev_kv`.
    async fn watch_all(hub: &WatchHub) -> Session {
        let mut session = hub.open(1 << 20);
        let create = WatchCreateRequest {
            range_end: "\0".into(),
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        session.request(WatchRequest { request_union });
        assert!(session.next_response().await.unwrap().created);
        session
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn repeated_overflow_loses_and_duplicates_no_events() {
        const REVISIONS: i64 = 500;
        let store = MemStore::default();
        let feed = FeedLimits { batches: 3, bytes: 1000 };
        let responses = ResponseLimits {
            unbatched: 1,
            revisions: 10,
            bytes: 500,
            ready_bytes: 1000,
            fan_out: 1,
        };
        let hub =
            store.hub_with(Limits { feed, read_bytes: 1000, responses, reads: 2, ..crate::LIMITS });
        let mut readers = Vec::new();
        for _ in 0..4 {
            let mut session = watch_all(&hub).await;
            readers.push(tokio::spawn(async move {
                let mut rev = 1;
                while rev < REVISIONS {
                    for event in session.next_response().await.unwrap().events {
                        rev += 1;
                        assert_eq!(event.kv.as_ref().unwrap().mod_revision, rev);
                        let prev = event.prev_kv.as_ref().map_or(1, |kv| kv.mod_revision);
                        assert_eq!(prev, rev - 1);
                    }
                }
            }));
        }
        let publisher = hub.clone();
        let writer = thread::spawn(move || {
            for revision in 2..=REVISIONS {
                publisher.publish(store.write(&[("k", Some("value"))]).into_iter().collect());
                if revision % 5 == 0 {
                    thread::yield_now();
                }
            }
        });
        for reader in readers {
            reader.await.unwrap();
        }
        writer.join().unwrap();
        let stats = hub.stats();
        assert_eq!((stats.streams, stats.watchers, stats.unsynced), (0, 0, 0));
    }

    #[tokio::test]
    async fn revisions_beyond_the_routing_limit_are_read_from_the_store() {
        let (store, routing) = (MemStore::default(), crate::RoutingLimits { per_key: 1, extra: 2 });
        let hub = store.hub_with(Limits { routing, ..crate::LIMITS });
        let sessions = [watch_all(&hub).await, watch_all(&hub).await];
        hub.publish((0..5).filter_map(|_| store.write(&[("k", Some("value"))])).collect());
        assert_eq!((hub.stats().pending_events, hub.head().get()), (4, 6));
        for mut session in sessions {
            let mut revisions = Vec::new();
            while revisions.len() < 5 {
                let events = session.next_response().await.unwrap().events;
                revisions
                    .extend(events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision));
            }
            assert_eq!(revisions, [2, 3, 4, 5, 6]);
        }
    }

    #[tokio::test]
    async fn watcher_older_than_retained_history_is_cancelled_alone() {
        let store = MemStore::default();
        for _ in 2..=6 {
            store.write(&[("k", Some("value"))]);
        }
        let hub = store.hub();
        let retained = hub.retain_history();
        store.compact(Revision::from_wire(4).unwrap());
        retained.push(store.state().clone());
        store.compact(Revision::from_wire(6).unwrap());
        let mut session = hub.open(1 << 20).resumed(Arc::downgrade(&retained));
        for (watch_id, start_revision) in [(1, 3), (2, 4)] {
            let create = WatchCreateRequest {
                key: "k".into(),
                watch_id,
                start_revision,
                ..WatchCreateRequest::default()
            };
            session
                .request(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
            session.ready_responses();
        }
        for expected in [(1, 6, 0), (2, 0, 3)] {
            let response = session.next_response().await.unwrap();
            assert_eq!(
                (response.watch_id, response.compact_revision, response.events.len()),
                expected
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn prev_kv_is_loaded_once_for_all_streams() {
        let store = MemStore::default();
        let hub = store.hub();
        let keys: Vec<String> = (0..INLINE_LOOKUPS_MAX + 1).map(|key| key.to_string()).collect();
        let put = |value| {
            let operations: Vec<_> = keys.iter().map(|key| (key.as_str(), Some(value))).collect();
            hub.publish(store.write(&operations).into_iter().collect());
        };
        put("created");
        let mut sessions = Vec::new();
        for _ in 0..8 {
            let mut session = watch_all(&hub).await;
            sessions.push(tokio::spawn(async move { session.next_response().await.unwrap() }));
        }
        put("changed");
        for session in sessions {
            let response = session.await.unwrap();
            let has_prev = |event: &orrery_proto::SharedEvent| {
                event.prev_kv.as_ref().is_some_and(|kv| kv.value == "created")
            };
            assert_eq!(response.events.len(), keys.len());
            assert!(response.events.iter().all(has_prev));
        }
        assert_eq!(store.state().lookups.load(Ordering::Relaxed), keys.len());
    }
}
