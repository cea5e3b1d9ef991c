//! Tests for requests and replies on the control lane.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::*;
use crate::{
    message::Message,
    transport::handshake::{FORMAT, HelloReply, Preface, sniff},
};
use orrery_net::Network;

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

#[tokio::test]
async fn round_trips_each_request_type() {
    let (one, two) = pair().await;
    let check = async |request, reply| {
        assert_eq!(one.peers.request(two.id, request, TIMEOUT).await, Ok(reply));
    };
    let (pre_vote, leadership_transfer, last) = (true, false, Some(log_id(7)));
    let vote = VoteRequest { vote: VOTE, last, pre_vote, leadership_transfer };
    let reply = VoteReply { vote: VOTE, granted: true, last };
    check(Request::Vote(vote), Reply::Vote(reply)).await;
    let heartbeat =
        AppendRequest { vote: VOTE, prev: None, entries: vec![], commit: last, traces: vec![] };
    check(Request::Append(heartbeat), Reply::Append(AppendReply::Accepted(last))).await;
    let transfer = TransferRequest { from: VOTE, to: two.id, last: None };
    let rejected = TransferReply::Rejected("no log".to_owned());
    check(Request::Transfer(transfer), Reply::Transfer(rejected)).await;
    let lost = LeaderLostReply { lost: true, last: None };
    check(Request::LeaderLost(LeaderLostRequest { vote: VOTE }), Reply::LeaderLost(lost)).await;
    check(Request::Call(bytes("who")), Reply::Call(bytes("1"))).await;
}

/// Otherwise a quorum that needs a distant member would seem as close as before.
#[tokio::test]
async fn disconnected_member_has_no_network_round_trip() {
    let (one, two) = pair().await;
    let wait_until = async |is_known: bool| {
        let changed = async {
            while one.peers.network_round_trip(two.id).is_some() != is_known {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, changed).await.unwrap();
    };
    wait_until(true).await;
    two.peers.shutdown().await;
    wait_until(false).await;
    assert!(one.peers.lowest_round_trip(two.id).is_some());
}

#[tokio::test]
async fn slow_request_does_not_block_others() {
    let (one, two) = pair().await;
    let hanging = one.peers.call(two.id, bytes("hang"), TIMEOUT);
    let calls = (0..2000u64).map(|number| {
        let (one, two) = (one.peers.clone(), two.id);
        async move {
            let request = Bytes::from(number.to_string());
            assert_eq!(one.call(two, request.clone(), TIMEOUT).await, Ok(request));
        }
    });
    tokio::select! {
        _ = futures::future::join_all(calls) => (),
        _ = hanging => panic!("hanging call returned"),
    }
}

#[tokio::test]
async fn slow_request_does_not_time_out_connection() {
    let (one, two) = pair().await;
    assert_eq!(one.peers.call(two.id, bytes("slow"), TIMEOUT).await, Ok(bytes("slow")));
}

#[tokio::test]
async fn reports_failure_causes() {
    let (one, two) = pair().await;
    let failed = PeerError::Failed(RemoteError("injected failure".to_owned()));
    assert_eq!(one.peers.call(two.id, bytes("fail"), TIMEOUT).await, Err(failed));
    let short = Duration::from_millis(20);
    assert_eq!(one.peers.call(two.id, bytes("hang"), short).await, Err(PeerError::TimedOut));
    let unknown_id = MemberId(9);
    let unknown = Err(PeerError::UnknownPeer(unknown_id));
    assert_eq!(one.peers.call(unknown_id, bytes("echo"), TIMEOUT).await, unknown);
    one.peers.set_addresses(one.id, vec![one.url.clone()]);
    let self_error = Err(PeerError::UnknownPeer(one.id));
    assert_eq!(one.peers.call(one.id, bytes("echo"), TIMEOUT).await, self_error);
    one.echo(&two).await;
}

#[tokio::test]
async fn oversized_message_fails_only_its_request() {
    let (one, two) = pair().await;
    // Both members share this thread, which copying such messages blocks for long.
    for node in [&one, &two] {
        node.peers.set_idle_timeout(TIMEOUT);
    }
    let huge = Bytes::from(vec![0; PAYLOAD_BYTES_MAX + 1]);
    let error = one.peers.call(two.id, huge, TIMEOUT).await.unwrap_err();
    assert!(matches!(error, PeerError::TooLarge { .. }) && error.is_unsent(), "{error}");
    let error = one.peers.call(two.id, bytes("huge"), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, PeerError::Failed(_)), "{error}");
    let largest = Bytes::from(vec![7; PAYLOAD_BYTES_MAX]);
    assert_eq!(one.peers.call(two.id, largest.clone(), TIMEOUT).await, Ok(largest));
}

