//! A watch stream client that separates events from control responses.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
};

use orrery_proto::{
    etcdserverpb::{
        WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::{
    auth::Connection,
    response::{Formatter, Lines},
};
use orrery_testkit::{
    http,
    wait::{expect, until},
};

/// The number of watchers that are catching up. Orrery and etcd both have this metric.
const UNSYNCED: &str = "etcd_debugging_mvcc_slow_watcher_total";

/// The client side of a watch stream.
pub(crate) struct WatchStream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    pub(crate) controls: VecDeque<WatchResponse>,
    pub(crate) events: VecDeque<(i64, Event)>,
    pub(crate) watchers: usize,
    /// Revision of the newest event of each watcher.
    seen: BTreeMap<i64, i64>,
    pub(crate) fragment: bool,
}

pub(crate) fn stream_closed() -> Status {
    Status::new(Code::Ok, "the stream ended")
}

impl WatchStream {
    /// Opens the stream with a first request, because a server may not send headers before it gets
    /// one.
    pub(crate) async fn open(
        channel: Connection,
        first: RequestUnion,
    ) -> Result<WatchStream, Status> {
        let (requests, queue) = mpsc::channel(16);
        let first = WatchRequest { request_union: Some(first) };
        requests.send(first).await.expect("receiver is alive");
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let responses = client.watch(ReceiverStream::new(queue)).await?.into_inner();
        Ok(WatchStream {
            requests,
            responses,
            controls: VecDeque::new(),
            events: VecDeque::new(),
            watchers: 0,
            seen: BTreeMap::new(),
            fragment: false,
        })
    }

    pub(crate) async fn send(&mut self, union: RequestUnion) {
        let request = WatchRequest { request_union: Some(union) };
        // A closed stream is reported on the next receive.
        let _ = self.requests.send(request).await;
    }

    /// Receives one response and queues it as events or as a control response.
    pub(crate) async fn receive(&mut self) -> Result<(), Status> {
        let response = self.responses.message().await?;
        let response = response.ok_or_else(stream_closed)?;
        if response.events.is_empty() {
            if response.created {
                self.seen.remove(&response.watch_id); // the ID may be reused
            }
            self.controls.push_back(response);
            return Ok(());
        }
        let seen = self.seen.entry(response.watch_id).or_insert(0);
        let before = *seen;
        for event in &response.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            let splits = revision == before && !self.fragment;
            if revision < *seen || splits {
                let text = format!("revision {revision} is repeated or out of order after {seen}");
                return Err(Status::new(Code::Internal, text));
            }
            *seen = revision;
            self.events.push_back((response.watch_id, (**event).clone()));
        }
        Ok(())
    }

    /// Receives every response that is due from the server at `address`.
    pub(crate) async fn settle(&mut self, address: SocketAddr) -> Result<(), Status> {
        until("all watchers to catch up", async || {
            let unsynced = http::metric(address, UNSYNCED).await;
            expect(unsynced <= 0.0, format!("{unsynced} are behind"))
        })
        .await;
        self.flush().await
    }

    /// Waits until the server has handled all requests, and receives what it has ready to send.
    ///
    /// A response can overtake events and progress that are ready at the same time, so this ends
    /// only once a further round trip has brought nothing else.
    pub(crate) async fn flush(&mut self) -> Result<(), Status> {
        self.round_trip().await?;
        loop {
            let before = (self.events.len(), self.controls.len());
            self.round_trip().await?;
            if (self.events.len(), self.controls.len()) == before {
                return Ok(());
            }
        }
    }

    /// Requests a watch on an empty range, which is always rejected and uses no watch ID.
    async fn round_trip(&mut self) -> Result<(), Status> {
        let (key, range_end) = ("b".into(), "a".into());
        let empty = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
        self.send(RequestUnion::CreateRequest(empty)).await;
        self.control(|response| response.created && response.canceled).await.map(drop)
    }

    pub(crate) async fn control(
        &mut self,
        matches: impl Fn(&WatchResponse) -> bool,
    ) -> Result<WatchResponse, Status> {
        loop {
            if let Some(i) = self.controls.iter().position(&matches) {
                return Ok(self.controls.remove(i).expect("index is valid"));
            }
            self.receive().await?;
        }
    }

    /// Returns the next `count` events. They are sorted, because order across watchers is
    /// unspecified.
    pub(crate) async fn take(&mut self, count: usize, fmt: Formatter) -> Result<Lines, Status> {
        while self.events.len() < count {
            self.receive().await?;
        }
        let mut events: Vec<_> = self.events.drain(..count).collect();
        events.sort_by_key(|(id, event)| (event.kv.as_ref().map(|kv| kv.mod_revision), *id));
        let several = self.watchers > 1;
        let lines = events.iter().flat_map(|(id, event)| fmt.event(several.then_some(*id), event));
        Ok(lines.collect())
    }
}
