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
    World,
    control::{self, Answer, Request},
    fault::{Effect, Fault, Part, Ways},
    matrix::Matrix,
    topology::{Region, Relay, Seat, Topology},
};

const ROUND_TRIP: Duration = Duration::from_millis(40);

/// Generous timeout for expected events.
const LONG: Duration = Duration::from_secs(30);

/// Regions a and b, with an echo server as the member in b.
struct Network {
    world: Arc<World>,
    echo: u16,
    _folder: TempDir,
}

/// Returns free addresses. All are bound at once, so they are distinct.
fn free() -> [SocketAddr; 3] {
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
        let folder = TempDir::new().unwrap();
        let seat = |name: &str, region: &str| Seat {
            name: name.to_owned(),
            region: region.to_owned(),
            zone: "1".to_owned(),
            host: "127.0.0.1".to_owned(),
        };
        let [a, b, relay] = free();
        let region = |name: &str, proxy| Region { name: name.to_owned(), proxy };
        let matrix = r#"{"names":["a","b"],"milliseconds":[[1,40],[40,1]]}"#;
        let topology = Topology {
            cluster: "x".to_owned(),
            control: folder.path().join("wan.sock"),
            regions: vec![region("a", a), region("b", b)],
            members: vec![seat("one", "a"), seat("two", "b")],
            relays: vec![Relay {
                region: "a".to_owned(),
                member: "two".to_owned(),
                listen: relay,
                port: echo,
            }],
            matrix: Matrix::parse(matrix).unwrap(),
        };
        topology.check().unwrap();
        let world = World::new(topology);
        let control = world.listen().await.unwrap();
        tokio::spawn(control::serve(control, world.clone()));
        Network { world, echo, _folder: folder }
    }

    /// Sends a CONNECT to region a's proxy, and returns the stream and the response head.
    async fn connect(&self, target: &str, user: Option<&str>) -> (TcpStream, String) {
        let mut stream = self.ask(target, user).await;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(timeout(LONG, stream.read_u8()).await.expect("no response").unwrap());
        }
        (stream, String::from_utf8(head).unwrap())
    }

    async fn ask(&self, target: &str, user: Option<&str>) -> TcpStream {
        let mut stream = TcpStream::connect(self.world.topology().regions[0].proxy).await.unwrap();
        let user = user.map(|code| format!("Proxy-Authorization: Basic {code}\r\n"));
        let request = format!("CONNECT {target} HTTP/1.1\r\n{}\r\n", user.unwrap_or_default());
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    fn two(&self) -> String {
        format!("two.b.x.test:{}", self.echo)
    }

    async fn order(&self, request: Request) -> Answer {
        control::ask(&self.world.topology().control, &request).await.unwrap()
    }

    async fn cut(&self, from: Part, to: Part, ways: Ways) {
        let fault = Fault { from, to, ways, effect: Effect::Cut };
        let answer = self.order(Request::Set { fault, lease_ms: None }).await;
        assert!(matches!(answer, Answer::Done { .. }), "{answer:?}");
    }
}

fn member(name: &str) -> Part {
    Part::Member(name.to_owned())
}

/// Base64 of `one:`.
const ONE: Option<&str> = Some("b25lOg==");

async fn echoes(stream: &mut TcpStream) {
    let mut word = [0; 4];
    stream.write_all(b"ping").await.unwrap();
    timeout(LONG, stream.read_exact(&mut word)).await.expect("no echo").unwrap();
    assert_eq!(&word, b"ping");
}

#[tokio::test]
async fn a_member_is_reached_by_its_name_and_each_step_takes_a_round_trip() {
    let network = Network::start().await;
    let start = Instant::now();
    let (mut stream, head) = network.connect(&network.two().to_uppercase(), ONE).await;
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    assert!(start.elapsed() >= ROUND_TRIP);
    let start = Instant::now();
    echoes(&mut stream).await;
    assert!(start.elapsed() >= ROUND_TRIP);
}

#[tokio::test]
async fn a_relay_leads_to_the_member_that_is_far() {
    let network = Network::start().await;
    let start = Instant::now();
    let mut stream = TcpStream::connect(network.world.topology().relays[0].listen).await.unwrap();
    echoes(&mut stream).await;
    assert!(start.elapsed() >= ROUND_TRIP * 2, "one to connect, one for the echo");
}

