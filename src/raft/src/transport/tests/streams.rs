//! Tests for append streams on the replication lane.

use bytes::BytesMut;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{requests::stalled_peer, *};
use crate::transport::{
    handshake::{FORMAT, HelloReply, Preface, sniff},
    replication::{WINDOW_BYTES, WINDOW_MESSAGES},
};

async fn next(replies: &mut AppendReceiver) -> Option<Result<AppendReply, PeerError>> {
    timeout(TIMEOUT, replies.next()).await.expect("stream yields a reply or closes")
}

fn accepted(index: u64) -> Option<Result<AppendReply, PeerError>> {
    Some(Ok(AppendReply::Accepted(Some(log_id(index)))))
}

/// Sends until the window is full and returns the number of requests sent.
async fn fill(sender: &AppendSender, payload_bytes: usize) -> u64 {
    for index in 0.. {
        let send = sender.send(append_request(index, payload_bytes));
        match timeout(Duration::from_millis(300), send).await {
            Ok(sent) => sent.unwrap(),
            Err(_) => return index,
        }
    }
    unreachable!("a window is finite")
}

#[tokio::test]
async fn replies_preserve_request_order() {
    let (one, two) = pair().await;
    let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
    let send = async {
        for index in 0..3000 {
            sender.send(append_request(index, (index % 1000) as usize)).await.unwrap();
        }
        drop(sender);
    };
    let receive = async {
        for index in 0..3000 {
            assert_eq!(next(&mut replies).await, accepted(index));
        }
        assert_eq!(next(&mut replies).await, None, "stream closes after the last reply");
    };
    tokio::join!(send, receive);
}

fn commit_only(index: u64) -> AppendRequest {
    AppendRequest { prev: Some(log_id(index)), entries: Vec::new(), ..append_request(index, 0) }
}

#[tokio::test]
async fn repeated_reply_waits_for_next_one() {
    let (one, two) = pair().await;
    for node in [&one, &two] {
        node.peers.set_idle_timeout(Duration::from_hours(1));
    }
    let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
    sender.send(commit_only(1)).await.unwrap();
    assert_eq!(next(&mut replies).await, accepted(1), "the first reply is not delayed");
    sender.send(commit_only(1)).await.unwrap();
    timeout(Duration::from_millis(100), replies.next()).await.unwrap_err();
    sender.send(append_request(2, 10)).await.unwrap();
    assert_eq!([next(&mut replies).await, next(&mut replies).await], [1, 2].map(accepted));
    sender.send(commit_only(2)).await.unwrap();
    drop(sender);
    assert_eq!(next(&mut replies).await, None, "closing does not wait for a delayed reply");
}

#[tokio::test]
async fn repeated_replies_all_arrive() {
    let (one, two) = pair().await;
    one.peers.set_idle_timeout(Duration::from_hours(1)); // a ping would end the delay
    let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
    let count = 3 * WINDOW_MESSAGES + 5;
    let send = async {
        for _ in 0..count {
            sender.send(commit_only(1)).await.unwrap();
        }
    };
    let receive = async {
        for _ in 0..count {
            assert_eq!(next(&mut replies).await, accepted(1));
        }
    };
    tokio::join!(send, receive);
}

#[tokio::test]
async fn full_window_blocks_sender() {
    let (mut one, two) = pair().await;
    one.peers = with_long_timeout(&one).await; // must not time out while blocked
    one.add_peer(&two);
    two.handler.append_permits.forget_permits(Semaphore::MAX_PERMITS);
    let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
    let sent = fill(&sender, 10).await;
    let max = WINDOW_MESSAGES as u64 + 10;
    assert!((WINDOW_MESSAGES as u64..=max).contains(&sent), "{sent}");

    two.handler.append_permits.add_permits(5);
    for index in 0..5 {
        assert_eq!(next(&mut replies).await, accepted(index));
    }
    for index in 0..5 {
        sender.send(append_request(sent + index, 10)).await.unwrap();
    }
    let full = timeout(Duration::from_millis(200), sender.send(append_request(0, 10))).await;
    assert!(full.is_err(), "5 replies free exactly 5 slots");
}

#[tokio::test]
async fn window_is_bounded_in_bytes() {
    let (mut one, two) = pair().await;
    one.peers = with_long_timeout(&one).await;
    one.add_peer(&two);
    two.handler.append_permits.forget_permits(Semaphore::MAX_PERMITS);
    let (sender, _replies) = one.peers.append_stream(two.id).await.unwrap();
    let (megabyte, max) = (1 << 20, (WINDOW_BYTES >> 20) as u64);
    let sent = fill(&sender, megabyte).await;
    assert!((max..=max + 5).contains(&sent), "{sent}");
}

