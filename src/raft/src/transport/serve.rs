//! Server side of the transport: one loop per lane, each owning its connection.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use futures::{
    StreamExt,
    stream::{BoxStream, FuturesUnordered},
};
use tokio::{
    sync::{
        mpsc::{self, error::TrySendError},
        oneshot,
    },
    time::{Duration, Instant, Interval, Sleep, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    Handler, IncomingSnapshot, SnapshotError,
    control::INFLIGHT_MAX,
    handshake::{Hello, Lane},
    replication::{WINDOW_MESSAGES, ends_stream, frame_id, split_id},
    rtt::IdleTimeout,
    snapshot::read_message,
    wire::{ConnectionConfig, Error, Reader, Wire, Writer, quarter_ticker},
};
use crate::message::{
    AppendReply, AppendRequest, Message, RemoteError, Reply, Request, SnapshotEnd, SnapshotPart,
    SnapshotStart,
};
use orrery_types::MemberId;

/// Chunks buffered ahead of disk writes.
const QUEUED_CHUNKS: usize = 4;

/// How long to drain in-flight data after a failed snapshot. Closing earlier could lose the reply.
const LINGER: Duration = Duration::from_secs(5);

/// Serves a connection until it closes, and returns the reason.
pub(super) async fn run(
    hello: &Hello,
    wire: Wire,
    handler: Arc<dyn Handler>,
    config: ConnectionConfig,
    idle: &IdleTimeout,
) -> Error {
    let result = match hello.lane {
        Lane::Control => control(hello.member, wire, &*handler, config, idle).await,
        Lane::Replication => replication(hello.member, wire, &*handler, idle).await,
        Lane::Snapshot => snapshot(hello.member, wire, handler, config).await,
    };
    result.err().unwrap_or(Error::Closed)
}

/// Serves the control lane. Handlers run concurrently, and replies are sent in completion order.
pub(super) async fn control(
    from: MemberId,
    wire: Wire,
    handler: &dyn Handler,
    config: ConnectionConfig,
    idle: &IdleTimeout,
) -> Result<(), Error> {
    let Wire { mut reader, mut writer } = wire;
    let mut handlers = FuturesUnordered::new();
    let mut delay = ReplyDelay::new(idle);
    loop {
        tokio::select! {
            received = reader.next(), if writer.has_capacity() => match received? {
                (id, Message::Ping) => writer.put(id, &Message::Pong),
                (id, Message::Request(_)) if handlers.len() >= INFLIGHT_MAX => {
                    let failed = RemoteError("too many requests at a time".to_owned());
                    writer.put(id, &Message::Reply(Reply::Failed(failed)));
                }
                (id, Message::Request(request)) => {
                    handlers.push(async move {
                        let reply = handler.handle(from, request).await;
                        (id, reply.unwrap_or_else(Reply::Failed))
                    });
                }
                (_, message) => return Err(Error::Unexpected(message.kind())),
            },
            // Handlers may hold locks, so they run even while the peer does not read. Their number
            // bounds the write buffer.
            Some((id, reply)) = handlers.next() => {
                let reply = limit_size(config.payload_bytes_max, reply);
                if handler.can_delay(&reply) {
                    delay.put(&mut writer, id, reply);
                } else {
                    writer.put(id, &Message::Reply(reply));
                }
            }
            () = &mut delay.timer, if writer.is_delaying() => writer.end_delay(),
            drained = writer.drain(), if writer.has_output() => drained?,
        }
    }
}

/// Limits the delay of replies to about a quarter of the idle timeout.
struct ReplyDelay<'a> {
    idle: &'a IdleTimeout,
    timer: Pin<Box<Sleep>>,
}

impl<'a> ReplyDelay<'a> {
    fn new(idle: &'a IdleTimeout) -> Self {
        ReplyDelay { idle, timer: Box::pin(sleep_until(Instant::now())) }
    }

    fn put(&mut self, writer: &mut Writer, id: u64, reply: Reply) {
        if !writer.is_delaying() {
            self.timer.as_mut().reset(self.idle.next_tick());
        }
        writer.put_delayed(id, &Message::Reply(reply));
    }
}

/// Replaces an oversized reply with an error, so that only the request fails, not the connection.
fn limit_size(payload_bytes_max: usize, reply: Reply) -> Reply {
    let bytes = reply.bytes();
    if bytes <= payload_bytes_max {
        return reply;
    }
    Reply::Failed(RemoteError(format!("reply of {bytes} bytes is too large")))
}

