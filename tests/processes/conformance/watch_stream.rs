//! A watch stream client that separates events from control responses.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use base::proto::{
    etcdserverpb::{
        WatchProgressRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::{
    auth::Connection,
    response::{Formatter, Lines},
};

/// Time to wait for a pending response. etcd syncs lagging watchers every 100 ms.
const POLL_TIMEOUT: Duration = Duration::from_millis(120);

/// Consecutive empty waits after which a stream counts as quiet.
const QUIET_ATTEMPTS: u32 = 3;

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
    /// Cancel requests sent since the stream was last quiet.
    cancels: usize,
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
            cancels: 0,
        })
    }

    pub(crate) async fn send(&mut self, union: RequestUnion) {
        self.cancels += usize::from(matches!(union, RequestUnion::CancelRequest(_)));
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

    /// Waits until no responses are in flight. A progress response follows all earlier events, but
    /// is withheld while any watcher cannot report progress; the fallback is a quiet period.
    pub(crate) async fn settle(&mut self) -> Result<(), Status> {
        self.drain_events().await?;
        // In etcd, progress may overtake a cancel response, and cancelling an unknown ID gets none.
        let deadline = Instant::now() + POLL_TIMEOUT * QUIET_ATTEMPTS;
        while self.cancels > self.controls.iter().filter(|control| control.canceled).count() {
            match timeout_at(deadline, self.receive()).await {
                Ok(received) => received?,
                Err(_) => break,
            }
        }
        self.cancels = 0;
        self.controls.retain(|response| !is_progress(response));
        Ok(())
    }

    async fn drain_events(&mut self) -> Result<(), Status> {
        let mut quiet = 0;
        while quiet < QUIET_ATTEMPTS {
            quiet += 1;
            self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
            let deadline = Instant::now() + POLL_TIMEOUT;
            while let Ok(received) = timeout_at(deadline, self.receive()).await {
                received?;
                quiet = 0;
                let before = self.controls.len();
                self.controls.retain(|response| !is_progress(response));
                if self.controls.len() < before {
                    return Ok(());
                }
            }
        }
        Ok(())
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

/// Returns true for a stream-wide progress notification.
fn is_progress(response: &WatchResponse) -> bool {
    response.watch_id == -1 && !response.created && !response.canceled
}
