//! Snapshot sender. Each transfer uses a dedicated connection and has no overall deadline.

use std::{io, pin::pin, time::Duration};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::time::{Interval, timeout};

use super::{
    PeerError,
    dial::{Dialer, bounded},
    wire::{self, Reader, Terms, Wire, Writer, quarters},
};
use crate::raft::message::{
    Message, Reply, SnapshotEnd, SnapshotHeld, SnapshotPart, SnapshotReply, SnapshotStart,
};

/// Timeout for the receiver to accept the next chunk. Writing a chunk takes far less, even on a
/// busy disk.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for the receiver to verify and open the snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Number of missed keepalives after which either side aborts the transfer. Both sides send 4 per
/// `dead_after` regardless of disk progress, because a network can fail in one direction only.
/// Snapshots are expensive, so the limit is higher than on other connections. As on the control
/// lane, ticks are counted rather than elapsed time.
const SILENT_BEATS: u32 = 16;

/// The sender's ID for a snapshot (0 for none) and the start message.
type Named = (u64, SnapshotStart);

/// Sends the part of the snapshot that the receiver lacks and waits for the reply.
pub(super) async fn send<S>(
    dialer: &Dialer,
    (name, start): Named,
    chunks: impl FnOnce(SnapshotHeld) -> S + Send,
) -> Result<SnapshotReply, PeerError>
where
    S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
{
    let snapshot_index = start.last.as_ref().map(|last| last.index);
    let wire = dialer.dial().await?;
    tracing::info!(member = %dialer.target, index = snapshot_index, "sending a snapshot");
    let reply = send_over(wire, dialer.terms, (name, start), chunks).await?;
    tracing::info!(snapshot_index, remote_peer_id = %dialer.target, "sent database snapshot");
    Ok(reply)
}

async fn send_over<S>(
    wire: Wire,
    terms: Terms,
    (name, start): Named,
    chunks: impl FnOnce(SnapshotHeld) -> S + Send,
) -> Result<SnapshotReply, PeerError>
where
    S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
{
    let Wire { mut reader, mut writer } = wire;
    send_part(&mut writer, name, SnapshotPart::Start(start), terms.payload_bytes_max).await?;
    let held = match name {
        0 => SnapshotHeld::default(),
        _ => match first_answer(&mut reader, terms.dead_after).await? {
            Message::Snapshot(SnapshotPart::Held(held)) => held,
            Message::Reply(Reply::Failed(failed)) => return Err(PeerError::Failed(failed)),
            // An older release cannot resume and only sends a keepalive.
            _ => SnapshotHeld::default(),
        },
    };
    let chunks = chunks(held);
    let mut reply = pin!(read_reply(&mut reader, terms.dead_after));
    tokio::select! {
        // An early reply means that the receiver aborted.
        reply = &mut reply => return reply,
        sent = send_parts(&mut writer, terms, chunks) => sent?,
    }
    timeout(INSTALL_TIMEOUT, reply).await.unwrap_or(Err(PeerError::TimedOut))
}

async fn first_answer(reader: &mut Reader, dead_after: Duration) -> Result<Message, PeerError> {
    let first = next(reader, &mut quarters(dead_after)).await.map(|(_, message)| message);
    first.map_err(|error| match error {
        wire::Error::Silent => PeerError::TimedOut,
        _ => PeerError::Disconnected,
    })
}

async fn send_parts(
    writer: &mut Writer,
    terms: Terms,
    mut chunks: impl Stream<Item = io::Result<Bytes>> + Send + Unpin,
) -> Result<(), PeerError> {
    let mut beats = quarters(terms.dead_after);
    let mut end = SnapshotEnd::default();
    loop {
        let chunk = loop {
            tokio::select! {
                chunk = chunks.next() => break chunk,
                _ = beats.tick() => {
                    writer.put(0, &Message::Pong);
                    drain(writer).await?;
                }
            }
        };
        let Some(chunk) = chunk else { break };
        let chunk = chunk.map_err(|error| PeerError::Source(error.to_string()))?;
        end.add(&chunk);
        send_part(writer, 0, SnapshotPart::Chunk(chunk), terms.payload_bytes_max).await?;
    }
    send_part(writer, 0, SnapshotPart::End(end), terms.payload_bytes_max).await
}

async fn send_part(
    writer: &mut Writer,
    frame_id: u64,
    part: SnapshotPart,
    payload_bytes_max: usize,
) -> Result<(), PeerError> {
    let message = Message::Snapshot(part);
    if message.bytes() > payload_bytes_max {
        return Err(PeerError::TooLarge { bytes: message.bytes(), maximum: payload_bytes_max });
    }
    writer.put(frame_id, &message);
    drain(writer).await
}

async fn drain(writer: &mut Writer) -> Result<(), PeerError> {
    let drained = bounded(PROGRESS_TIMEOUT, writer.drain()).await;
    drained.map_err(|error| match error.kind() {
        io::ErrorKind::TimedOut => PeerError::TimedOut,
        _ => PeerError::Disconnected,
    })
}

