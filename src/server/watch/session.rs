//! The async driver of a watch stream: waits for the apply loop and runs store reads.

use std::{collections::VecDeque, sync::Arc};

use futures::future::{BoxFuture, OptionFuture};
use tokio::sync::OwnedSemaphorePermit;

use crate::{
    mvcc,
    storage::{metering::measure, off_thread},
    watch::{
        Metering, ReplayTicket, WatchHub,
        event_batch::Published,
        history::{Chunk, Read},
        stream::{LOOK_UPS_AT_ONCE, Stream},
    },
};
use base::proto::etcdserverpb::{WatchRequest, WatchResponse};

/// A client's watch stream. Closed on drop.
pub struct Session {
    hub: WatchHub,
    stream: Stream,
    /// The store read in flight. Delivery of new revisions pauses during it; otherwise a nearly
    /// synced watcher might never catch up. Reads are short.
    reading: Option<BoxFuture<'static, Result<Found, mvcc::Error>>>,
    /// The pending acquisition of a read permit. New revisions are still delivered meanwhile.
    turn: Option<BoxFuture<'static, (OwnedSemaphorePermit, Ticket)>>,
    metering: Option<Box<dyn Metering>>,
}

/// `None` while rate limiting is off.
type Ticket = Option<Box<dyn ReplayTicket>>;

enum Found {
    /// The previous versions for the next events have been loaded.
    Previous,
    History(Read, Chunk, Ticket),
}

impl Session {
    pub(super) fn new(hub: WatchHub, stream: Stream) -> Session {
        Session { hub, stream, reading: None, turn: None, metering: None }
    }

    /// Enables rate limiting for the stream.
    pub fn metered(self, metering: impl Metering + 'static) -> Session {
        Session { metering: Some(Box::new(metering)), ..self }
    }

    /// Handles a client request. [`Session::ready_responses`] must have been drained first.
    pub fn request(&mut self, request: WatchRequest) {
        self.stream.request(request);
    }

    /// Rejects an unauthorized create request with `reason`.
    pub fn refuse(&mut self, reason: String) {
        self.stream.refuse(reason);
    }

    /// Ends a progress notification interval. Idle watchers with `progress_notify` are then
    /// notified.
    pub fn tick(&mut self) {
        self.stream.tick();
    }

    /// Drains the buffered responses, in order.
    pub fn ready_responses(&mut self) -> VecDeque<WatchResponse> {
        self.stream.take_responses()
    }

    /// Returns the next response, with only `revision` set in its header. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the store cannot be read, which is fatal for the stream.
    pub async fn next_response(&mut self) -> Result<WatchResponse, mvcc::Error> {
        loop {
            if let Some(response) = self.stream.next_response() {
                return Ok(response);
            }
            if let Some(reading) = &mut self.reading {
                let found = reading.await;
                self.reading = None;
                match found? {
                    Found::Previous => (),
                    Found::History(read, chunk, ticket) => {
                        self.stream.read(&read, chunk);
                        if let Some(mut ticket) = ticket {
                            ticket.found(&mut self.stream.responses());
                        }
                    }
                }
                continue;
            }
            let lacking = self.stream.advance();
            if let Some(metering) = &self.metering {
                metering.count(&mut self.stream.responses());
            }
            if !lacking.is_empty() {
                self.reading = Some(Box::pin(self.hub.clone().load_previous(lacking)));
            } else if !self.stream.has_responses() {
                self.wait().await;
            }
        }
    }

    /// Waits for new revisions and, if any watcher is unsynced, for a read permit.
    async fn wait(&mut self) {
        if !self.stream.is_catching_up() {
            self.turn = None;
        } else if self.turn.is_none()
            && let Some((range, behind)) = self.stream.next_reader()
        {
            let ticket =
                OptionFuture::from(self.metering.as_ref().map(|it| it.admit(range, behind)));
            let turn = Arc::clone(&self.hub.shared.turns).acquire_owned();
            self.turn = Some(Box::pin(async {
                // Pass the rate limit first, so that a throttled tenant holds no read permit.
                let ticket = ticket.await.flatten();
                (turn.await.expect("semaphore is never closed"), ticket)
            }));
        }
        let Some(turn) = &mut self.turn else {
            return self.stream.changed().await;
        };
        tokio::select! {
            permit = turn => {
                self.turn = None;
                if let Some(read) = self.stream.next_read() {
                    self.reading = Some(Box::pin(self.hub.clone().read(read, permit)));
                }
            }
            () = self.stream.changed() => (),
        }
    }
}

