//! Tests for connection admission on the peer port.

use bytes::{BufMut, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::*;
use crate::{
    frame,
    message::Message,
    transport::{
        dial::HANDSHAKE_TIMEOUT,
        handshake::{self, FORMAT, Hello, MAGIC},
    },
};
use orrery_net::Address;

async fn dial(node: &Node) -> orrery_net::Stream {
    let Address::Tcp { host, port } = &node.url.address else { panic!("not TCP") };
    Box::new(TcpStream::connect((host.as_str(), *port)).await.unwrap())
}

fn hello(target: &Node) -> Hello {
    Hello {
        format: 1,
        cluster: CLUSTER,
        member: MemberId(1),
        incarnation: 10,
        target: target.id,
        lane: Lane::Control,
        group: 0,
    }
}

/// Reads until the peer closes the connection. Panics if it stays open.
async fn read_to_end(stream: &mut orrery_net::Stream) -> String {
    let mut received = Vec::new();
    let read = timeout(TIMEOUT, stream.read_to_end(&mut received)).await;
    let _ = read.expect("connection is closed"); // may be a reset
    String::from_utf8_lossy(&received).into_owned()
}

#[tokio::test]
async fn validates_hello() {
    let two = Node::start(2).await;
    let check = async |hello: Hello, expected: Result<(), Refusal>| {
        let mut stream = dial(&two).await;
        let resp = handshake::send_hello(&mut stream, &hello).await.unwrap();
        assert_eq!(resp.result, expected);
        assert_eq!(resp.incarnation, 20);
        if resp.result.is_err() {
            assert_eq!(read_to_end(&mut stream).await, "");
        }
    };
    let good = hello(&two);
    check(good, Ok(())).await;
    check(Hello { cluster: ClusterId(7), ..good }, Err(Refusal::WrongCluster)).await;
    check(Hello { target: MemberId(3), ..good }, Err(Refusal::WrongTarget)).await;
    check(Hello { group: 1, ..good }, Err(Refusal::WrongGroup)).await;
    check(Hello { format: FORMAT + 1, ..good }, Err(Refusal::NewerFormat)).await;
    check(Hello { member: MemberId(100), ..good }, Err(Refusal::UnknownMember)).await;
    check(Hello { incarnation: 11, ..good }, Err(Refusal::WrongIncarnation)).await;
    two.filter.removed.lock().unwrap().insert(MemberId(1));
    check(good, Err(Refusal::RemovedMember)).await;
}

#[tokio::test]
async fn refuses_a_release_before_the_previous_one_until_it_is_upgraded() {
    let one = Node::start(1).await;
    let hello = Hello { member: MemberId(2), incarnation: 20, ..hello(&one) };
    let mut open = dial(&one).await;
    assert_eq!(handshake::send_hello(&mut open, &hello).await.unwrap().result, Ok(()));

    let (url, _accepted) = super::requests::stalled_peer(8, Lane::Control).await;
    one.peers.set_addresses(MemberId(2), vec![url]);
    read_to_end(&mut open).await;
    let reply = handshake::send_hello(&mut dial(&one).await, &hello).await.unwrap();
    assert_eq!(reply.result, Err(Refusal::OlderRelease));

    one.filter.removed.lock().unwrap().insert(MemberId(2));
    let reply = handshake::send_hello(&mut dial(&one).await, &hello).await.unwrap();
    assert_eq!(reply.result, Err(Refusal::RemovedMember));
    one.filter.removed.lock().unwrap().clear();

    let upgraded = Node::start(2).await;
    one.add_peer(&upgraded);
    upgraded.add_peer(&one);
    eventually(|| upgraded.peers.connected(one.id).is_some()).await;
}

#[tokio::test]
async fn rejects_newer_format_with_reason() {
    let two = Node::start(2).await;
    let mut newer = BytesMut::new();
    newer.put_slice(MAGIC);
    newer.put_u16_le(FORMAT + 1);
    newer.put_u16_le(3);
    newer.put_slice(b"???");
    newer.put_u32_le(crc32c::crc32c(&newer));
    let mut stream = dial(&two).await;
    stream.write_all(&newer).await.unwrap();
    assert!(read_to_end(&mut stream).await.contains("newer format"));
}

#[tokio::test]
async fn rejects_wiped_member_with_same_id() {
    let two = Node::start(2).await;
    let wiped = Node::start_at(1, 11, "http://127.0.0.1:0", None).await;
    wiped.add_peer(&two);
    let call = wiped.peers.call(two.id, Bytes::new(), TIMEOUT).await;
    assert_eq!(call, Err(PeerError::Refused(two.rejection(Refusal::WrongIncarnation))));
    assert!(wiped.filter.refusals.lock().unwrap().contains(&(two.id, Refusal::WrongIncarnation)));

    two.add_peer(&wiped); // outgoing connections reject it too
    let call = two.peers.call(wiped.id, Bytes::new(), TIMEOUT).await;
    let unrecognised = PeerError::Unrecognised(wiped.rejection(Refusal::WrongIncarnation));
    assert_eq!(call, Err(unrecognised.clone()));
    let stream = two.peers.append_stream(wiped.id).await;
    assert_eq!(stream.unwrap_err(), unrecognised);
}

#[tokio::test]
async fn drops_garbage_connections() {
    let (one, two) = pair().await;
    one.echo(&two).await;
    let mut half_hello = BytesMut::from(&MAGIC[..]);
    half_hello.put_bytes(0xff, 500);
    let garbage: [&[u8]; 6] = [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"\0\0\0\0\0\0\0\0\0\0",
        &half_hello,
        b"quit\r\n",
        &[0xff; 100_000],
        &[b'A'; 100_000],
    ];
    for bytes in garbage {
        let mut stream = dial(&two).await;
        let _ = stream.write_all(bytes).await; // may be closed mid-write
        assert_eq!(read_to_end(&mut stream).await, "");
    }
    one.echo(&two).await;
}

#[tokio::test]
async fn garbage_after_handshake_closes_only_that_connection() {
    let (one, two) = (Node::start(3).await, Node::start(2).await);
    one.add_peer(&two);
    one.echo(&two).await;
    let frame = |group, message: &Message| {
        let mut out = BytesMut::new();
        frame::encode(&mut out, group, message.kind(), 1, |out| message.encode(out));
        out
    };
    let mut flipped = frame(0, &Message::Request(Request::Call(Bytes::from_static(b"echo"))));
    let last = flipped.len() - 1;
    flipped[last] ^= 1;
    let mut unknown = BytesMut::new();
    frame::encode(&mut unknown, 0, 99, 1, |_| ());
    let reply = Message::Reply(Reply::Call(Bytes::new()));
    let bad: [&[u8]; 5] =
        [&[0xff; 64], &flipped, &unknown, &frame(7, &Message::Ping), &frame(0, &reply)];
    for bytes in bad {
        for lane in [Lane::Control, Lane::Replication, Lane::Snapshot] {
            let mut stream = dial(&two).await;
            let hello = Hello { lane, ..hello(&two) };
            handshake::send_hello(&mut stream, &hello).await.unwrap().result.unwrap();
            stream.write_all(bytes).await.unwrap();
            assert_eq!(read_to_end(&mut stream).await, "");
        }
    }
    one.echo(&two).await;
}

#[tokio::test]
async fn idle_connections_do_not_block_members() {
    let (one, two) = (Node::start(1).await, Node::start(2).await);
    let mut idle = Vec::new();
    for _ in 0..150 {
        idle.push(dial(&two).await);
    }
    one.add_peer(&two);
    one.echo(&two).await;
    let closed = timeout(HANDSHAKE_TIMEOUT / 2, read_to_end(&mut idle[0])).await;
    assert_eq!(closed.as_deref(), Ok(""), "oldest connection is evicted before its timeout");
}

#[tokio::test]
async fn new_connection_replaces_old() {
    let two = Node::start(2).await;
    let mut older = dial(&two).await;
    handshake::send_hello(&mut older, &hello(&two)).await.unwrap().result.unwrap();
    let mut newer = dial(&two).await;
    handshake::send_hello(&mut newer, &hello(&two)).await.unwrap().result.unwrap();
    assert_eq!(read_to_end(&mut older).await, "");
    assert_eq!(two.peers.inner.incoming.count(), 1);
}

#[tokio::test]
async fn peer_port_serves_http() {
    let two = Node::start(2).await;
    let check = async |request: &str, status: &str, body: &str| {
        let mut stream = dial(&two).await;
        let (first, second) = request.split_at(request.len() / 2);
        stream.write_all(first.as_bytes()).await.unwrap();
        tokio::task::yield_now().await;
        stream.write_all(second.as_bytes()).await.unwrap();
        let response = read_to_end(&mut stream).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{response}");
        assert!(response.contains("\r\nX-Etcd-Cluster-ID: c\r\n"), "{response}");
        let length = format!("\r\nContent-Length: {}\r\n", body.len());
        assert!(response.contains(&length), "{response}");
        assert!(response.ends_with(&format!("\r\n\r\n{body}")), "{response}");
    };
    let version = r#"{"etcdserver":"3.7.0"}"#;
    check("GET /version HTTP/1.1\r\nHost: x\r\n\r\n", "200 OK", version).await;
    check("GET /version?x=y HTTP/1.0\r\n\r\n", "200 OK", version).await;
    let members = "[{\"id\":1,\"peerURLs\":[],\"name\":\"one\"}]\n";
    check("GET /members HTTP/1.1\r\n\r\n", "200 OK", members).await;
    check("POST /members HTTP/1.1\r\n\r\n", "405 Method Not Allowed", "Method Not Allowed\n").await;
    check("GET /raft HTTP/1.1\r\n\r\n", "404 Not Found", "404 page not found\n").await;
    check("GET\r\n\r\n", "404 Not Found", "404 page not found\n").await;
}

#[tokio::test]
async fn fetches_member_list() {
    let two = Node::start(2).await;
    let cluster = fetch_members(&Sockets, None, &two.url).await.unwrap();
    assert_eq!((cluster.id, cluster.members), (CLUSTER, two.handler.members()));
    two.peers.shutdown().await;
    let error = fetch_members(&Sockets, None, &two.url).await.unwrap_err();
    assert!(error.to_string().contains(&two.url.to_string()), "{error}");
}
