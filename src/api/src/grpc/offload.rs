//! Offloads slow reads and the encoding of large responses to the blocking pool, so that they do
//! not delay other requests.

use std::{
    pin::{Pin, pin},
    sync::LazyLock,
    task::{Context, Poll, ready},
    thread,
    time::Duration,
};

use axum::body::Body;
use futures::executor::block_on;
use hyper::body::{Body as HttpBody, Bytes, Frame};
use prost::Message;
use tokio::{sync::Semaphore, task::JoinHandle, time::timeout};
use tonic::{Response, Status};

use crate::grpc::status;
use orrery_requests::{Meter, in_turn, independently, measure, yielding};
use orrery_tables::mvcc;

/// Response size above which encoding costs more than a thread handoff.
const LARGE_BYTES: usize = 256 << 10;

/// Maximum time for which a page read holds its permit. A slower read is waiting for the disk or
/// skipping many rows, and must not delay other lists.
const PERMIT_HOLD_MAX: Duration = Duration::from_millis(5);

/// Permits for page reads, one per core.
static PAGE_PERMITS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(thread::available_parallelism().map_or(1, usize::from)));

/// Limits the scans of clients to half of tokio's blocking pool. Flushes and log reads need it too.
static SCAN_THREADS: Semaphore = Semaphore::const_new(256);

/// Runs `read` on the blocking pool, once fewer than [`SCAN_THREADS`] others do.
///
/// The handoff costs about 10 µs, so single-key reads usually run inline instead.
pub(crate) async fn offload<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, mvcc::Error> + Send + 'static,
) -> Result<T, Status> {
    holding(SCAN_THREADS.acquire().await, || in_turn(read)).await
}

/// Runs `read` on the blocking pool, and holds `permit` until it returns. A read keeps its thread
/// and its memory even if the call is cancelled.
pub(crate) async fn holding<T: Send + 'static>(
    permit: impl Send + 'static,
    read: impl FnOnce() -> Result<T, mvcc::Error> + Send + 'static,
) -> Result<T, Status> {
    let read = metered(read);
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        yielding(read)
    });
    match task.await {
        Ok(outcome) => Ok(outcome.map_err(orrery_requests::Error::from)?),
        Err(_) => Err(status::read_panicked()),
    }
}

/// Like [`offload`], for the next page of a large response, with limited concurrency. If all lists
/// read at once, all their pages would be sent ahead of Raft messages and small responses.
pub(crate) async fn next_page<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, mvcc::Error> + Send + 'static,
) -> Result<T, Status> {
    let read = metered(read);
    independently(async {
        let permit = PAGE_PERMITS.acquire().await;
        let mut pending = pin!(offload(read));
        let result = timeout(PERMIT_HOLD_MAX, &mut pending).await;
        drop(permit);
        match result {
            Ok(page) => page,
            Err(_) => pending.await,
        }
    })
    .await
}

/// Attributes the work of `read` to the current request, whichever thread runs it.
fn metered<T>(read: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let meter = Meter::current();
    move || measure(meter.as_ref(), read)
}

/// Response extension that selects a response for [`encode_large`].
#[derive(Clone)]
struct LargeResponse;

/// Wraps `message` in a response, which is marked if it is large.
pub(crate) fn respond<T: Message>(message: T) -> Response<T> {
    let is_large = message.encoded_len() > LARGE_BYTES;
    let mut response = Response::new(message);
    if is_large {
        response.extensions_mut().insert(LargeResponse);
    }
    response
}

/// Encodes the body on the blocking pool if the response is marked as large.
///
/// All RPCs of a connection share one task, which encoding a 50 MB response would stall.
pub(crate) fn encode_large(response: axum::response::Response) -> axum::response::Response {
    if response.extensions().get::<LargeResponse>().is_none() {
        return response;
    }
    response.map(|mut body| {
        let frames = tokio::task::spawn_blocking(move || {
            let mut frames = Frames::new();
            let mut next =
                || block_on(std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)));
            while let Some(frame) = next() {
                frames.push(frame);
            }
            frames
        });
        Body::new(EncodedBody { task: Some(frames), frames: Frames::new().into_iter() })
    })
}

type Frames = Vec<Result<Frame<Bytes>, axum::Error>>;

/// A body whose frames are all produced by one blocking task.
struct EncodedBody {
    /// `None` once the task has finished.
    task: Option<JoinHandle<Frames>>,
    frames: <Frames as IntoIterator>::IntoIter,
}

impl HttpBody for EncodedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(task) = &mut self.task {
            let frames = ready!(Pin::new(task).poll(cx));
            self.task = None;
            self.frames = frames.map_err(axum::Error::new)?.into_iter();
        }
        Poll::Ready(self.frames.next())
    }

    fn is_end_stream(&self) -> bool {
        self.task.is_none() && self.frames.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn frames(response: axum::response::Response) -> Vec<Bytes> {
        let (mut body, mut frames) = (response.into_body(), Vec::new());
        while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
        {
            frames.extend(frame.unwrap().into_data().ok());
        }
        assert!(body.is_end_stream());
        frames
    }

    #[tokio::test]
    async fn stuck_page_reads_do_not_block_others() {
        let (mut held, cores) = (Vec::new(), thread::available_parallelism().unwrap());
        for _ in 0..cores.get() {
            let (tx, rx) = std::sync::mpsc::channel::<()>();
            let mut page = Box::pin(next_page(move || Ok(rx.recv())));
            assert!(futures::poll!(&mut page).is_pending());
            held.push((tx, page));
        }
        let other = timeout(Duration::from_mins(1), next_page(|| Ok(7))).await;
        assert_eq!(other.unwrap().unwrap(), 7);
    }

    #[tokio::test]
    async fn scans_leave_threads_for_other_work() {
        let scan = |_| {
            let (release, released) = std::sync::mpsc::channel::<()>();
            (release, tokio::spawn(offload(move || Ok(released.recv()))))
        };
        let _blocked = Vec::from_iter((0..600).map(scan));
        let other = tokio::spawn(async { tokio::task::spawn_blocking(|| ()).await });
        timeout(Duration::from_mins(1), other).await.unwrap().unwrap().unwrap();
    }

    #[tokio::test]
    async fn offloaded_encoding_preserves_body() {
        let text = "x".repeat(LARGE_BYTES + 1);
        for (text, is_large) in [("short", false), (text.as_str(), true)] {
            let marked = respond(text.to_owned());
            assert_eq!(marked.extensions().get::<LargeResponse>().is_some(), is_large);
            let mut response = axum::response::Response::new(Body::from(text.to_owned()));
            *response.extensions_mut() = marked.extensions().clone();
            assert_eq!(frames(encode_large(response)).await.concat(), text.as_bytes());
        }
    }
}
