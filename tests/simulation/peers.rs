//! Peer transport behaviour across a network partition.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
    stream::BoxStream,
};
use orrery_proto::etcdserverpb::Member;
use orrery_raft::{
    PAYLOAD_BYTES_MAX,
    message::{AppendReply, AppendRequest, RemoteError, Reply, Request, SnapshotReply},
    transport::{
        AppendRequests, Handler, Identity, IncomingSnapshot, Options, PeerError, PeerFilter, Peers,
        Refusal,
    },
};
use orrery_types::{ClusterId, MemberId};
use tokio::time::{Instant, sleep, timeout};

use super::network::SimNetwork;

const IDLE_TIMEOUT: Duration = Duration::from_millis(800);

struct AllowAll;

impl PeerFilter for AllowAll {
    fn admit(&self, _: MemberId, _: u64) -> Result<(), Refusal> {
        Ok(())
    }

    fn on_refused(&self, by: MemberId, _: u64, refusal: &Refusal) {
        panic!("rejected by {by}: {refusal}");
    }
}

/// Echoes calls, accepts appends, and does nothing else.
struct Echo;

fn unused<T>() -> Result<T, RemoteError> {
    Err(RemoteError("unused".to_owned()))
}

impl Handler for Echo {
    fn handle(&self, _: MemberId, request: Request) -> BoxFuture<'_, Result<Reply, RemoteError>> {
        let reply = match request {
            Request::Call(call) => Ok(Reply::Call(call)),
            _ => unused(),
        };
        ready(reply).boxed()
    }

    fn append_stream(
        &self,
        _: MemberId,
        requests: AppendRequests,
    ) -> BoxStream<'_, Result<AppendReply, RemoteError>> {
        requests.map(|request| Ok(AppendReply::Accepted(request.prev))).boxed()
    }

    fn snapshot(
        &self,
        _: MemberId,
        _: IncomingSnapshot,
    ) -> BoxFuture<'_, Result<SnapshotReply, RemoteError>> {
        ready(unused()).boxed()
    }

    fn version(&self) -> String {
        "{}".to_owned()
    }

    fn members(&self) -> Vec<Member> {
        vec![]
    }
}

fn peers(id: u64) -> Peers {
    let member = MemberId(id);
    Peers::new(Options {
        identity: Identity { cluster: ClusterId(1), member, incarnation: id, group: 0 },
        network: Arc::new(SimNetwork),
        tls: None,
        filter: Arc::new(AllowAll),
        idle_timeout: IDLE_TIMEOUT,
        payload_bytes_max: PAYLOAD_BYTES_MAX,
        formats: Default::default(),
        seed: id,
    })
}

/// Runs member 1 while member 2 is partitioned for 10 s and then reconnected.
async fn observe_partition(record: impl Fn(&str)) {
    let two = MemberId(2);
    let peers = peers(1);
    peers.set_addresses(two, vec!["http://two:2380".parse().unwrap()]);
    let call = async || peers.call(two, Bytes::from_static(b"x"), Duration::from_secs(5)).await;
    while call().await.is_err() {
        sleep(Duration::from_millis(10)).await; // until the other host has started
    }
    record("connected");
    let (sender, mut replies) = peers.append_stream(two).await.unwrap();
    let append =
        |vote| AppendRequest { vote, prev: None, entries: vec![], commit: None, traces: vec![] };
    let vote = orrery_types::Vote { term: 1, node: 1, committed: true };
    sender.send(append(vote)).await.unwrap();
    assert_eq!(replies.next().await, Some(Ok(AppendReply::Accepted(None))));

    turmoil::partition("one", "two");
    let partitioned_at = Instant::now();
    sender.send(append(vote)).await.unwrap();
    assert_eq!(call().await, Err(PeerError::Disconnected));
    record("call lost");
    assert_eq!(replies.next().await, Some(Err(PeerError::TimedOut)));
    record("stream lost");
    assert!(partitioned_at.elapsed() < 2 * IDLE_TIMEOUT, "{:?}", partitioned_at.elapsed());
    sleep(Duration::from_secs(10)).await;
    let start = Instant::now();
    assert!(matches!(call().await, Err(PeerError::Unreachable { .. })));
    assert!(start.elapsed() < Duration::from_millis(100), "should fail fast while down");

    turmoil::repair("one", "two");
    let reconnect = async {
        while call().await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(4), reconnect).await.expect("at most one backoff and one dial");
    record("back");
    peers.append_stream(two).await.unwrap();
    record("stream back");
}

fn run(seed: u64) -> Vec<String> {
    let events = Arc::new(Mutex::new(Vec::new()));
    let mut simulation =
        turmoil::Builder::new().rng_seed(seed).simulation_duration(Duration::from_secs(60)).build();
    simulation.host("two", || async {
        let peers = peers(2);
        let bound = peers.bind(&"http://two:2380".parse()?).await?;
        peers.serve(bound, Arc::new(Echo));
        std::future::pending().await
    });
    let sink = Arc::clone(&events);
    simulation.client("one", async move {
        let started = Instant::now();
        let record = |event: &str| {
            sink.lock().unwrap().push(format!("{event} {:?}", started.elapsed()));
        };
        observe_partition(record).await;
        Ok(())
    });
    simulation.run().unwrap();
    drop(simulation);
    let events = events.lock().unwrap();
    events.clone()
}

#[test]
fn transport_detects_partition_and_reconnects() {
    for seed in 0..20 {
        let events = run(seed);
        assert_eq!(events.len(), 5, "seed {seed}: {events:?}");
        assert_eq!(run(seed), events, "seed {seed} is not deterministic");
    }
}
