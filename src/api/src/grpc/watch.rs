//! The Watch service: connects a gRPC stream to the watch hub.
//!
//! Responses are produced only when the connection can take them. A client that stops reading costs
//! only its position: the hub drops its queue, and it catches up from the store when it resumes.

pub(crate) mod body;
mod split_stream;
mod watchers;

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    task::{Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    Stream, StreamExt, TryStreamExt,
    future::OptionFuture,
    stream::{self, BoxStream},
};
use tokio::time::{self, Instant, Interval, MissedTickBehavior};
use tonic::{Request, Response, Status, Streaming};

use self::{
    body::EncodedResponses,
    split_stream::SplitStream,
    watchers::{Admitted, Watchers},
};
use crate::grpc::{
    Service, consistency::ReadPolicy, credentials, header::Header, redirect::EndNotice, status,
};
use crate::memory::CallMemory;
use orrery_member::RequestRouter;
use orrery_member::{Admission, Node};
use orrery_memory::{Class, Refusal, Share};
use orrery_proto::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
    watch_request::RequestUnion, watch_server,
};
use orrery_requests::{PresentedCredentials, Reader, WatchHub, WatchSession};
use orrery_tables::migration::Side;
use orrery_telemetry::{METRICS, WatchSendKind};
use orrery_types::KeyRange;

/// Minimum progress notification interval, as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Number of jitter steps, which lengthen the interval by up to 10% so that streams opened together
/// do not all notify at once.
const JITTER_STEPS: u32 = 16;

/// Memory of a watcher without its keys, in bytes: its entries in the stream's and the hub's index.
const WATCHER_BYTES: usize = 768;

#[derive(Clone)]
pub(crate) struct Watch {
    hub: WatchHub,
    reader: Reader,
    router: RequestRouter,
    header: Header,
    policy: ReadPolicy,
    admission: Admission,
    /// Maximum response size for watchers that accept fragments.
    response_bytes_max: usize,
    /// Interval of progress notifications to idle watchers that requested them.
    progress_interval: Duration,
    opened: Arc<AtomicU32>,
}

pub(crate) fn service(node: &Node, header: &Header, policy: &ReadPolicy) -> Service {
    let watch = Watch {
        hub: node.watch.clone(),
        reader: node.reader.clone(),
        router: node.router.clone(),
        header: header.clone(),
        policy: policy.clone(),
        admission: node.admission.clone(),
        response_bytes_max: node.settings.message_bytes_max(),
        progress_interval: node.settings.watch_progress_notify_interval.max(PROGRESS_INTERVAL_MIN),
        opened: Arc::default(),
    };
    watch_server::methods(watch.into())
}

impl watch_server::Watch for Watch {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.router.check_readable()?;
        // A watch from the current revision must start from a state as fresh as the client
        // requires.
        self.policy.for_watch(&request).await?.wait(&self.reader).await?;
        let retained = request.extensions().get().cloned().unwrap_or_default();
        let session = self.hub.open(self.response_bytes_max).resumed(retained);
        let opened = self.opened.fetch_add(1, Ordering::Relaxed);
        let interval = interval(self.progress_interval, opened);
        let header = self.header.clone();
        let fill = move |response: &mut Option<ResponseHeader>| header.fill(response);
        let admission = self.admission.clone();
        let creds = credentials::extract(&request);
        let router = self.router.clone();
        let split = SplitStream::new(&self.router);
        let session = session.metered(admission.payer(&creds).await);
        let is_split = split.is_some();
        let share = CallMemory::of(request.extensions()).share().clone();
        let admit = async move |create: &WatchCreateRequest, watchers: &mut Watchers| {
            admit_watcher(&admission, &creds, &share, create, watchers).await?;
            // A prefix migration may have been applied since the stream was opened.
            if !is_split {
                router.check_local(create)?;
            }
            Ok(())
        };
        let end = request.extensions().get::<EndNotice>().cloned();
        let responses = responses(session, split, request.into_inner(), interval, end, fill, admit);
        // tonic would encode each response anew for every stream. The hub encodes an event once for
        // all, so the stream for tonic is empty, and the interceptor sends the one in the extension.
        let mut response = Response::new(stream::empty().boxed());
        let chunks = self.hub.encode(responses.map_err(super::status::WatchStatus).boxed());
        let chunks = chunks.map_err(|status| status.0).boxed();
        response.extensions_mut().insert(EncodedResponses::new(chunks));
        Ok(response)
    }
}

