//! Snapshot sender. Each transfer uses a dedicated connection and has no overall deadline.

use std::{io, pin::pin, time::Duration};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::time::{Interval, timeout};

use super::{
    PeerError,
    dial::{Dialer, io_timeout},
    wire::{self, ConnectionConfig, Reader, Wire, Writer, quarter_ticker},
};
use crate::message::{
    Message, Reply, SnapshotEnd, SnapshotPart, SnapshotProgress, SnapshotReply, SnapshotStart,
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
const MISSED_KEEPALIVES_MAX: u32 = 16;

/// The sender's ID for a snapshot (0 for none) and the start message.
type SnapshotHeader = (u64, SnapshotStart);

/// Sends the part of the snapshot that the receiver lacks and waits for the reply.
pub(super) async fn send<S>(
    dialer: &Dialer,
    (id, start): SnapshotHeader,
    chunks: impl FnOnce(SnapshotProgress) -> S + Send,
) -> Result<SnapshotReply, PeerError>
where
    S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
{
    let snapshot_index = start.last.as_ref().map(|last| last.index);
    let wire = dialer.dial().await?;
    tracing::info!(member = %dialer.target, index = snapshot_index, "sending a snapshot");
    let reply = send_over(wire, dialer.config, (id, start), chunks).await?;
    tracing::info!(snapshot_index, remote_peer_id = %dialer.target, "sent database snapshot");
    Ok(reply)
}

async fn send_over<S>(
    wire: Wire,
    config: ConnectionConfig,
    (id, start): SnapshotHeader,
    chunks: impl FnOnce(SnapshotProgress) -> S + Send,
) -> Result<SnapshotReply, PeerError>
where
    S: Stream<Item = io::Result<Bytes>> + Send + Unpin,
{
    let Wire { mut reader, mut writer } = wire;
    send_part(&mut writer, id, SnapshotPart::Start(start), config.payload_bytes_max).await?;
    let resume = match id {
        0 => SnapshotProgress::default(),
        _ => match read_first(&mut reader, config.dead_after).await? {
            Message::Snapshot(SnapshotPart::Progress(resume)) => resume,
            Message::Reply(Reply::Failed(failed)) => return Err(PeerError::Failed(failed)),
            // The receiver is slow to answer, so the transfer starts over.
            _ => SnapshotProgress::default(),
        },
    };
    let chunks = chunks(resume);
    let mut reply = pin!(read_reply(&mut reader, config.dead_after));
    tokio::select! {
        // An early reply means that the receiver aborted.
        reply = &mut reply => return reply,
        sent = send_parts(&mut writer, config, chunks) => sent?,
    }
    timeout(INSTALL_TIMEOUT, reply).await.unwrap_or(Err(PeerError::TimedOut))
}

async fn read_first(reader: &mut Reader, dead_after: Duration) -> Result<Message, PeerError> {
    match read_message(reader, &mut quarter_ticker(dead_after)).await {
        Ok((_, message)) => Ok(message),
        Err(wire::Error::IdleTimeout) => Err(PeerError::TimedOut),
        Err(_) => Err(PeerError::Disconnected),
    }
}

async fn send_parts(
    writer: &mut Writer,
    config: ConnectionConfig,
    mut chunks: impl Stream<Item = io::Result<Bytes>> + Send + Unpin,
) -> Result<(), PeerError> {
    let mut ticker = quarter_ticker(config.dead_after);
    let mut end = SnapshotEnd::default();
    loop {
        let chunk = loop {
            tokio::select! {
                chunk = chunks.next() => break chunk,
                _ = ticker.tick() => {
                    writer.put(0, &Message::Pong);
                    drain(writer).await?;
                }
            }
        };
        let Some(chunk) = chunk else { break };
        let chunk = chunk.map_err(|error| PeerError::SnapshotRead(error.to_string()))?;
        end.add(&chunk);
        send_part(writer, 0, SnapshotPart::Chunk(chunk), config.payload_bytes_max).await?;
    }
    send_part(writer, 0, SnapshotPart::End(end), config.payload_bytes_max).await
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
    let drained = io_timeout(PROGRESS_TIMEOUT, writer.drain()).await;
    drained.map_err(|error| match error.kind() {
        io::ErrorKind::TimedOut => PeerError::TimedOut,
        _ => PeerError::Disconnected,
    })
}

async fn read_reply(reader: &mut Reader, dead_after: Duration) -> Result<SnapshotReply, PeerError> {
    let mut ticker = quarter_ticker(dead_after);
    let unexpected = loop {
        match read_message(reader, &mut ticker).await.map(|(_, message)| message) {
            Ok(Message::Pong) => (),
            Ok(Message::Reply(Reply::Snapshot(reply))) => return Ok(reply),
            Ok(Message::Reply(Reply::Failed(failed))) => return Err(PeerError::Failed(failed)),
            Ok(message) => break wire::Error::Unexpected(message.kind()),
            Err(wire::Error::IdleTimeout) => return Err(PeerError::TimedOut),
            Err(error) => break error,
        }
    };
    tracing::debug!("no reply to a snapshot: {unexpected}");
    Err(PeerError::Disconnected)
}

/// Returns the peer's next message and its frame ID. Fails after too many missed keepalives.
pub(super) async fn read_message(
    reader: &mut Reader,
    ticker: &mut Interval,
) -> Result<(u64, Message), wire::Error> {
    let mut missed = 0;
    while missed <= MISSED_KEEPALIVES_MAX {
        tokio::select! {
            received = reader.next() => return received,
            _ = ticker.tick() => missed += 1,
        }
    }
    Err(wire::Error::IdleTimeout)
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;
    use crate::transport::tests::{CONFIG, VOTE, wire_pair};

    const REPLY: SnapshotReply = SnapshotReply { vote: VOTE };

    fn start() -> SnapshotHeader {
        (0, SnapshotStart { vote: VOTE, last: None, meta: Bytes::new() })
    }

    fn chunks(count: usize) -> impl Stream<Item = io::Result<Bytes>> + Unpin {
        stream::iter((0..count).map(|_| Ok(Bytes::from_static(&[7; 512]))))
    }

    #[tokio::test(start_paused = true)]
    async fn times_out_on_unresponsive_receiver() {
        for count in [0, 100] {
            let (local, _remote) = wire_pair();
            let begin = tokio::time::Instant::now();
            let sent = send_over(local, CONFIG, start(), |_| chunks(count)).await;
            assert_eq!(sent, Err(PeerError::TimedOut));
            assert_eq!(begin.elapsed(), Duration::from_secs(4));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sends_keepalives_during_slow_read() {
        let (local, mut remote) = wire_pair();
        let read_time = Duration::from_secs(60);
        let slow = stream::once(tokio::time::sleep(read_time)).map(|()| Ok(Bytes::new()));
        let receiver = async {
            let mut pongs = 0;
            loop {
                match remote.reader.next().await.unwrap().1 {
                    Message::Pong => pongs += 1,
                    Message::Snapshot(SnapshotPart::End(_)) => break pongs,
                    _ => (),
                }
                remote.writer.put(0, &Message::Pong);
                remote.writer.drain().await.unwrap();
            }
        };
        let sending = send_over(local, CONFIG, start(), |_| Box::pin(slow));
        let pongs = tokio::select! {
            sent = sending => panic!("unexpected reply: {sent:?}"),
            pongs = receiver => pongs,
        };
        assert!((235..=245).contains(&pongs), "{pongs} in a minute");
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_slow_but_live_receiver() {
        let (local, mut remote) = wire_pair();
        let install = async {
            let mut ticker = quarter_ticker(CONFIG.dead_after);
            for _ in 0..100 {
                ticker.tick().await;
                remote.writer.put(0, &Message::Pong);
                remote.writer.drain().await.unwrap();
            }
            remote.writer.put(0, &Message::Reply(Reply::Snapshot(REPLY)));
            remote.writer.drain().await.unwrap();
            std::future::pending::<()>().await;
        };
        let sent = tokio::select! {
            sent = send_over(local, CONFIG, start(), |_| chunks(0)) => sent,
            () = install => unreachable!("receiver never returns"),
        };
        assert_eq!(sent, Ok(REPLY));
    }

    /// The receiver reports its resume point, or else the transfer starts over.
    #[tokio::test(start_paused = true)]
    async fn resumes_from_receiver_position() {
        let resume = SnapshotProgress { checksum: 7, last_key: Bytes::from_static(b"k") };
        let responses = [Message::Snapshot(SnapshotPart::Progress(resume.clone())), Message::Pong];
        for (response, expected) in responses.iter().zip([resume, SnapshotProgress::default()]) {
            let (local, mut remote) = wire_pair();
            let (snapshot_id, start) = (9, start().1);
            let mut reported = None;
            let sending = send_over(local, CONFIG, (snapshot_id, start), |resume| {
                reported = Some(resume);
                chunks(0)
            });
            let receiving = async {
                let (id, first) = remote.reader.next().await.unwrap();
                assert!(matches!(first, Message::Snapshot(SnapshotPart::Start(_))));
                assert_eq!(id, snapshot_id);
                remote.writer.put(0, response);
                remote.writer.put(0, &Message::Reply(Reply::Snapshot(REPLY)));
                remote.writer.drain().await.unwrap();
                remote
            };
            let (sent, _remote) = tokio::join!(sending, receiving);
            assert_eq!(sent, Ok(REPLY));
            assert_eq!(reported, Some(expected));
        }
    }
}