impl WatchHub {
    /// Runs a history read on a new view, then releases the permit.
    async fn read(
        self,
        read: Read,
        (permit, ticket): (OwnedSemaphorePermit, Ticket),
    ) -> Result<Found, mvcc::Error> {
        off_thread(move || {
            let _permit = permit;
            let view = (self.shared.open)()?;
            let meter = ticket.as_ref().map(|it| it.meter());
            let chunk = measure(meter.as_ref(), || read.run(view.as_ref()))?;
            Ok(Found::History(read, chunk, ticket))
        })
        .await
    }

    /// Loads previous versions, once for all streams.
    async fn load_previous(self, lacking: Vec<Arc<Published>>) -> Result<Found, mvcc::Error> {
        for published in lacking {
            let look_up = async || {
                let (hub, owned) = (self.clone(), Arc::clone(&published));
                let look_up = move || owned.look_up((hub.shared.open)()?.as_ref());
                if published.missing() <= LOOK_UPS_AT_ONCE {
                    look_up()
                } else {
                    off_thread(look_up).await
                }
            };
            published.load_previous(look_up).await?;
        }
        Ok(Found::Previous)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::atomic::Ordering, thread};

    use super::*;
    use crate::watch::{Bounds, feed::FeedBounds, memory::Memory, responses::ResponseBounds};
    use base::proto::etcdserverpb::{WatchCreateRequest, watch_request::RequestUnion};

    /// Watches all keys with `prev_kv`.
    async fn watch_everything(hub: &WatchHub) -> Session {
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
    async fn streams_that_are_overrun_again_and_again_miss_and_repeat_nothing() {
        const REVISIONS: i64 = 500;
        let memory = Memory::default();
        let hub = memory.bounded_hub(Bounds {
            feed: FeedBounds { batches: 3, bytes: 1000 },
            read_bytes: 1000,
            responses: ResponseBounds { separate: 1, revisions: 10, bytes: 500, ready_bytes: 1000 },
            reads: 2,
        });
        let mut readers = Vec::new();
        for _ in 0..4 {
            let mut session = watch_everything(&hub).await;
            readers.push(tokio::spawn(async move {
                let mut newest = 1;
                while newest < REVISIONS {
                    for event in session.next_response().await.unwrap().events {
                        newest += 1;
                        assert_eq!(event.kv.as_ref().unwrap().mod_revision, newest);
                        let before = event.prev_kv.as_ref().map_or(1, |kv| kv.mod_revision);
                        assert_eq!(before, newest - 1);
                    }
                }
            }));
        }
        let publisher = hub.clone();
        let writer = thread::spawn(move || {
            for revision in 2..=REVISIONS {
                publisher.publish(memory.write(&[("k", Some("value"))]).into_iter().collect());
                if revision % 5 == 0 {
                    thread::yield_now();
                }
            }
        });
        for reader in readers {
            reader.await.unwrap();
        }
        writer.join().unwrap();
        let counts = hub.counts();
        assert_eq!((counts.streams, counts.watchers, counts.catching_up), (0, 0, 0));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_version_before_is_looked_up_once_for_all_streams() {
        let memory = Memory::default();
        let hub = memory.hub();
        let keys: Vec<String> = (0..LOOK_UPS_AT_ONCE + 1).map(|key| key.to_string()).collect();
        let put = |value| {
            let operations: Vec<_> = keys.iter().map(|key| (key.as_str(), Some(value))).collect();
            hub.publish(memory.write(&operations).into_iter().collect());
        };
        put("created");
        let mut sessions = Vec::new();
        for _ in 0..8 {
            let mut session = watch_everything(&hub).await;
            sessions.push(tokio::spawn(async move { session.next_response().await.unwrap() }));
        }
        put("changed");
        for session in sessions {
            let response = session.await.unwrap();
            let before = |event: &base::proto::SharedEvent| {
                event.prev_kv.as_ref().is_some_and(|kv| kv.value == "created")
            };
            assert_eq!(response.events.len(), keys.len());
            assert!(response.events.iter().all(before));
        }
        assert_eq!(memory.past().looked_up.load(Ordering::Relaxed), keys.len());
    }
}