#[tokio::test]
async fn unread_replies_block_sender() {
    let (one, two) = pair().await;
    let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
    let sent = fill(&sender, 10).await;
    assert!(sent <= WINDOW_MESSAGES as u64 + 10, "{sent}");
    for index in 0..sent {
        assert_eq!(next(&mut replies).await, accepted(index));
    }
}

/// Restarts the transport of `node` with a long idle timeout.
async fn with_long_timeout(node: &Node) -> Peers {
    node.peers.shutdown().await;
    Peers::new(Options {
        identity: node.peers.inner.options.identity,
        network: Arc::new(Sockets),
        tls: None,
        filter: Arc::clone(&node.filter) as Arc<dyn PeerFilter>,
        idle_timeout: TIMEOUT,
        payload_bytes_max: PAYLOAD_BYTES_MAX,
        formats: Default::default(),
        seed: 1,
    })
}

#[tokio::test]
async fn times_out_without_replies() {
    let (one, two) = pair().await;
    let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
    tokio::time::sleep(2 * DEAD_AFTER).await; // an idle stream does not time out
    sender.send(append_request(1, 10)).await.unwrap();
    assert_eq!(next(&mut replies).await, accepted(1));

    two.handler.append_permits.forget_permits(Semaphore::MAX_PERMITS);
    let started = Instant::now();
    sender.send(append_request(2, 10)).await.unwrap();
    assert_eq!(next(&mut replies).await, Some(Err(PeerError::TimedOut)));
    let elapsed = started.elapsed();
    assert!(elapsed >= DEAD_AFTER.mul_f64(0.9) && elapsed < TIMEOUT, "{elapsed:?}");
    assert_eq!(next(&mut replies).await, None);
    sender.send(append_request(3, 10)).await.unwrap_err();
}

#[tokio::test]
async fn times_out_on_stalled_peer() {
    let one = Node::start(1).await;
    let (url, accepted) = stalled_peer(FORMAT, Lane::Replication).await;
    one.peers.set_addresses(MemberId(2), vec![url]);
    let (sender, mut replies) = one.peers.append_stream(MemberId(2)).await.unwrap();
    for index in 0..8 {
        sender.send(append_request(index, 1 << 20)).await.unwrap();
    }
    assert_eq!(next(&mut replies).await, Some(Err(PeerError::TimedOut)));
    drop(accepted.await.unwrap());
}

#[tokio::test]
async fn conflict_closes_stream_but_not_connection() {
    let (one, two) = pair().await;
    for round in 0..50 {
        let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
        sender.send(append_request(round, 10)).await.unwrap();
        sender.send(append_request(CONFLICT_AT, 10)).await.unwrap();
        let _ = sender.send(append_request(round, 10)).await; // in flight during the conflict
        assert_eq!(next(&mut replies).await, accepted(round));
        let conflict = Some(Ok(AppendReply::Conflict(log_id(CONFLICT_AT))));
        assert_eq!(next(&mut replies).await, conflict);
        assert_eq!(next(&mut replies).await, None);
    }
    assert_eq!(two.peers.inner.incoming.count(), 2, "one connection per lane");
}

#[tokio::test]
async fn reports_follower_failure_or_close() {
    let (one, two) = pair().await;
    for (index, reason) in
        [(FAIL_AT, "injected failure"), (END_AT, "the follower ended the stream")]
    {
        let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
        sender.send(append_request(1, 10)).await.unwrap();
        sender.send(append_request(index, 10)).await.unwrap();
        assert_eq!(next(&mut replies).await, accepted(1));
        let failed = PeerError::Failed(RemoteError(reason.to_owned()));
        assert_eq!(next(&mut replies).await, Some(Err(failed)));
        assert_eq!(next(&mut replies).await, None);
    }
}

#[tokio::test]
async fn new_stream_supersedes_old() {
    let (one, two) = pair().await;
    let (older, mut older_replies) = one.peers.append_stream(two.id).await.unwrap();
    older.send(append_request(1, 10)).await.unwrap();
    assert_eq!(next(&mut older_replies).await, accepted(1));
    two.handler.append_permits.forget_permits(Semaphore::MAX_PERMITS);
    older.send(append_request(2, 10)).await.unwrap();
    eventually(|| two.handler.appends_seen.load(Ordering::SeqCst) == 2).await;

    let (newer, mut newer_replies) = one.peers.append_stream(two.id).await.unwrap();
    assert_eq!(next(&mut older_replies).await, Some(Err(PeerError::Superseded)));
    assert_eq!(next(&mut older_replies).await, None);
    older.send(append_request(3, 10)).await.unwrap_err();
    newer.send(append_request(4, 10)).await.unwrap();
    eventually(|| two.handler.appends_seen.load(Ordering::SeqCst) == 3).await;
    two.handler.append_permits.add_permits(100);
    assert_eq!(next(&mut newer_replies).await, accepted(4));
}

