//! Slow work goes to a thread of its own, where it holds up no other request: reads, and the
//! encoding of large answers.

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
use tokio_util::task::AbortOnDropHandle;
use tonic::{Response, Status};

use crate::{
    grpc::status,
    mvcc,
    node::{self, Meter, measure, yield_cpu},
};

/// Bytes from which encoding an answer costs more than handing it to another thread.
const LARGE_BYTES: usize = 256 << 10;

/// How long the read of a page keeps its turn. One that takes longer waits for the disk, or walks
/// over much that it does not return, and must not hold up other lists.
const TURN_MAX: Duration = Duration::from_millis(5);

/// Turns to read a page, one for each core.
static TURNS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(thread::available_parallelism().map_or(1, usize::from)));

/// Runs a read on a thread of its own, where it holds up no other request.
///
/// Costs about ten microseconds, so reads of single keys do without. tokio limits the threads;
/// further reads wait their turn.
pub(crate) async fn aside<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, mvcc::Error> + Send + 'static,
) -> Result<T, Status> {
    let read = metered(read);
    match tokio::task::spawn_blocking(|| yield_cpu(read)).await {
        Ok(outcome) => Ok(outcome.map_err(node::Error::from)?),
        Err(_) => Err(status::read_panicked()),
    }
}

/// As [`aside`], for the next page of a long answer. Pages take turns: if all lists read at once,
/// all their pages would be sent at once, ahead of Raft's messages and of short answers.
pub(crate) async fn next_page<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, mvcc::Error> + Send + 'static,
) -> Result<T, Status> {
    let read = metered(read);
    // A task, since the caller is polled only while its client reads, and would keep the turn.
    let reading = tokio::spawn(async {
        let turn = TURNS.acquire().await;
        let mut reading = pin!(aside(read));
        let in_turn = timeout(TURN_MAX, &mut reading).await;
        drop(turn);
        match in_turn {
            Ok(page) => page,
            Err(_) => reading.await,
        }
    });
    AbortOnDropHandle::new(reading).await.map_err(|_| status::read_panicked())?
}

/// Lets a read count for the current request on whichever thread it runs.
fn metered<T>(read: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let meter = Meter::current();
    move || measure(meter.as_ref(), read)
}

/// Marks an answer for which [`encoded`] is worthwhile.
#[derive(Clone, Copy)]
struct Large;

/// Wraps the answer, and marks it if it is large.
pub(crate) fn answer<T: Message>(message: T) -> Response<T> {
    let is_large = message.encoded_len() > LARGE_BYTES;
    let mut response = Response::new(message);
    if is_large {
        response.extensions_mut().insert(Large);
    }
    response
}

/// Encodes the body of an answer on another thread if the answer is marked as large.
///
/// The calls of a connection are one task: those behind an answer of 50 MB would have to wait long.
pub(crate) fn encoded(response: axum::response::Response) -> axum::response::Response {
    if response.extensions().get::<Large>().is_none() {
        return response;
    }
    response.map(|mut body| {
        let frames = tokio::task::spawn_blocking(move || {
            let mut frames = Frames::new();
            let mut next = || {
                block_on(std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)))
            };
            while let Some(frame) = next() {
                frames.push(frame);
            }
            frames
        });
        Body::new(Encoded { coming: Some(frames), frames: Frames::new().into_iter() })
    })
}

type Frames = Vec<Result<Frame<Bytes>, axum::Error>>;

/// A body whose frames all come at once.
struct Encoded {
    /// `None` once the frames are there.
    coming: Option<JoinHandle<Frames>>,
    frames: <Frames as IntoIterator>::IntoIter,
}

impl HttpBody for Encoded {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(coming) = &mut self.coming {
            let frames = ready!(Pin::new(coming).poll(context));
            self.coming = None;
            self.frames = frames.map_err(axum::Error::new)?.into_iter();
        }
        Poll::Ready(self.frames.next())
    }

    fn is_end_stream(&self) -> bool {
        self.coming.is_none() && self.frames.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn frames(response: axum::response::Response) -> Vec<Bytes> {
        let (mut body, mut frames) = (response.into_body(), Vec::new());
        while let Some(frame) = std::future::poll_fn(|it| Pin::new(&mut body).poll_frame(it)).await
        {
            frames.extend(frame.unwrap().into_data().ok());
        }
        assert!(body.is_end_stream());
        frames
    }

    #[tokio::test]
    async fn pages_that_hang_or_are_not_taken_hold_up_no_other() {
        let (mut held, cores) = (Vec::new(), thread::available_parallelism().unwrap());
        for _ in 0..cores.get() {
            let (holding, until_dropped) = std::sync::mpsc::channel::<()>();
            let mut page = Box::pin(next_page(move || Ok(until_dropped.recv())));
            assert!(futures::poll!(&mut page).is_pending());
            held.push((holding, page));
        }
        let other = timeout(Duration::from_mins(1), next_page(|| Ok(7))).await;
        assert_eq!(other.unwrap().unwrap(), 7);
    }

    #[tokio::test]
    async fn an_answer_is_the_same_however_it_is_encoded() {
        let text = "x".repeat(LARGE_BYTES + 1);
        for (text, is_large) in [("short", false), (text.as_str(), true)] {
            let marked = answer(text.to_owned());
            assert_eq!(marked.extensions().get::<Large>().is_some(), is_large);
            let mut response = axum::response::Response::new(Body::from(text.to_owned()));
            *response.extensions_mut() = marked.extensions().clone();
            assert_eq!(frames(encoded(response)).await.concat(), text.as_bytes());
        }
    }
}