#[tokio::test]
async fn disconnect_fails_pending_requests() {
    let (one, two) = pair().await;
    one.echo(&two).await;
    let hanging = tokio::spawn({
        let (one, two) = (one.peers.clone(), two.id);
        async move { one.call(two, bytes("hang"), TIMEOUT).await }
    });
    one.echo(&two).await; // ordered after the hanging call
    two.peers.shutdown().await;
    assert_eq!(hanging.await.unwrap(), Err(PeerError::Disconnected));
}

#[tokio::test]
async fn connection_refused_fails_fast() {
    let (one, two) = (Node::start(1).await, Node::start(2).await);
    two.peers.shutdown().await;
    one.add_peer(&two);
    for _ in 0..20 {
        let error = one.peers.call(two.id, bytes("echo"), TIMEOUT).await.unwrap_err();
        let is_refused =
            matches!(error, PeerError::Unreachable { kind: io::ErrorKind::ConnectionRefused, .. });
        assert!(is_refused && error.is_unsent(), "{error}");
    }
    let link = one.peers.link(two.id).unwrap().borrow().clone();
    assert!(matches!(link, LinkState::Down { .. }), "{link:?}");
}

#[tokio::test]
async fn reconnects_to_restarted_member() {
    let (one, two) = pair().await;
    one.echo(&two).await;
    let mut link = one.peers.link(two.id).unwrap();
    two.peers.shutdown().await;
    let is_down = link.wait_for(|link| matches!(link, LinkState::Down { .. }));
    timeout(TIMEOUT, is_down).await.expect("link goes down").unwrap();
    assert_eq!(one.peers.connected(two.id), None);

    let two = Node::start_at(2, 20, &two.url.to_string(), None).await;
    let is_up = link.wait_for(|link| matches!(link, LinkState::Up { .. }));
    timeout(TIMEOUT, is_up).await.expect("link is re-established").unwrap();
    assert!(one.peers.connected(two.id).is_some());
    one.echo(&two).await;
}

#[tokio::test]
async fn incoming_connection_skips_backoff() {
    let mut waits = [Duration::ZERO; 3];
    for wait in &mut waits {
        let two = Node::start(2).await;
        two.peers.shutdown().await;
        let url = two.url;
        let one = Node::start(1).await;
        one.peers.set_addresses(MemberId(2), vec![url.clone()]);
        tokio::time::sleep(Duration::from_secs(2)).await; // the backoff grows to 1 s
        let two = Node::start_at(2, 20, &url.to_string(), None).await;
        let mut link = one.peers.link(two.id).unwrap();
        let started = Instant::now();
        two.add_peer(&one);
        two.echo(&one).await;
        link.wait_for(|link| matches!(link, LinkState::Up { .. })).await.unwrap();
        *wait = started.elapsed();
    }
    // Use the median in case the machine was busy during one run.
    waits.sort_unstable();
    assert!(waits[1] < Duration::from_millis(500), "{waits:?}");
}

#[tokio::test]
async fn tries_all_addresses_and_follows_updates() {
    let (one, two) = (Node::start(1).await, Node::start(2).await);
    let bad_url: PeerUrl = "http://127.0.0.1:1".parse().unwrap();
    one.peers.set_addresses(two.id, vec![bad_url.clone(), two.url.clone()]);
    one.echo(&two).await;

    let three = Node::start(3).await;
    one.peers.set_addresses(three.id, vec![bad_url]);
    one.peers.call(three.id, bytes("echo"), TIMEOUT).await.unwrap_err();
    one.add_peer(&three);
    let mut link = one.peers.link(three.id).unwrap();
    link.wait_for(|link| matches!(link, LinkState::Up { .. })).await.unwrap();
    one.echo(&three).await;
}