async fn read_reply(reader: &mut Reader, dead_after: Duration) -> Result<SnapshotReply, PeerError> {
    let mut beats = quarters(dead_after);
    let unexpected = loop {
        match next(reader, &mut beats).await.map(|(_, message)| message) {
            Ok(Message::Pong) => (),
            Ok(Message::Reply(Reply::Snapshot(reply))) => return Ok(reply),
            Ok(Message::Reply(Reply::Failed(failed))) => return Err(PeerError::Failed(failed)),
            Ok(message) => break wire::Error::Misplaced(message.kind()),
            Err(wire::Error::Silent) => return Err(PeerError::TimedOut),
            Err(error) => break error,
        }
    };
    tracing::debug!("no reply to a snapshot: {unexpected}");
    Err(PeerError::Disconnected)
}

/// Returns the peer's next message and its frame ID. Fails after too many missed keepalives.
pub(super) async fn next(
    reader: &mut Reader,
    beats: &mut Interval,
) -> Result<(u64, Message), wire::Error> {
    let mut missed = 0;
    while missed <= SILENT_BEATS {
        tokio::select! {
            received = reader.next() => return received,
            _ = beats.tick() => missed += 1,
        }
    }
    Err(wire::Error::Silent)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use futures::stream;

    use super::*;
    use base::types::Vote;

    const TERMS: Terms =
        Terms { group: 0, payload_bytes_max: 1 << 20, dead_after: Duration::from_secs(1) };

    const VOTE: Vote = Vote { term: 1, node: 1, committed: true };

    fn start() -> Named {
        (0, SnapshotStart { vote: VOTE, last: None, meta: Bytes::new() })
    }

    fn wires() -> (Wire, Wire) {
        let (near, far) = tokio::io::duplex(1 << 10);
        let wire = |stream| Wire::new(Box::new(stream), BytesMut::new(), TERMS);
        (wire(near), wire(far))
    }

    fn chunks(count: usize) -> impl Stream<Item = io::Result<Bytes>> + Unpin {
        stream::iter((0..count).map(|_| Ok(Bytes::from_static(&[7; 512]))))
    }

    #[tokio::test(start_paused = true)]
    async fn a_receiver_of_which_nothing_is_heard_is_given_up_while_sending_and_afterwards() {
        for count in [0, 100] {
            let (near, _far) = wires();
            let begin = tokio::time::Instant::now();
            let sent = send_over(near, TERMS, start(), |_| chunks(count)).await;
            assert_eq!(sent, Err(PeerError::TimedOut));
            assert_eq!(begin.elapsed(), Duration::from_secs(4));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_sender_says_that_it_is_there_while_it_reads() {
        let (near, mut far) = wires();
        let reading = Duration::from_secs(60);
        let slow = stream::once(tokio::time::sleep(reading)).map(|()| Ok(Bytes::new()));
        let heard = async {
            let mut beats = 0;
            loop {
                match far.reader.next().await.unwrap().1 {
                    Message::Pong => beats += 1,
                    Message::Snapshot(SnapshotPart::End(_)) => break beats,
                    _ => (),
                }
                far.writer.put(0, &Message::Pong);
                far.writer.drain().await.unwrap();
            }
        };
        let sending = send_over(near, TERMS, start(), |_| Box::pin(slow));
        let beats = tokio::select! {
            sent = sending => panic!("unexpected reply: {sent:?}"),
            beats = heard => beats,
        };
        assert!((235..=245).contains(&beats), "{beats} in a minute");
    }

    #[tokio::test(start_paused = true)]
    async fn a_receiver_that_is_there_may_take_its_time() {
        let (near, mut far) = wires();
        let install = async {
            let mut beats = quarters(TERMS.dead_after);
            for _ in 0..100 {
                beats.tick().await;
                far.writer.put(0, &Message::Pong);
                far.writer.drain().await.unwrap();
            }
            far.writer.put(0, &Message::Reply(Reply::Snapshot(SnapshotReply { vote: VOTE })));
            far.writer.drain().await.unwrap();
            std::future::pending::<()>().await;
        };
        let sent = tokio::select! {
            sent = send_over(near, TERMS, start(), |_| chunks(0)) => sent,
            () = install => unreachable!("receiver never returns"),
        };
        assert_eq!(sent, Ok(SnapshotReply { vote: VOTE }));
    }

    /// The receiver reports its resume point; an older release only sends a keepalive.
    #[tokio::test(start_paused = true)]
    async fn only_what_the_receiver_lacks_is_sent() {
        let held = SnapshotHeld { checksum: 7, last_key: Bytes::from_static(b"k") };
        let answers = [Message::Snapshot(SnapshotPart::Held(held.clone())), Message::Pong];
        for (answer, expected) in answers.iter().zip([held, SnapshotHeld::default()]) {
            let (near, mut far) = wires();
            let (name, start) = (9, start().1);
            let mut told = None;
            let sending = send_over(near, TERMS, (name, start), |held| {
                told = Some(held);
                chunks(0)
            });
            let receiving = async {
                let (id, first) = far.reader.next().await.unwrap();
                assert!(matches!(first, Message::Snapshot(SnapshotPart::Start(_))));
                assert_eq!(id, name);
                far.writer.put(0, answer);
                far.writer.put(0, &Message::Reply(Reply::Snapshot(SnapshotReply { vote: VOTE })));
                far.writer.drain().await.unwrap();
                far
            };
            let (sent, _far) = tokio::join!(sending, receiving);
            assert_eq!(sent, Ok(SnapshotReply { vote: VOTE }));
            assert_eq!(told, Some(expected));
        }
    }
}
