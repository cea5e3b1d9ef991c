//! Background observers: watchers that resume on another member when their stream closes, and a
//! member status sampler.

use std::{sync::Arc, time::Duration};

use orrery_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use crate::{
    access, admin, bulk,
    history::{MemberIndex, MemberState, Sample, Watch},
    recorder::Recorder,
    workload::WorkloadState,
};

/// Idle timeout of a stream. Members send progress notifications every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Capacity of a stream's request queue. It fills up only if the stream is dead.
const REQUESTS_MAX: usize = 8;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// A watcher that resumes across streams to receive every matching event.
pub struct Observer {
    pub name: String,
    pub recorder: Recorder,
    pub shared: Arc<WorkloadState>,
    /// Current member, and the number of members to rotate through.
    pub member: MemberIndex,
    pub members: usize,
    pub request: WatchCreateRequest,
    /// Whether this is a reference watcher, whose progress allows compaction.
    pub is_reference: bool,
}

impl Observer {
    /// Watches until it has seen the final revision published on `last`.
    pub async fn run(mut self, mut last: watch::Receiver<Option<i64>>) {
        loop {
            let done = |last: &Option<i64>, next: i64| last.is_some_and(|last| next > last);
            if done(&last.borrow(), self.request.start_revision) {
                return;
            }
            let log = self.watch_once(&mut last).await;
            self.recorder.history().watches.push(log);
            self.member = (self.member + 1) % self.members;
            sleep(RETRY_DELAY).await;
        }
    }

    /// Runs one stream until it closes or reaches the final revision.
    async fn watch_once(&mut self, last: &mut watch::Receiver<Option<i64>>) -> Watch {
        let mut log = new_watch(&self.recorder, &self.name, self.member, &self.request);
        match Stream::open(self.member, &self.request).await {
            Ok(mut stream) => {
                while log.error.is_empty() {
                    if last.borrow().is_some_and(|last| self.request.start_revision > last) {
                        break;
                    }
                    let next = tokio::select! {
                        next = stream.next() => next,
                        Ok(()) = last.changed() => continue,
                    };
                    if let Ok(response) = &next {
                        self.advance(response);
                    }
                    record(&mut log, &self.recorder, next);
                }
            }
            Err(error) => log.error = error,
        }
        log.ended = self.recorder.now();
        log
    }

    /// Advances the resume revision past `response`, and publishes the progress.
    fn advance(&mut self, response: &WatchResponse) {
        advance(&mut self.request, response);
        if self.is_reference {
            self.shared.record(self.request.start_revision - 1);
        }
    }
}

/// Watches for `duration`, requesting progress periodically. Starts at `member`, and resumes at the
/// next one whenever the stream fails.
pub async fn session(
    recorder: &Recorder,
    name: String,
    mut member: MemberIndex,
    mut request: WatchCreateRequest,
    duration: Duration,
) {
    let members = recorder.history().run.members;
    let deadline = Instant::now() + duration;
    while Instant::now() < deadline {
        let mut log = new_watch(recorder, &name, member, &request);
        match Stream::open(member, &request).await {
            Ok(mut stream) => {
                let mut ticker = tokio::time::interval(duration / 3);
                while log.error.is_empty() {
                    tokio::select! {
                        () = tokio::time::sleep_until(deadline) => break,
                        _ = ticker.tick() => stream.request_progress().await,
                        next = stream.next() => record(&mut log, recorder, next),
                    }
                }
            }
            Err(error) => log.error = error,
        }
        log.ended = recorder.now();
        log.received.iter().for_each(|(_, response)| advance(&mut request, response));
        recorder.history().watches.push(log);
        member = (member + 1) % members;
        tokio::time::sleep_until(deadline.min(Instant::now() + RETRY_DELAY)).await;
    }
}

/// Moves the start revision of `request` past `response`.
fn advance(request: &mut WatchCreateRequest, response: &WatchResponse) {
    let next = &mut request.start_revision;
    if let Some(newest) = response.events.last().and_then(|event| event.kv.as_ref()) {
        // More of the revision may follow in another fragment.
        *next = (*next).max(newest.mod_revision + i64::from(!response.fragment));
    } else if (!response.created || *next == 0) && !response.canceled {
        let revision = crate::history::revision(response.header.as_ref());
        *next = (*next).max(revision + 1);
    }
    if response.canceled {
        *next = (*next).max(response.compact_revision);
    }
}

fn new_watch(
    recorder: &Recorder,
    name: &str,
    member: MemberIndex,
    request: &WatchCreateRequest,
) -> Watch {
    Watch {
        name: name.to_owned(),
        member,
        began: recorder.now(),
        ended: 0,
        request: request.clone(),
        received: Vec::new(),
        error: String::new(),
    }
}

fn record(log: &mut Watch, recorder: &Recorder, next: Result<WatchResponse, String>) {
    match next {
        Ok(response) => {
            if response.canceled {
                log.error = "canceled".to_owned();
            }
            log.received.push((recorder.now(), response));
        }
        Err(error) => log.error = error,
    }
}

/// A stream with one watcher.
struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Stream {
    async fn open(member: MemberIndex, request: &WatchCreateRequest) -> Result<Stream, String> {
        let (requests, rx) = mpsc::channel(REQUESTS_MAX);
        let create = RequestUnion::CreateRequest(request.clone());
        let create = WatchRequest { request_union: Some(create) };
        requests.try_send(create).map_err(|error| error.to_string())?;
        let mut client = WatchClient::new(access::client(member));
        client = client.max_decoding_message_size(usize::MAX);
        let result = timeout(IDLE_TIMEOUT, client.watch(ReceiverStream::new(rx))).await;
        let responses = match result {
            Ok(Ok(resp)) => resp.into_inner(),
            Ok(Err(status)) => return Err(status.to_string()),
            Err(_) => return Err("timed out".to_owned()),
        };
        Ok(Stream { requests, responses })
    }

    async fn request_progress(&mut self) {
        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        // A closed stream is reported by `next`.
        let _ = self.requests.try_send(WatchRequest { request_union: Some(progress) });
    }

    async fn next(&mut self) -> Result<WatchResponse, String> {
        match timeout(IDLE_TIMEOUT, self.responses.message()).await {
            Ok(Ok(Some(response))) => Ok(bulk::unpad(response)),
            Ok(Ok(None)) => Err("the stream ended".to_owned()),
            Ok(Err(status)) => Err(status.to_string()),
            Err(_) => Err(format!("no response for {IDLE_TIMEOUT:?}")),
        }
    }
}

/// Polls the status of every member until `stop` is cancelled.
pub async fn sample(recorder: Recorder, members: usize, stop: CancellationToken) {
    let poll = |member: MemberIndex| {
        let recorder = recorder.clone();
        async move {
            loop {
                let status = admin::status(member).await.ok();
                let state = status.map(|status| {
                    let header = status.header.unwrap_or_default();
                    MemberState {
                        leads: status.leader != 0 && status.leader == header.member_id,
                        is_learner: status.is_learner,
                        term: status.raft_term,
                        applied: status.raft_applied_index,
                        revision: header.revision,
                        db_size: status.db_size,
                    }
                });
                let at = recorder.now();
                recorder.history().samples.push(Sample { at, member, state });
                sleep(SAMPLE_INTERVAL).await;
            }
        }
    };
    let pollers = futures::future::join_all((0..members).map(poll));
    let _: Option<Vec<()>> = stop.run_until_cancelled(pollers).await;
}