/// Serves the replication lane: one stream at a time, with replies in order.
async fn replication(
    from: MemberId,
    wire: Wire,
    handler: &dyn Handler,
    idle: &IdleTimeout,
) -> Result<(), Error> {
    let Wire { mut reader, mut writer } = wire;
    let mut current: Option<AppendStream<'_>> = None;
    let mut delay = ReplyDelay::new(idle);
    let mut acknowledged = None;
    loop {
        tokio::select! {
            // Replies that are ready together share a write. The window bounds their number.
            biased;
            (id, reply) = next_reply(&mut current), if writer.has_capacity() => {
                // A request that only carries the commit index repeats the previous reply.
                let latest = Some((split_id(id).0, reply.clone()));
                if latest == acknowledged {
                    delay.put(&mut writer, id, reply);
                } else {
                    writer.put(id, &Message::Reply(reply));
                }
                acknowledged = latest;
            }
            () = &mut delay.timer, if writer.is_delaying() => writer.end_delay(),
            drained = writer.drain(), if writer.has_output() => drained?,
            received = reader.next() => match received? {
                (id, Message::Request(Request::Append(request))) => {
                    let (id, _) = split_id(id);
                    current.take_if(|stream| stream.id != id);
                    let open = || AppendStream::new(handler, from, id);
                    let stream = current.get_or_insert_with(open);
                    if let Err(TrySendError::Full(_)) = stream.requests.try_send(request) {
                        return Err(Error::WindowExceeded);
                    } // if the stream is closed, the sender finds out from the replies
                }
                (id, Message::Ping) => writer.put(id, &Message::Pong),
                (_, message) => return Err(Error::Unexpected(message.kind())),
            },
        }
    }
}

/// The latest append stream of a connection.
struct AppendStream<'a> {
    id: u32,
    requests: mpsc::Sender<AppendRequest>,
    /// `None` after the last reply.
    replies: Option<BoxStream<'a, Result<AppendReply, RemoteError>>>,
    /// Sequence number of the next reply.
    next_reply: u32,
}

impl<'a> AppendStream<'a> {
    fn new(handler: &'a dyn Handler, from: MemberId, id: u32) -> Self {
        let (requests, rx) = mpsc::channel(WINDOW_MESSAGES);
        let replies = Some(handler.append_stream(from, ReceiverStream::new(rx)));
        AppendStream { id, requests, replies, next_reply: 0 }
    }
}

/// Waits for the next reply, and returns it with its frame id. Cancel-safe.
async fn next_reply(stream: &mut Option<AppendStream<'_>>) -> (u64, Reply) {
    let Some(stream) = stream else { return std::future::pending().await };
    let Some(replies) = &mut stream.replies else { return std::future::pending().await };
    let ended = || Err(RemoteError("the follower ended the stream".to_owned()));
    let reply = replies.next().await.unwrap_or_else(ended);
    if reply.as_ref().map_or(true, ends_stream) {
        stream.replies = None;
    }
    let id = frame_id(stream.id, stream.next_reply);
    stream.next_reply = stream.next_reply.wrapping_add(1);
    (id, reply.map_or_else(Reply::Failed, Reply::Append))
}

/// Receives one snapshot and closes the connection. Sends periodic keepalives meanwhile.
async fn snapshot(
    from: MemberId,
    wire: Wire,
    handler: Arc<dyn Handler>,
    config: ConnectionConfig,
) -> Result<(), Error> {
    let Wire { mut reader, mut writer } = wire;
    let mut ticks = quarter_ticker(config.dead_after);
    let (id, start): (u64, SnapshotStart) = match read_message(&mut reader, &mut ticks).await? {
        (id, Message::Snapshot(SnapshotPart::Start(start))) => (id, start),
        (_, message) => return Err(Error::Unexpected(message.kind())),
    };
    let (chunk_sender, chunks) = mpsc::channel(QUEUED_CHUNKS);
    let mut timed_out = false;
    let receive = async {
        timed_out = receive(&mut reader, &mut ticks, chunk_sender).await;
        std::future::pending::<()>().await;
    };
    let (progress, progress_rx) = oneshot::channel();
    let keepalive = async {
        if id != 0 {
            // If the handler fails first, send empty progress; the reply carries the error.
            let progress = progress_rx.await.unwrap_or_default();
            writer.put(0, &Message::Snapshot(SnapshotPart::Progress(progress)));
        }
        let mut interval = quarter_ticker(config.dead_after);
        loop {
            interval.tick().await;
            writer.put(0, &Message::Pong);
            if let Err(error) = writer.drain().await {
                break error;
            }
        }
    };
    let transfer = IncomingSnapshot { start, id, progress, chunks: ReceiverStream::new(chunks) };
    let reply = tokio::select! {
        reply = handler.snapshot(from, transfer) => reply,
        () = receive => return Err(Error::Closed), // `receive` never completes
        error = keepalive => return Err(error.into()),
    };
    if timed_out {
        // Close without replying. An error reply would make the sender discard the snapshot,
        // whereas a closed connection makes it resume.
        return Err(Error::IdleTimeout);
    }
    let reply = reply.map_or_else(Reply::Failed, Reply::Snapshot);
    writer.put(0, &Message::Reply(reply));
    writer.finish().await?;
    let linger = async { while reader.next().await.is_ok() {} };
    let _ = timeout(LINGER, linger).await;
    Ok(())
}