#[tokio::test]
async fn disconnects_removed_member() {
    let (one, two) = pair().await;
    two.add_peer(&one);
    two.echo(&one).await;
    one.echo(&two).await;
    one.filter.removed.lock().unwrap().insert(two.id);
    let mut link = two.peers.link(one.id).unwrap();
    one.peers.remove(two.id);
    let unknown = Err(PeerError::UnknownPeer(two.id));
    assert_eq!(one.peers.call(two.id, bytes("echo"), TIMEOUT).await, unknown);
    let is_down = link.wait_for(|link| matches!(link, LinkState::Down { .. }));
    timeout(TIMEOUT, is_down).await.expect("incoming connection is closed too").unwrap();
    let rejected = (one.id, Refusal::RemovedMember);
    assert!(two.filter.refusals.lock().unwrap().contains(&rejected));
    let error = two.peers.call(one.id, bytes("echo"), TIMEOUT).await.unwrap_err();
    assert_eq!(error, PeerError::Refused(one.rejection(Refusal::RemovedMember)));
}

/// Starts a fake member 2 that completes handshakes in `format` and then sends nothing. The task
/// returns all accepted connections once one uses `lane`; that connection is last.
pub(super) async fn stalled_peer(
    format: u16,
    lane: Lane,
) -> (PeerUrl, tokio::task::JoinHandle<Vec<TcpStream>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
    let accepted = tokio::spawn(async move {
        let mut streams = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buf = BytesMut::with_capacity(256);
            stream.read_buf(&mut buf).await.unwrap();
            let Preface::Hello(hello) = sniff(&mut buf) else { panic!("{buf:?}") };
            let resp = HelloReply { format, incarnation: 20, result: Ok(()) };
            stream.write_all(&resp.encode()).await.unwrap();
            streams.push(stream);
            if hello.lane == lane {
                return streams;
            }
        }
    });
    (url, accepted)
}

#[tokio::test]
async fn closes_unresponsive_connection() {
    let one = Node::start(1).await;
    let (url, accepted) = stalled_peer(FORMAT, Lane::Control).await;
    let started = Instant::now();
    one.peers.set_addresses(MemberId(2), vec![url]);
    let error = one.peers.call(MemberId(2), bytes("echo"), TIMEOUT).await.unwrap_err();
    assert_eq!(error, PeerError::Disconnected);
    let elapsed = started.elapsed();
    // Ticks are aligned, so the first of the four quarters can be half as long.
    assert!(elapsed >= DEAD_AFTER * 7 / 8 && elapsed < TIMEOUT, "{elapsed:?}");
    drop(accepted.await.unwrap());
}

#[tokio::test]
async fn shutdown_fails_requests_and_closes_port() {
    let (one, two) = pair().await;
    one.echo(&two).await;
    timeout(TIMEOUT, one.peers.shutdown()).await.unwrap();
    assert_eq!(one.peers.call(two.id, bytes("echo"), TIMEOUT).await, Err(PeerError::Stopped));
    assert_eq!(one.peers.append_stream(two.id).await.unwrap_err(), PeerError::Stopped);
    Sockets.dial(&one.url.address).await.map(|_| ()).expect_err("the port is closed");
}

#[tokio::test(start_paused = true)]
async fn handlers_finish_while_peer_does_not_read() {
    let ((mut local, remote), idle) = (wire_pair(), IdleTimeout::new(DEAD_AFTER));
    let handler = TestHandler::new(mpsc::channel(1).0);
    // The echo of the second call fills the write buffer while the first one runs.
    for (id, call) in [(1, bytes("slow")), (2, Bytes::from(vec![0; 512 << 10]))] {
        local.writer.put(id, &Message::Request(Request::Call(call)));
    }
    let serve = timeout(TIMEOUT, serve::control(MemberId(1), remote, &handler, CONFIG, &idle));
    let (served, sent) = tokio::join!(serve, local.writer.drain());
    assert!(served.is_err() && sent.is_ok(), "{served:?}, {sent:?}");
    assert_eq!(handler.calls_finished.load(Ordering::SeqCst), 2);
}
