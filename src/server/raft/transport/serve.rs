//! Server side of the transport: one loop per lane, each owning its connection.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Duration, Interval, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    Arriving, Handler, SnapshotError,
    control::OPEN_REQUESTS,
    handshake::{Hello, Lane},
    replication::{WINDOW_MESSAGES, ends_stream, frame_id, split_id},
    snapshot::next,
    wire::{Error, Reader, Terms, Wire, quarters},
};
use crate::raft::message::{
    AppendReply, AppendRequest, Failed, Message, Reply, Request, SnapshotEnd, SnapshotPart,
    SnapshotStart,
};
use base::types::MemberId;

/// Chunks buffered ahead of disk writes.
const QUEUED_CHUNKS: usize = 4;

/// How long to drain in-flight data after a failed snapshot. Closing earlier could lose the reply.
const LINGER: Duration = Duration::from_secs(5);

/// Serves a connection until it closes, and returns the reason.
pub(super) async fn run(
    hello: &Hello,
    wire: Wire,
    handler: Arc<dyn Handler>,
    terms: Terms,
) -> Error {
    let served = match hello.lane {
        Lane::Urgent => urgent(hello.member, wire, handler, terms).await,
        Lane::Replication => replication(hello.member, wire, handler).await,
        Lane::Snapshot => snapshot(hello.member, wire, handler, terms).await,
    };
    served.err().unwrap_or(Error::Closed)
}

/// Serves the control lane. Handlers run concurrently, and replies are sent in completion order.
async fn urgent(
    from: MemberId,
    wire: Wire,
    handler: Arc<dyn Handler>,
    terms: Terms,
) -> Result<(), Error> {
    let Wire { mut reader, mut writer } = wire;
    let mut handlers = JoinSet::new();
    loop {
        tokio::select! {
            received = reader.next(), if writer.has_room() => match received? {
                (id, Message::Ping) => writer.put(id, &Message::Pong),
                (id, Message::Request(_)) if handlers.len() >= OPEN_REQUESTS => {
                    let failed = Failed("too many requests at a time".to_owned());
                    writer.put(id, &Message::Reply(Reply::Failed(failed)));
                }
                (id, Message::Request(request)) => {
                    let handler = Arc::clone(&handler);
                    handlers.spawn(async move {
                        let reply = handler.answer(from, request).await;
                        (id, reply.unwrap_or_else(Reply::Failed))
                    });
                }
                (_, message) => return Err(Error::Misplaced(message.kind())),
            },
            Some(handled) = handlers.join_next(), if writer.has_room() => {
                // A panic exits the process, so a join error means the handler was aborted.
                let Ok((id, reply)) = handled else { continue };
                writer.put(id, &Message::Reply(within(terms.payload_bytes_max, reply)));
            }
            drained = writer.drain(), if writer.has_output() => drained?,
        }
    }
}

/// Replaces an oversized reply with an error, so that only the request fails, not the connection.
fn within(payload_bytes_max: usize, reply: Reply) -> Reply {
    let bytes = reply.bytes();
    if bytes <= payload_bytes_max {
        return reply;
    }
    Reply::Failed(Failed(format!("reply of {bytes} bytes is too large")))
}

/// Serves the replication lane: one stream at a time, with replies in order.
async fn replication(from: MemberId, wire: Wire, handler: Arc<dyn Handler>) -> Result<(), Error> {
    let Wire { mut reader, mut writer } = wire;
    let (reply_sender, mut replies) = mpsc::channel(WINDOW_MESSAGES);
    let mut streams = JoinSet::new(); // the current stream, and briefly the previous one
    let mut current: Option<(u32, mpsc::Sender<AppendRequest>)> = None;
    loop {
        tokio::select! {
            received = reader.next() => match received? {
                (id, Message::Request(Request::Append(request))) => {
                    let (number, _) = split_id(id);
                    let requests = match current.take() {
                        Some((known, requests)) if known == number => requests,
                        _ => {
                            streams.abort_all();
                            let (requests, receiver) = mpsc::channel(WINDOW_MESSAGES);
                            let (handler, replies) = (Arc::clone(&handler), reply_sender.clone());
                            streams.spawn(answer_stream(handler, from, number, receiver, replies));
                            requests
                        }
                    };
                    if let Err(mpsc::error::TrySendError::Full(_)) = requests.try_send(request) {
                        return Err(Error::Window);
                    } // if the stream is closed, the sender finds out from the replies
                    current = Some((number, requests));
                }
                (id, Message::Ping) => writer.put(id, &Message::Pong),
                (_, message) => return Err(Error::Misplaced(message.kind())),
            },
            Some((id, reply)) = replies.recv(), if writer.has_room() => {
                writer.put(id, &Message::Reply(reply));
                while writer.has_room() && let Ok((id, reply)) = replies.try_recv() {
                    writer.put(id, &Message::Reply(reply));
                }
            }
            drained = writer.drain(), if writer.has_output() => drained?,
            Some(_) = streams.join_next() => (), // reap a finished stream
        }
    }
}