/// Forwards chunks to the handler until the end marker, which it verifies, or until the handler
/// stops reading. Returns whether a sender timeout was reported to the handler.
async fn receive(
    reader: &mut Reader,
    ticks: &mut Interval,
    chunks: mpsc::Sender<Result<Bytes, SnapshotError>>,
) -> bool {
    let mut totals = SnapshotEnd::default();
    let error = loop {
        let part = match read_message(reader, ticks).await {
            Ok((_, Message::Snapshot(part))) => part,
            Ok((_, Message::Pong)) => continue,
            Ok((_, message)) => {
                break SnapshotError::Interrupted(Error::Unexpected(message.kind()).to_string());
            }
            Err(Error::IdleTimeout) => break SnapshotError::TimedOut,
            Err(error) => break SnapshotError::Interrupted(error.to_string()),
        };
        match part {
            SnapshotPart::Chunk(chunk) => {
                totals.add(&chunk);
                if chunks.send(Ok(chunk)).await.is_err() {
                    return false;
                }
            }
            SnapshotPart::End(end) if end == totals => return false,
            SnapshotPart::End(_) => break SnapshotError::Incomplete,
            SnapshotPart::Start(_) | SnapshotPart::Progress(_) => {
                break SnapshotError::Interrupted("duplicate snapshot start".to_owned());
            }
        }
    };
    let timed_out = error == SnapshotError::TimedOut;
    // The handler may already have failed for another reason.
    chunks.send(Err(error)).await.is_ok() && timed_out
}

#[cfg(test)]
mod tests {
    use futures::{future::BoxFuture, stream::BoxStream};

    use super::*;
    use crate::{
        message::{SnapshotProgress, SnapshotReply},
        transport::{
            AppendRequests,
            tests::{CONFIG, VOTE, wire_pair},
        },
    };
    use orrery_proto::etcdserverpb::Member;

    /// A handler that only accepts snapshots.
    struct SnapshotSink;

    impl Handler for SnapshotSink {
        fn handle(&self, _: MemberId, _: Request) -> BoxFuture<'_, Result<Reply, RemoteError>> {
            unreachable!()
        }

        fn append_stream(
            &self,
            _: MemberId,
            _: AppendRequests,
        ) -> BoxStream<'_, Result<AppendReply, RemoteError>> {
            unreachable!()
        }

        fn snapshot(
            &self,
            _: MemberId,
            transfer: IncomingSnapshot,
        ) -> BoxFuture<'_, Result<SnapshotReply, RemoteError>> {
            Box::pin(async move {
                let IncomingSnapshot { start, progress, mut chunks, .. } = transfer;
                progress.send(SnapshotProgress::default()).unwrap();
                while let Some(chunk) = chunks.next().await {
                    chunk.map_err(|error| RemoteError(error.to_string()))?;
                }
                Ok(SnapshotReply { vote: start.vote })
            })
        }

        fn version(&self) -> String {
            unreachable!()
        }

        fn members(&self) -> Vec<Member> {
            unreachable!()
        }
    }

    /// The sender may only have been paused, or be behind a one-way partition.
    #[tokio::test(start_paused = true)]
    async fn sender_timeout_closes_without_error_reply() {
        let (local, mut remote) = wire_pair();
        let start = SnapshotStart { vote: VOTE, last: None, meta: Bytes::new() };
        remote.writer.put(7, &Message::Snapshot(SnapshotPart::Start(start)));
        remote.writer.drain().await.unwrap();
        let reply = async {
            loop {
                match remote.reader.next().await {
                    Ok((_, Message::Reply(reply))) => break Some(reply),
                    Ok(_) => (),
                    Err(_) => break None,
                }
            }
        };
        let receiving = snapshot(MemberId(2), local, Arc::new(SnapshotSink), CONFIG);
        let (end, reply) = tokio::join!(receiving, reply);
        assert_eq!(reply, None);
        assert!(matches!(end, Err(Error::IdleTimeout)), "{end:?}");
    }

    /// If the network drops only the sender's data, the receiver's keepalives keep the sender
    /// waiting. The receiver must time out as fast as a sender does: waiting 30 s for the next
    /// chunk leaves the member behind for that long.
    #[tokio::test(start_paused = true)]
    async fn idle_sender_times_out() {
        let (mut local, mut remote) = wire_pair();
        let (chunks, mut received) = mpsc::channel(QUEUED_CHUNKS);
        let sender = async {
            let mut interval = quarter_ticker(CONFIG.dead_after);
            for _ in 0..100 {
                interval.tick().await;
                remote.writer.put(0, &Message::Pong);
                remote.writer.drain().await.unwrap();
            }
        };
        let begin = tokio::time::Instant::now();
        let mut ticks = quarter_ticker(CONFIG.dead_after);
        tokio::join!(receive(&mut local.reader, &mut ticks, chunks), sender);
        assert_eq!(received.recv().await, Some(Err(SnapshotError::TimedOut)));
        let took = begin.elapsed();
        let active = Duration::from_secs(25);
        assert!((active + Duration::from_secs(4)..active + Duration::from_secs(5)).contains(&took));
    }
}