/// Returns the jittered progress notification timer of the `nth` stream.
fn interval(period: Duration, nth: u32) -> Interval {
    let period = period + period / 10 * (nth % JITTER_STEPS) / JITTER_STEPS;
    let mut interval = time::interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// Runs admission for a new watcher, and makes it the pending one of `watchers`.
async fn admit_watcher(
    admission: &Admission,
    creds: &PresentedCredentials,
    share: &Share,
    create: &WatchCreateRequest,
    watchers: &mut Watchers,
) -> Result<(), Status> {
    // The hub rejects a negative revision, and that error takes precedence.
    if create.start_revision < 0 {
        return Ok(());
    }
    // An empty key means the smallest key.
    let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
    let range = KeyRange::from_wire(key, create.range_end.clone());
    let bytes = WATCHER_BYTES + create.key.len() + create.range_end.len();
    let _charge = share.charge(Class::Lasting, bytes).map_err(status::refused)?;
    let _audited = admission.admit_watcher(creds, create, &range).await?;
    if watchers.access.is_none() {
        // Boxed because the future is needed only once.
        watchers.access = Some(Box::new(Box::pin(admission.read_access(creds)).await?));
    }
    watchers.pending = Some(Admitted { range, _audited, _charge });
    Ok(())
}

/// The state of one watch stream.
struct StreamState<R, A> {
    session: WatchSession,
    split: Option<Box<SplitStream>>,
    /// `None` once the client has half-closed the stream; it still receives responses.
    requests: Option<R>,
    interval: Interval,
    /// `None` if the stream is never redirected, or once the notice has arrived.
    end: Option<EndNotice>,
    admit: A,
    watchers: Watchers,
}

/// Returns the response stream, which runs until it fails or is dropped.
fn responses<R, F, A>(
    session: WatchSession,
    split: Option<Box<SplitStream>>,
    requests: R,
    interval: Interval,
    end: Option<EndNotice>,
    fill: F,
    admit: A,
) -> impl Stream<Item = Result<WatchResponse, Status>>
where
    R: Stream<Item = Result<WatchRequest, Status>> + Unpin,
    F: Fn(&mut Option<ResponseHeader>),
    A: AsyncFn(&WatchCreateRequest, &mut Watchers) -> Result<(), Status>,
{
    let requests = Some(requests);
    let watchers = Watchers::default();
    let state = StreamState { session, split, requests, interval, end, admit, watchers };
    // Boxed because the state is moved several times per batch.
    let mut batches = Box::pin(stream::unfold(Some(Box::new(state)), async |state| {
        let mut state = state?;
        let batch = state.next_responses().await;
        let rest = batch.is_ok().then_some(state);
        Some((batch, rest))
    }));
    let mut batch = VecDeque::new();
    // The last response yielded, and when. The connection polls again once it has capacity, which
    // gives the send time.
    let mut last: Option<(WatchSendKind, Instant)> = None;
    stream::poll_fn(move |context| {
        let mut now = Instant::now();
        if let Some((kind, since)) = last.take() {
            METRICS.watch.observe_send(kind, now - since);
        }
        loop {
            if let Some(mut response) = batch.pop_front() {
                let WatchResponse { header, events, .. } = &mut response;
                fill(header);
                METRICS.watch.events.inc_by(events.len() as u64);
                last = Some((classify(&response), now));
                return Poll::Ready(Some(Ok(response)));
            }
            // Free the buffer, so that an idle stream holds no memory.
            batch = VecDeque::new();
            // Requests are read only here, so a client that does not read responses gets
            // backpressure.
            match ready!(batches.poll_next_unpin(context)) {
                Some(Ok(next)) => (batch, now) = (next, Instant::now()),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => return Poll::Ready(None),
            }
        }
    })
}

impl<R, A> StreamState<R, A>
where
    R: Stream<Item = Result<WatchRequest, Status>> + Unpin,
    A: AsyncFn(&WatchCreateRequest, &mut Watchers) -> Result<(), Status>,
{
    /// Waits for a response, and returns it with all others that are ready.
    async fn next_responses(&mut self) -> Result<VecDeque<WatchResponse>, Status> {
        loop {
            let ready = self.session.ready_responses();
            if !ready.is_empty() {
                return self.translate(Side::Local, ready);
            }
            if let Some(watch_id) = self.watchers.next_to_cancel() {
                let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
                self.request(WatchRequest { request_union: Some(cancel) }).await?;
                continue;
            }
            let takes_requests = !self.split.as_ref().is_some_and(|s| s.create_pending);
            tokio::select! {
                first = self.session.next_response() => {
                    let mut all = self.session.ready_responses();
                    all.push_front(first.map_err(read_failed)?);
                    return self.translate(Side::Local, all);
                }
                response = next_from_source(&mut self.split) => {
                    return self.translate(Side::Source, [response?].into());
                }
                request = next(&mut self.requests), if takes_requests => match request {
                    Some(request) => {
                        let on_error = |_: &Status| METRICS.watch.stream_failed("watch");
                        self.request(request.inspect_err(on_error)?).await?;
                    }
                    None => self.requests = None,
                },
                () = self.watchers.access_changed() => self.watchers.recheck()?,
                _ = self.interval.tick() => self.session.tick(),
                Some(()) = OptionFuture::from(self.end.as_ref().map(EndNotice::received)) => {
                    self.end = None;
                    self.session.prepare_resume().map_err(orrery_requests::Error::from)?;
                }
            }
        }
    }

    /// Returns the responses as the client gets them. All responses pass through here.
    fn translate(
        &mut self,
        side: Side,
        responses: VecDeque<WatchResponse>,
    ) -> Result<VecDeque<WatchResponse>, Status> {
        let mut responses = match &mut self.split {
            Some(split) => split.translate(side, responses),
            None => responses,
        };
        self.watchers.filter(&mut responses)?;
        Ok(responses)
    }

    async fn request(&mut self, mut request: WatchRequest) -> Result<(), Status> {
        let denied = match &mut request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                // A watcher must not pin the buffer that its request was decoded from.
                create.key = Bytes::copy_from_slice(&create.key);
                create.range_end = Bytes::copy_from_slice(&create.range_end);
                (self.admit)(create, &mut self.watchers).await.err()
            }
            Some(RequestUnion::CancelRequest(_) | RequestUnion::ProgressRequest(_)) | None => None,
        };
        match (denied, &mut self.split, request.request_union) {
            // Clients give up a cancelled watcher, whereas they open a stream again.
            (Some(status), ..) if status::refusal(&status) == Some(Refusal::Busy) => {
                return Err(status);
            }
            (Some(status), ..) => self.session.reject(status::cancel_reason(&status)),
            // Boxed because the future is large and rarely needed.
            (None, Some(split), Some(req)) => {
                Box::pin(split.request(req, &mut self.session)).await?
            }
            (None, _, request_union) => self.session.request(WatchRequest { request_union }),
        }
        Ok(())
    }
}