async fn answer_stream(
    handler: Arc<dyn Handler>,
    from: MemberId,
    number: u32,
    requests: mpsc::Receiver<AppendRequest>,
    replies: mpsc::Sender<(u64, Reply)>,
) {
    let mut answers = handler.append_stream(from, ReceiverStream::new(requests));
    let mut request = 0;
    let failed = loop {
        let answer = answers.next().await;
        let reply: AppendReply = match answer {
            Some(Ok(reply)) => reply,
            Some(Err(failed)) => break failed,
            None => break Failed("the follower ended the stream".to_owned()),
        };
        let is_last = ends_stream(&reply);
        if replies.send((frame_id(number, request), Reply::Append(reply))).await.is_err() || is_last
        {
            return;
        }
        request = request.wrapping_add(1);
    };
    // Fails only if the connection is already closed.
    let _ = replies.send((frame_id(number, request), Reply::Failed(failed))).await;
}

/// Receives one snapshot and closes the connection. Sends periodic keepalives meanwhile.
async fn snapshot(
    from: MemberId,
    wire: Wire,
    handler: Arc<dyn Handler>,
    terms: Terms,
) -> Result<(), Error> {
    let Wire { mut reader, mut writer } = wire;
    let mut silence = quarters(terms.dead_after);
    let (name, start): (u64, SnapshotStart) = match next(&mut reader, &mut silence).await? {
        (name, Message::Snapshot(SnapshotPart::Start(start))) => (name, start),
        (_, message) => return Err(Error::Misplaced(message.kind())),
    };
    let (chunk_sender, chunks) = mpsc::channel(QUEUED_CHUNKS);
    let mut fell_silent = false;
    let receive = async {
        fell_silent = receive(&mut reader, &mut silence, chunk_sender).await;
        std::future::pending::<()>().await;
    };
    let (held, told) = oneshot::channel();
    let beat = async {
        if name != 0 {
            // If the handler fails first, send empty progress; the reply carries the error.
            let held = told.await.unwrap_or_default();
            writer.put(0, &Message::Snapshot(SnapshotPart::Held(held)));
        }
        let mut beats = quarters(terms.dead_after);
        loop {
            beats.tick().await;
            writer.put(0, &Message::Pong);
            if let Err(error) = writer.drain().await {
                break error;
            }
        }
    };
    let arriving = Arriving { start, name, held, chunks: ReceiverStream::new(chunks) };
    let reply = tokio::select! {
        reply = handler.snapshot(from, arriving) => reply,
        () = receive => return Err(Error::Closed), // `receive` never completes
        error = beat => return Err(error.into()),
    };
    if fell_silent {
        // Close without replying. An error reply would make the sender discard the snapshot,
        // whereas a closed connection makes it resume.
        return Err(Error::Silent);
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
    silence: &mut Interval,
    chunks: mpsc::Sender<Result<Bytes, SnapshotError>>,
) -> bool {
    let mut found = SnapshotEnd::default();
    let error = loop {
        let part = match next(reader, silence).await {
            Ok((_, Message::Snapshot(part))) => part,
            Ok((_, Message::Pong)) => continue,
            Ok((_, message)) => {
                break SnapshotError::Interrupted(Error::Misplaced(message.kind()).to_string());
            }
            Err(Error::Silent) => break SnapshotError::TimedOut,
            Err(error) => break SnapshotError::Interrupted(error.to_string()),
        };
        match part {
            SnapshotPart::Chunk(chunk) => {
                found.add(&chunk);
                if chunks.send(Ok(chunk)).await.is_err() {
                    return false;
                }
            }
            SnapshotPart::End(end) if end == found => return false,
            SnapshotPart::End(_) => break SnapshotError::Incomplete,
            SnapshotPart::Start(_) | SnapshotPart::Held(_) => {
                break SnapshotError::Interrupted("duplicate snapshot start".to_owned());
            }
        }
    };
    let fell_silent = error == SnapshotError::TimedOut;
    // The handler may already have failed for another reason.
    chunks.send(Err(error)).await.is_ok() && fell_silent
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use futures::{future::BoxFuture, stream::BoxStream};

    use super::*;
    use crate::raft::{
        message::{SnapshotHeld, SnapshotReply},
        transport::AppendRequests,
    };
    use base::{proto::etcdserverpb::Member, types::Vote};

    const TERMS: Terms =
        Terms { group: 0, payload_bytes_max: 1 << 20, dead_after: Duration::from_secs(1) };

    fn wires() -> (Wire, Wire) {
        let (near, far) = tokio::io::duplex(1 << 10);
        let wire = |stream| Wire::new(Box::new(stream), BytesMut::new(), TERMS);
        (wire(near), wire(far))
    }

    /// A handler that only accepts snapshots.
    struct Taker;

    impl Handler for Taker {
        fn answer(&self, _: MemberId, _: Request) -> BoxFuture<'_, Result<Reply, Failed>> {
            unreachable!()
        }

        fn append_stream(
            &self,
            _: MemberId,
            _: AppendRequests,
        ) -> BoxStream<'_, Result<AppendReply, Failed>> {
            unreachable!()
        }

        fn snapshot(
            &self,
            _: MemberId,
            arriving: Arriving,
        ) -> BoxFuture<'_, Result<SnapshotReply, Failed>> {
            Box::pin(async move {
                let Arriving { start, held, mut chunks, .. } = arriving;
                held.send(SnapshotHeld::default()).unwrap();
                while let Some(chunk) = chunks.next().await {
                    chunk.map_err(|error| Failed(error.to_string()))?;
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
    async fn a_sender_that_fell_silent_is_not_told_that_its_snapshot_failed() {
        let (near, mut far) = wires();
        let vote = Vote { term: 1, node: 1, committed: true };
        let start = SnapshotStart { vote, last: None, meta: Bytes::new() };
        far.writer.put(7, &Message::Snapshot(SnapshotPart::Start(start)));
        far.writer.drain().await.unwrap();
        let told = async {
            loop {
                match far.reader.next().await {
                    Ok((_, Message::Reply(reply))) => break Some(reply),
                    Ok(_) => (),
                    Err(_) => break None,
                }
            }
        };
        let receiving = snapshot(MemberId(2), near, Arc::new(Taker), TERMS);
        let (end, told) = tokio::join!(receiving, told);
        assert_eq!(told, None);
        assert!(matches!(end, Err(Error::Silent)), "{end:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_sender_of_which_nothing_is_heard_is_given_up() {
        let (mut near, mut far) = wires();
        let (chunks, mut received) = mpsc::channel(QUEUED_CHUNKS);
        let sender = async {
            let mut beats = quarters(TERMS.dead_after);
            for _ in 0..100 {
                beats.tick().await;
                far.writer.put(0, &Message::Pong);
                far.writer.drain().await.unwrap();
            }
        };
        let begin = tokio::time::Instant::now();
        let mut silence = quarters(TERMS.dead_after);
        tokio::join!(receive(&mut near.reader, &mut silence, chunks), sender);
        assert_eq!(received.recv().await, Some(Err(SnapshotError::TimedOut)));
        let took = begin.elapsed();
        let heard = Duration::from_secs(25);
        assert!((heard + Duration::from_secs(4)..heard + Duration::from_secs(5)).contains(&took));
    }
}