#[tokio::test]
async fn who_cannot_be_reached_is_told_with_its_reason() {
    let network = Network::start().await;
    let gone = format!("two.b.x.test:{}", free()[0].port());
    let start = Instant::now();
    let (_, head) = network.connect(&gone, ONE).await;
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
async fn a_member_that_is_cut_off_hangs_and_goes_on_when_it_is_healed() {
    let network = Network::start().await;
    let (mut old, _) = network.connect(&network.two(), ONE).await;
    let (mut client, _) = network.connect(&network.two(), None).await;
    network.cut(member("one"), Part::Elsewhere, Ways::Both).await;
    old.write_all(b"ping").await.unwrap();
    let mut new = network.ask(&network.two(), ONE).await;
    echoes(&mut client).await; // other clients in the region are unaffected
    let mut byte = [0];
    for stream in [&mut old, &mut new] {
        let waiting = timeout(ROUND_TRIP * 3, stream.peek(&mut byte)).await;
        assert!(waiting.is_err(), "expected no data or EOF: {waiting:?}");
    }
    let Answer::Done { faults } = network.order(Request::Clear { id: None }).await else {
        panic!()
    };
    assert_eq!(faults.len(), 1);
    let mut word = [0; 4];
    timeout(LONG, old.read_exact(&mut word)).await.unwrap().unwrap();
    let mut status = [0; 13];
    timeout(LONG, new.read_exact(&mut status)).await.unwrap().unwrap();
    assert_eq!(&status, b"HTTP/1.1 200 ");
}

#[tokio::test]
async fn orders_for_what_is_not_there_are_refused() {
    let network = Network::start().await;
    let region = |name: &str| Part::Region(name.to_owned());
    for (part, words) in [
        (region("c"), "no region \"c\""),
        (member("three"), "no member \"three\""),
        (Part::Zone("b/2".to_owned()), "no zone \"b/2\""),
    ] {
        let (to, ways, effect) = (Part::Elsewhere, Ways::Both, Effect::Cut);
        let fault = Fault { from: part, to, ways, effect };
        match network.order(Request::Set { fault, lease_ms: Some(1) }).await {
            Answer::Refused { error } => assert!(error.starts_with(words), "{error}"),
            Answer::Done { faults } => panic!("{faults:?}"),
        }
    }
    assert_eq!(network.order(Request::Show {}).await, Answer::Done { faults: Vec::new() });
}

/// Added members become reachable, removed ones do not resolve, and open connections survive.
#[tokio::test]
async fn another_topology_disturbs_nobody() {
    let network = Network::start().await;
    let (mut old, _) = network.connect(&network.two(), ONE).await;
    let before = network.world.topology();
    let relay = before.relays[0].listen;
    let seat = Seat { name: "three".to_owned(), ..before.members[1].clone() };
    let topology = Topology {
        members: vec![before.members[0].clone(), seat],
        relays: vec![Relay {
            member: "three".to_owned(),
            listen: free()[0],
            ..before.relays[0].clone()
        }],
        ..Topology::clone(&before)
    };
    let answer = network.order(Request::Load { topology: topology.clone() }).await;
    assert_eq!(answer, Answer::Done { faults: Vec::new() });
    let (mut new, _) = network.connect(&network.two().replace("two", "three"), ONE).await;
    let mut relayed = TcpStream::connect(topology.relays[0].listen).await.unwrap();
    for stream in [&mut old, &mut new, &mut relayed] {
        echoes(stream).await;
    }
    let (_, head) = network.connect(&network.two(), ONE).await;
    assert!(head.contains("; error=dns_error\r\n"), "{head}");
    // The relay's listener is closed asynchronously.
    while TcpStream::connect(relay).await.is_ok() {
        tokio::task::yield_now().await;
    }

    let _taken = TcpListener::bind(relay).await.unwrap();
    let wrong = Topology { relays: before.relays.clone(), ..topology.clone() };
    for (topology, words) in [
        (Topology { regions: Vec::new(), ..topology.clone() }, "unknown region \"a\""),
        (wrong.clone(), "a relay refers to unknown member \"two\""),
        (Topology { members: before.members.clone(), ..wrong }, "relay of a to two at 127.0.0.1"),
    ] {
        match network.order(Request::Load { topology }).await {
            Answer::Refused { error } => assert!(error.contains(words), "{error}"),
            Answer::Done { faults } => panic!("{faults:?}"),
        }
    }
    assert_eq!(*network.world.topology(), topology);
}