/// Returns the next response from the source cluster. Never resolves if the stream is not split.
async fn next_from_source(
    split: &mut Option<Box<SplitStream>>,
) -> Result<WatchResponse, orrery_requests::Error> {
    match split {
        Some(split) => Box::pin(split.next_from_source()).await,
        None => std::future::pending().await,
    }
}

fn classify(response: &WatchResponse) -> WatchSendKind {
    match u32::try_from(response.events.len()) {
        Ok(0) if response.created || response.canceled => WatchSendKind::Control,
        Ok(0) => WatchSendKind::Progress,
        Ok(events) => WatchSendKind::Events(events),
        Err(_) => WatchSendKind::Events(u32::MAX),
    }
}

/// Returns the next request; waits forever if there are no more.
async fn next<R: Stream + Unpin>(requests: &mut Option<R>) -> Option<R::Item> {
    match requests {
        Some(requests) => requests.next().await,
        None => std::future::pending().await,
    }
}

/// Returns the error of a stream whose events could not be read.
fn read_failed(error: orrery_tables::mvcc::Error) -> orrery_requests::Error {
    if error != orrery_tables::mvcc::Error::TOO_LARGE {
        return error.into();
    }
    let max = orrery_memory::limits::revision_events();
    orrery_memory::Refusal::TooMany { what: "events in one revision for a watcher", max }.into()
}

#[cfg(test)]
mod tests {
    use futures::{SinkExt, channel::mpsc};

    use super::*;
    use orrery_watch_hub::memory::MemStore;

    type Requests = mpsc::Sender<Result<WatchRequest, Status>>;

