//! A member in a cgroup of 256 MiB holds 200 MB, and survives each way of asking for all of it.

use std::{fs, time::Duration};

use etcd_client::{DeleteOptions, GetOptions, SortOrder, SortTarget, Txn, TxnOp};
use futures::future::join_all;
use rand::Rng;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tonic::Streaming;

use super::{
    Limited,
    stress::transports::{HTTP2_START, send_unfinished_headers},
};
use orrery_proto::etcdserverpb::{
    RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse, kv_client::KvClient,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use orrery_testkit::{
    machine,
    wait::{expect, until},
};

impl Limited {
    /// Writes `keys` values of `bytes` each, in revisions of 400 kB.
    async fn fill(&self, keys: usize, bytes: usize) {
        let (mut client, step) = (self.client().await, 400_000 / bytes);
        let mut random = vec![0; bytes * step];
        rand::rng().fill_bytes(&mut random);
        for first in (0..keys).step_by(step) {
            let put = |(i, value)| TxnOp::put(format!("/{i:05}"), value, None);
            let puts = Vec::from_iter((first..).zip(random.chunks(bytes)).map(put));
            client.txn(Txn::new().and_then(puts)).await.unwrap();
        }
    }

    /// Watches all keys with `prev_kv`, on a connection of its own.
    async fn watch(&self, start_revision: i64) -> Streaming<WatchResponse> {
        let (key, range_end) = ("/".into(), "0".into());
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv: true,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut client =
            WatchClient::new(self.cluster.channel(0).await).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(tokio_stream::once(request)).await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        responses
    }

    async fn expect_alive(&self, after: &str) {
        self.client().await.put("alive", "", None).await.unwrap();
        let peak = machine::peak_resident_bytes(self.cluster.pid(0)) >> 20;
        machine::announce(&format!("{after}: peak RSS {peak} MiB"));
    }
}

#[tokio::test]
async fn lists_and_deletion_with_previous_values() {
    let Some(member) = Limited::start("lists").await else { return };
    member.fill(50_000, 4000).await;
    let url = format!("http://{}/v3/kv/range", member.cluster.client_address(0));
    let mut curl = tokio::process::Command::new("curl");
    curl.args(["-sf", "--noproxy", "*", "-d", r#"{"key":"Lw==","range_end":"MA=="}"#, &url]);
    let json = curl.output().await.unwrap().stdout;
    assert!(json.len() > 266_000_000 && json.ends_with(br#"}],"count":"50000"}"#));
    member.expect_alive("gateway list").await;

    let mut client = member.client().await;
    let sorted = GetOptions::new().with_sort(SortTarget::Value, SortOrder::Descend);
    assert!(client.get("/", Some(sorted.with_prefix().with_limit(1))).await.unwrap().more());
    let all = DeleteOptions::new().with_prefix();
    let error = client.delete("/", Some(all.clone().with_prev_key())).await.unwrap_err();
    assert!(error.to_string().contains("does not fit into the member's memory"), "{error}");

    let expect_all = async |mut watch: Streaming<WatchResponse>| {
        let events = watch.message().await.unwrap().unwrap().events;
        let bytes = events.iter().map(|event| event.prev_kv.as_ref().unwrap().value.len());
        assert_eq!(bytes.sum::<usize>(), 200_000_000);
    };
    let watches = join_all([0; 3].map(|start| member.watch(start))).await;
    let revision = client.delete("/", Some(all)).await.unwrap().header().unwrap().revision();
    join_all(watches.into_iter().map(expect_all)).await;
    expect_all(member.watch(revision).await).await;
    member.expect_alive("deletion with prev_kv watchers").await;
}

#[tokio::test]
async fn concurrent_writes_with_large_responses_and_their_replay() {
    let Some(mut member) = Limited::start("writes").await else { return };
    member.fill(60, 400_000).await;
    let write = async |_| {
        let read = TxnOp::get("/", Some(GetOptions::new().with_prefix()));
        let mut client = member.client().await.kv_client().max_decoding_message_size(usize::MAX);
        let result = client.txn(Txn::new().and_then([TxnOp::put("k", "", None), read])).await;
        // For its memory, or for the time that it takes to apply.
        result.inspect_err(|e| assert!(e.to_string().contains("too many requests"), "{e}")).is_ok()
    };
    let mut written = 0;
    while written < 12 {
        written += join_all((0..12).map(write)).await.into_iter().filter(|is_ok| *is_ok).count();
    }
    member.cluster.kill(&[0]);
    member.cluster.restart(&[0]).await.unwrap();
    member.expect_alive("replay of large transactions").await;
}

#[tokio::test]
async fn stalled_range_streams() {
    let Some(member) = Limited::start("streams").await else { return };
    member.fill(50, 400_000).await;
    let all = RangeRequest { key: "/".into(), range_end: "0".into(), ..Default::default() };
    let mut streams = Vec::new();
    for _ in 0..300 {
        match KvClient::new(member.cluster.channel(0).await).range_stream(all.clone()).await {
            Ok(stream) => streams.push(stream),
            Err(status) => assert!(status.message().contains("does not fit"), "{status}"),
        }
    }
    member.cluster.wait_log(0, "closed a stalled client connection to free memory").await;
    member.expect_alive("300 stalled range streams").await;
}

#[tokio::test]
async fn unfinished_header_blocks() {
    let Some(member) = Limited::start("headers").await else { return };
    let send = async |_| {
        let socket = TcpStream::connect(member.cluster.client_address(0)).await.unwrap();
        // The member closes some connections, and stops reading from others.
        let _ = timeout(Duration::from_secs(5), send_unfinished_headers(socket)).await;
    };
    join_all((0..300).map(send)).await;
    member.expect_alive("unfinished headers").await;
}

#[tokio::test]
async fn connections_that_stay_open_after_a_burst() {
    let Some(member) = Limited::start("bursts").await else { return };
    let address = member.cluster.client_address(0);
    // A GET of `/`, with fields from HPACK's static table, and its cancellation.
    let frame = |head: [u8; 5], call: u32, payload: &[u8]| {
        [&head[..], &(2 * call + 1).to_be_bytes(), payload].concat()
    };
    let get = |call| frame([0, 0, 3, 1, 5], call, b"\x82\x86\x84");
    let reset = |call| [get(call), frame([0, 0, 4, 3, 0], call, &[0, 0, 0, 8])].concat();
    let bursts: [Vec<u8>; 2] =
        [(0..3000).flat_map(get).collect(), (0..15_000).flat_map(reset).collect()];
    let mut sockets = Vec::new();
    for burst in bursts.iter().cycle().take(120) {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let exchange = async {
            socket.write_all(&[HTTP2_START, burst].concat()).await?;
            socket.read_exact(&mut [0; 1000]).await
        };
        // The member closes some connections, and does not answer cancelled calls.
        let _ = timeout(Duration::from_millis(100), exchange).await;
        sockets.push(socket);
    }
    member.cluster.wait_log(0, "to free the memory of its earlier calls").await;
    drop(sockets);
    member.expect_alive("bursts").await;
}

#[tokio::test]
async fn list_of_keys_that_a_migration_leaves_in_its_source() {
    let Some(member) = Limited::start("standby").await else { return };
    let Some(source) = Limited::start("source").await else { return };
    source.fill(50_000, 4000).await;
    let mut connect = tokio::process::Command::new(orrery_testkit::orrery());
    connect.args(["migrate", "connect", "--name=old", "--standby", "--prefix=moved/"]);
    connect.args(["--source-endpoints", &source.cluster.endpoint(0)]);
    let output = connect.args(["--endpoints", &member.cluster.endpoint(0)]).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let mut client = member.client().await;
    let list = |limit| Some(GetOptions::new().with_prefix().with_limit(limit));
    until("the standby", async || {
        let keys = client.get("/", list(500)).await.map(|response| response.kvs().len());
        expect(matches!(keys, Ok(500)), format!("{keys:?}"))
    })
    .await;
    let error = client.get("/", list(0)).await.unwrap_err();
    assert!(error.to_string().contains("does not fit into the member's memory"), "{error}");
    assert_eq!(client.get("/", list(500)).await.unwrap().kvs().len(), 500);
    member.expect_alive("list of the source").await;
}

#[tokio::test]
async fn history_of_a_key_that_is_read_twice() {
    let Some(member) = Limited::start("history").await else { return };
    let mut client = member.client().await;
    for version in 0..50 {
        let value = format!("version {version}\n{}", "same\n".repeat(200_000));
        client.put("key", value, None).await.unwrap();
    }
    let mut history = tokio::process::Command::new(orrery_testkit::orrery());
    history.args(["history", "key", "--endpoints", &member.cluster.endpoint(0)]);
    let text = String::from_utf8(history.output().await.unwrap().stdout).unwrap();
    let lines = text.lines().map(str::trim).filter(|line| line.starts_with('+'));
    let added = lines.filter_map(|line| line.split_once("version ")?.1.parse().ok());
    assert_eq!(added.collect::<Vec<u32>>(), Vec::from_iter(0..50));
}

#[tokio::test]
async fn large_deletions_in_a_row() {
    let Some(member) = Limited::start("deletions").await else { return };
    let client = member.client().await;
    let (ranges, keys) = (8, 2000);
    for first in (0..ranges * keys).step_by(100) {
        let key = |i| format!("/{}/{i:05}{}", i / keys, "k".repeat(4000));
        let puts = Vec::from_iter((first..first + 100).map(|i| TxnOp::put(key(i), "", None)));
        client.kv_client().txn(Txn::new().and_then(puts)).await.unwrap();
    }
    for range in 0..ranges {
        let all = Some(DeleteOptions::new().with_prefix());
        let response = client.kv_client().delete(format!("/{range}/"), all).await.unwrap();
        assert_eq!(response.deleted(), keys);
    }
    // It waits until RocksDB has the deletions.
    client.maintenance_client().defragment().await.unwrap();
    member.expect_alive("deletions").await;
}

#[tokio::test]
async fn stalled_watchers() {
    let Some(member) = Limited::start("stalled").await else { return };
    let _synced = join_all((0..100).map(|_| member.watch(0))).await;
    member.fill(500, 400_000).await;
    // Each of these holds other revisions.
    let _behind = join_all((1..=200).map(|n| member.watch(2 * n))).await;
    let (mut reader, mut next) = (member.watch(2).await, 2);
    while next < 502 {
        // On a busy machine, this client may be taken for stalled too.
        let Ok(Some(response)) = reader.message().await else {
            reader = member.watch(next).await;
            continue;
        };
        for event in response.events {
            assert_eq!(event.kv.as_ref().unwrap().mod_revision, next);
            next += 1;
        }
    }
    member.cluster.wait_log(0, "closed stalled watch streams").await;
    member.expect_alive("300 stalled watch streams").await;
}

#[tokio::test]
async fn restore_test() {
    let Some(mut member) = Limited::start("restore").await else { return };
    member.fill(50_000, 4000).await;
    let (backup, key) = (member.dir.path().join("backup"), member.dir.path().join("key"));
    fs::write(&key, "0123456789abcdef".repeat(4)).unwrap();
    let to = format!("--backup-to=file://{}", backup.display());
    let key = format!("--backup-key-file={}", key.display());
    member.cluster.stop(0).await;
    member.cluster.set_flags(&[&to, &key, "--backup-trial-interval=3s"]);
    member.cluster.restart(&[0]).await.unwrap();
    member.fill(25_000, 4000).await;
    // The first may have begun before the last write. Each takes a minute on a slow machine, and so
    // needs a deadline of its own.
    for _ in 0..2 {
        member.cluster.wait_log_again(0, "backup restore test passed").await;
    }
    member.expect_alive("restore test").await;
}
