//! A member in a cgroup of 256 MiB holds 200 MB, and survives each way of asking for all of it.

use std::fs;

use etcd_client::{DeleteOptions, GetOptions, SortOrder, SortTarget, Txn, TxnOp};
use futures::future::join_all;
use rand::Rng;
use tonic::Streaming;

use super::Limited;
use orrery_proto::etcdserverpb::{
    RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse, kv_client::KvClient,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use orrery_testkit::machine;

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
        result.inspect_err(|e| assert!(e.to_string().contains("does not fit"), "{e}")).is_ok()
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
        member.cluster.wait_log_again(0, "backup restore test passed", 1).await;
    }
    member.expect_alive("restore test").await;
}