    fn open(hub: &WatchHub) -> (Requests, BoxStream<'static, Result<WatchResponse, Status>>) {
        let (requests, received) = mpsc::channel(1);
        let interval = interval(Duration::from_secs(600), 0);
        let fill = |header: &mut Option<ResponseHeader>| {
            header.as_mut().unwrap().member_id = 7;
        };
        let admit = async |create: &WatchCreateRequest, _: &mut Watchers| match create.key.as_ref()
        {
            b"busy" => Err(status::refused(Refusal::Busy)),
            b"secret" => Err(orrery_requests::Error::InvalidToken.into()),
            _ => Ok(()),
        };
        (
            requests,
            responses(hub.open(1 << 20), None, received, interval, None, fill, admit).boxed(),
        )
    }

    fn create(key: &'static str, progress_notify: bool) -> Result<WatchRequest, Status> {
        let create = WatchCreateRequest { key: key.into(), progress_notify, ..Default::default() };
        Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
    }

    fn put(memory: &MemStore, hub: &WatchHub, key: &str) {
        hub.publish(memory.write(&[(key, Some("value"))]).into_iter().collect());
    }

    #[tokio::test]
    async fn half_closed_stream_still_receives_events() {
        let memory = MemStore::default();
        let hub = memory.hub();
        let (mut requests, mut responses) = open(&hub);
        requests.send(create("k", false)).await.unwrap();
        drop(requests);
        let created = responses.next().await.unwrap().unwrap();
        assert!(created.created);
        assert_eq!(created.header.unwrap().member_id, 7);
        for revision in 2..5 {
            put(&memory, &hub, "k");
            let response = responses.next().await.unwrap().unwrap();
            assert_eq!(response.events[0].kv.as_ref().unwrap().mod_revision, revision);
        }
        drop(responses);
        assert_eq!((hub.stats().streams, hub.stats().watchers), (0, 0));
    }

    #[tokio::test]
    async fn request_error_closes_stream() {
        let hub = MemStore::default().hub();
        let (mut requests, mut responses) = open(&hub);
        requests.send(Err(orrery_requests::Error::Stopped.into())).await.unwrap();
        assert!(responses.next().await.unwrap().is_err());
        assert!(responses.next().await.is_none());
        assert_eq!(hub.stats().streams, 0);
    }

    #[tokio::test]
    async fn busy_member_ends_the_stream_instead_of_the_watcher() {
        let (mut requests, mut responses) = open(&MemStore::default().hub());
        requests.send(create("busy", false)).await.unwrap();
        assert_eq!(responses.next().await.unwrap().unwrap_err().code(), tonic::Code::Unavailable);
    }

    #[tokio::test]
    async fn denied_watch_keeps_stream_open() {
        let hub = MemStore::default().hub();
        let (mut requests, mut responses) = open(&hub);
        for (key, watch_id) in [("secret", -1), ("k", 0)] {
            requests.send(create(key, false)).await.unwrap();
            let response = responses.next().await.unwrap().unwrap();
            let denied = watch_id == -1;
            assert_eq!((response.created, response.canceled), (true, denied));
            assert_eq!(response.watch_id, watch_id);
            let reason = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
            assert_eq!(response.cancel_reason, if denied { reason } else { "" });
        }
        assert_eq!(hub.stats().watchers, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_watcher_gets_progress_each_interval() {
        let memory = MemStore::default();
        let hub = memory.hub();
        let (mut requests, mut responses) = open(&hub);
        requests.send(create("k", true)).await.unwrap();
        let start = Instant::now();
        assert!(responses.next().await.unwrap().unwrap().created);
        put(&memory, &hub, "other");
        for minutes in [10, 20] {
            let progress = responses.next().await.unwrap().unwrap();
            assert_eq!((progress.watch_id, progress.events.len()), (0, 0));
            assert_eq!(progress.header.unwrap().revision, 2);
            assert_eq!(start.elapsed(), Duration::from_secs(minutes * 60));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn progress_jitter_is_below_10_percent() {
        let period = Duration::from_secs(600);
        let periods: Vec<Duration> = (0..16).map(|nth| interval(period, nth).period()).collect();
        assert!(periods.is_sorted_by(|prev, next| prev < next));
        assert!(periods[15] < period * 11 / 10);
        assert_eq!(interval(period, 16).period(), period);
    }
}
