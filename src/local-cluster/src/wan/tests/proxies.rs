//! Tests of proxies and relays on loopback. Only lower time bounds are asserted, so load cannot
//! break them.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::wan::{
    Emulator,
    control::{self, Request, Response},
    fault::{Direction, Effect, Fault, Selector},
    matrix::Matrix,
    topology::{Member, Region, Relay, Topology},
};

const ROUND_TRIP: Duration = Duration::from_millis(40);

/// Generous timeout for expected events.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Regions a and b, with an echo server as the member in b.
struct Network {
    wan: Arc<Emulator>,
    echo: u16,
    _dir: TempDir,
}

/// Returns free addresses. All are bound at once, so they are distinct.
fn free_addrs() -> [SocketAddr; 3] {
    let listeners = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.map(|listener| listener.local_addr().unwrap())
}

impl Network {
    async fn start() -> Network {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let echo = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut read, mut write) = stream.split();
                    let _ = tokio::io::copy(&mut read, &mut write).await;
                });
            }
        });
        let dir = TempDir::new().unwrap();
        let member = |name: &str, region: &str| Member {
            name: name.to_owned(),
            region: region.to_owned(),
            zone: "1".to_owned(),
            host: "127.0.0.1".to_owned(),
        };
        let [a, b, listen] = free_addrs();
        let region = |name: &str, proxy| Region { name: name.to_owned(), proxy };
        let matrix = r#"{"names":["a","b"],"milliseconds":[[1,40],[40,1]]}"#;
        let topology = Topology {
            cluster: "x".to_owned(),
            control: dir.path().join("wan.sock"),
            regions: vec![region("a", a), region("b", b)],
            members: vec![member("one", "a"), member("two", "b")],
            relays: vec![Relay { region: "a".into(), member: "two".into(), listen, port: echo }],
            matrix: Matrix::parse(matrix).unwrap(),
        };
        topology.check().unwrap();
        let wan = Emulator::new(topology);
        let control = wan.listen().await.unwrap();
        tokio::spawn(control::serve(control, wan.clone()));
        Network { wan, echo, _dir: dir }
    }

    /// Sends a CONNECT to region a's proxy, and returns the stream and the response head.
    async fn connect(&self, target: &str, user: Option<&str>) -> (TcpStream, String) {
        let mut stream = self.send_connect(target, user).await;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(timeout(TIMEOUT, stream.read_u8()).await.expect("no response").unwrap());
        }
        (stream, String::from_utf8(head).unwrap())
    }

    async fn send_connect(&self, target: &str, user: Option<&str>) -> TcpStream {
        let mut stream = TcpStream::connect(self.wan.topology().regions[0].proxy).await.unwrap();
        let user = user.map(|code| format!("Proxy-Authorization: Basic {code}\r\n"));
        let request = format!("CONNECT {target} HTTP/1.1\r\n{}\r\n", user.unwrap_or_default());
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    fn two(&self) -> String {
        format!("two.b.x.test:{}", self.echo)
    }

    async fn control(&self, request: Request) -> Response {
        control::call(&self.wan.topology().control, &request).await.unwrap()
    }

    async fn cut(&self, from: Selector, to: Selector, ways: Direction) {
        let fault = Fault { from, to, ways, effect: Effect::Cut };
        let resp = self.control(Request::Set { fault, lease_ms: None }).await;
        assert!(matches!(resp, Response::Done { .. }), "{resp:?}");
    }
}

fn member(name: &str) -> Selector {
    Selector::Member(name.to_owned())
}

/// Base64 of `one:`.
const ONE: Option<&str> = Some("b25lOg==");

async fn assert_echo(stream: &mut TcpStream) {
    let mut buf = [0; 4];
    stream.write_all(b"ping").await.unwrap();
    timeout(TIMEOUT, stream.read_exact(&mut buf)).await.expect("no echo").unwrap();
    assert_eq!(&buf, b"ping");
}

#[tokio::test]
async fn proxy_resolves_member_and_adds_latency() {
    let network = Network::start().await;
    let start = Instant::now();
    let (mut stream, head) = network.connect(&network.two().to_uppercase(), ONE).await;
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    assert!(start.elapsed() >= ROUND_TRIP);
    let start = Instant::now();
    assert_echo(&mut stream).await;
    assert!(start.elapsed() >= ROUND_TRIP);
}

#[tokio::test]
async fn relay_reaches_remote_member() {
    let network = Network::start().await;
    let start = Instant::now();
    let mut stream = TcpStream::connect(network.wan.topology().relays[0].listen).await.unwrap();
    assert_echo(&mut stream).await;
    assert!(start.elapsed() >= ROUND_TRIP * 2, "one to connect, one for the echo");
}