#[tokio::test]
async fn dropping_receiver_closes_stream() {
    let (one, two) = pair().await;
    let (sender, replies) = one.peers.append_stream(two.id).await.unwrap();
    drop(replies);
    let closed = async { while sender.send(append_request(1, 10)).await.is_ok() {} };
    timeout(TIMEOUT, closed).await.expect("sending fails");
}

#[tokio::test]
async fn disconnect_closes_stream() {
    let (one, two) = pair().await;
    two.handler.append_permits.forget_permits(Semaphore::MAX_PERMITS);
    let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
    sender.send(append_request(1, 10)).await.unwrap();
    eventually(|| two.handler.appends_seen.load(Ordering::SeqCst) == 1).await;
    two.peers.shutdown().await;
    assert_eq!(next(&mut replies).await, Some(Err(PeerError::Disconnected)));
    assert_eq!(next(&mut replies).await, None);

    let error = loop {
        match one.peers.append_stream(two.id).await {
            Err(error @ PeerError::Unreachable { .. }) => break error,
            Err(PeerError::Disconnected) => tokio::task::yield_now().await,
            other => panic!("{other:?}"),
        }
    };
    // A paused clock advances only while the runtime is idle, so these cannot wait for a timer.
    tokio::time::pause();
    let started = std::time::Instant::now();
    for _ in 0..10 {
        let mut open = std::pin::pin!(one.peers.append_stream(two.id));
        let result = loop {
            if let std::task::Poll::Ready(result) = futures::poll!(&mut open) {
                break result;
            }
            assert!(started.elapsed() < TIMEOUT, "the request waits for the backoff");
            tokio::task::yield_now().await;
        };
        assert_eq!(result.unwrap_err(), error);
    }
}

/// openraft waits for a pending open request when it stops, so that would block a Raft restart.
#[tokio::test]
async fn open_fails_if_control_lane_is_down_before_disconnect() {
    let (one, two) = (Node::start(1).await, MemberId(2));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    one.peers.set_addresses(two, vec![url.parse().unwrap()]);
    // The peer accepts only the replication lane.
    let mut connection = loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut buf = BytesMut::with_capacity(256);
        stream.read_buf(&mut buf).await.unwrap();
        if matches!(sniff(&mut buf), Preface::Hello(hello) if hello.lane == Lane::Replication) {
            break stream;
        }
    };
    let reply = HelloReply { format: FORMAT, incarnation: 20, result: Ok(()) };
    connection.write_all(&reply.encode()).await.unwrap();
    drop(listener);
    one.peers.call(two, Bytes::new(), TIMEOUT).await.unwrap_err();
    drop(connection);
    let fails = async { while one.peers.append_stream(two).await.is_ok() {} };
    timeout(TIMEOUT, fails).await.expect("open request must not wait for the peer's return");
}

#[tokio::test]
async fn delivers_large_append() {
    let (one, two) = pair().await;
    let (sender, mut replies) = one.peers.append_stream(two.id).await.unwrap();
    sender.send(append_request(1, 5 << 20)).await.unwrap();
    assert_eq!(next(&mut replies).await, accepted(1));
    assert_eq!(two.handler.bytes_seen.load(Ordering::SeqCst), 5 << 20);
}

#[tokio::test]
async fn connects_eagerly_and_survives_idling() {
    let (one, two) = pair().await;
    eventually(|| two.peers.inner.incoming.count() == 2).await;
    tokio::time::sleep(5 * DEAD_AFTER).await;
    let _stream = one.peers.append_stream(two.id).await.unwrap();
    assert_eq!(two.peers.inner.incoming.total(), 2, "one connection per lane");
}

#[tokio::test]
async fn closes_unresponsive_idle_connection() {
    let one = Node::start(1).await;
    let (url, accepted) = stalled_peer(FORMAT, Lane::Replication).await;
    one.peers.set_addresses(MemberId(2), vec![url]);
    let mut streams = timeout(TIMEOUT, accepted).await.unwrap().unwrap();
    let mut received = Vec::new();
    let closed = streams.last_mut().unwrap().read_to_end(&mut received);
    timeout(TIMEOUT, closed).await.expect("connection is closed").unwrap();
}