#[tokio::test]
async fn proxy_reports_connect_errors() {
    let network = Network::start().await;
    let closed = format!("two.b.x.test:{}", free_addrs()[0].port());
    let start = Instant::now();
    let (_, head) = network.connect(&closed, ONE).await;
    assert!(head.starts_with("HTTP/1.1 502 "), "{head}");
    assert!(head.contains("; error=connection_refused\r\n"), "{head}");
    assert!(start.elapsed() >= ROUND_TRIP, "a refusal takes a round trip");
    for name in ["three.b.x.test:1", "two.a.x.test:1", "two.b.y.test:1", "127.0.0.1:1"] {
        let (_, head) = network.connect(name, None).await;
        assert!(head.contains("; error=dns_error\r\n"), "{name}: {head}");
    }
    let two = Some("dHdvOg==");
    let (_, head) = network.connect(&network.two(), two).await;
    assert!(head.starts_with("HTTP/1.1 407 "), "two is in another region: {head}");
}

#[tokio::test]
async fn partitioned_member_stalls_until_healed() {
    let network = Network::start().await;
    let (mut old, _) = network.connect(&network.two(), ONE).await;
    let (mut client, _) = network.connect(&network.two(), None).await;
    network.cut(member("one"), Selector::Elsewhere, Direction::Both).await;
    old.write_all(b"ping").await.unwrap();
    let mut new = network.send_connect(&network.two(), ONE).await;
    assert_echo(&mut client).await; // other clients in the region are unaffected
    let mut byte = [0];
    for stream in [&mut old, &mut new] {
        let result = timeout(ROUND_TRIP * 3, stream.peek(&mut byte)).await;
        assert!(result.is_err(), "expected no data or EOF: {result:?}");
    }
    let Response::Done { faults } = network.control(Request::Clear { id: None }).await else {
        panic!()
    };
    assert_eq!(faults.len(), 1);
    let mut buf = [0; 4];
    timeout(TIMEOUT, old.read_exact(&mut buf)).await.unwrap().unwrap();
    let mut status = [0; 13];
    timeout(TIMEOUT, new.read_exact(&mut status)).await.unwrap().unwrap();
    assert_eq!(&status, b"HTTP/1.1 200 ");
}

#[tokio::test]
async fn rejects_faults_on_unknown_targets() {
    let network = Network::start().await;
    let region = |name: &str| Selector::Region(name.to_owned());
    for (selector, expected) in [
        (region("c"), "no region \"c\""),
        (member("three"), "no member \"three\""),
        (Selector::Zone("b/2".to_owned()), "no zone \"b/2\""),
    ] {
        let (to, ways, effect) = (Selector::Elsewhere, Direction::Both, Effect::Cut);
        let fault = Fault { from: selector, to, ways, effect };
        match network.control(Request::Set { fault, lease_ms: Some(1) }).await {
            Response::Refused { error } => assert!(error.starts_with(expected), "{error}"),
            Response::Done { faults } => panic!("{faults:?}"),
        }
    }
    assert_eq!(network.control(Request::Show {}).await, Response::Done { faults: Vec::new() });
}

/// Added members become reachable, removed ones do not resolve, and open connections survive.
#[tokio::test]
async fn topology_reload_keeps_connections() {
    let network = Network::start().await;
    let (mut old, _) = network.connect(&network.two(), ONE).await;
    let before = network.wan.topology();
    let relay = before.relays[0].listen;
    let member = Member { name: "three".to_owned(), ..before.members[1].clone() };
    let listen = free_addrs()[0];
    let topology = Topology {
        members: vec![before.members[0].clone(), member],
        relays: vec![Relay { member: "three".to_owned(), listen, ..before.relays[0].clone() }],
        ..Topology::clone(&before)
    };
    let resp = network.control(Request::Load { topology: topology.clone() }).await;
    assert_eq!(resp, Response::Done { faults: Vec::new() });
    let (mut new, _) = network.connect(&network.two().replace("two", "three"), ONE).await;
    let mut relayed = TcpStream::connect(topology.relays[0].listen).await.unwrap();
    for stream in [&mut old, &mut new, &mut relayed] {
        assert_echo(stream).await;
    }
    let (_, head) = network.connect(&network.two(), ONE).await;
    assert!(head.contains("; error=dns_error\r\n"), "{head}");
    // The relay's listener is closed asynchronously.
    while TcpStream::connect(relay).await.is_ok() {
        tokio::task::yield_now().await;
    }

    let _taken = TcpListener::bind(relay).await.unwrap();
    let wrong = Topology { relays: before.relays.clone(), ..topology.clone() };
    for (topology, expected) in [
        (Topology { regions: Vec::new(), ..topology.clone() }, "unknown region \"a\""),
        (wrong.clone(), "a relay refers to unknown member \"two\""),
        (Topology { members: before.members.clone(), ..wrong }, "relay of a to two at 127.0.0.1"),
    ] {
        match network.control(Request::Load { topology }).await {
            Response::Refused { error } => assert!(error.contains(expected), "{error}"),
            Response::Done { faults } => panic!("{faults:?}"),
        }
    }
    assert_eq!(*network.wan.topology(), topology);
}
