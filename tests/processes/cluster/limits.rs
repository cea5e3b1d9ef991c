//! Tests of `--max-request-bytes` and `--max-txn-ops`: the exact limits and error messages. Also
//! that a client which has left holds no part of a limit.

use bytes::Bytes;
use futures::{StreamExt, stream};
use orrery_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        WatchCreateRequest, WatchRequest, WatchResponse, compare::TargetUnion, kv_client::KvClient,
        request_op::Request, watch_client::WatchClient, watch_request::RequestUnion,
    },
    v3electionpb::{CampaignRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tonic::{Code, Status, transport::Channel};

use orrery_testkit::{
    http,
    members::{Cluster, Setup},
    wait::{expect, until},
};

const REQUEST_BYTES_MAX: usize = 100_000;

/// etcd's gRPC receive limit: the request limit plus overhead.
const MESSAGE_BYTES_MAX: usize = REQUEST_BYTES_MAX + (512 << 10);

const TXN_OPERATIONS_MAX: usize = 3;

/// A gRPC code and message, both of which clients match on.
type Outcome = (Code, String);

async fn start() -> (Cluster, Channel) {
    let mut setup = Setup::new(1);
    setup.flags = vec![
        format!("--max-request-bytes={REQUEST_BYTES_MAX}"),
        format!("--max-txn-ops={TXN_OPERATIONS_MAX}"),
    ];
    let cluster = setup.start().await;
    let channel = cluster.channel(0).await;
    (cluster, channel)
}

fn outcome<T>(result: Result<T, Status>) -> Outcome {
    result.map_or_else(
        |status| (status.code(), status.message().to_owned()),
        |_| (Code::Ok, String::new()),
    )
}

#[track_caller]
fn check(label: &str, actual: Outcome, code: Code, text: &str) {
    assert_eq!(actual, (code, text.to_owned()), "{label}");
}

fn large(bytes: usize) -> Bytes {
    vec![b'x'; bytes].into()
}

fn put(value: Bytes) -> PutRequest {
    PutRequest { key: "a".into(), value, ..PutRequest::default() }
}

fn get(key: Bytes) -> RangeRequest {
    RangeRequest { key, ..RangeRequest::default() }
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn value_is(value: Bytes) -> Compare {
    Compare {
        key: "a".into(),
        target: 3,
        target_union: Some(TargetUnion::Value(value)),
        ..Compare::default()
    }
}

async fn watch(channel: &Channel, key: Bytes) -> Result<Option<WatchResponse>, Status> {
    let create = WatchCreateRequest { key, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut responses = WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
    responses.message().await
}

#[tokio::test]
async fn rejects_writes_over_request_limit() {
    let (_cluster, channel) = start().await;
    let mut kv = KvClient::new(channel.clone());
    let (invalid, too_large) = (Code::InvalidArgument, "etcdserver: request is too large");
    // etcd limits the size of the log entry. The entry wraps the request in a field (1 byte tag, 3
    // bytes length) and adds a header: tag and length (3), the ID's tag (1) and the ID (9 or 10).
    let entry = |value: usize, id: usize| put(large(value)).encoded_len() + 1 + 3 + 3 + 1 + id;
    let largest = REQUEST_BYTES_MAX - (entry(99_000, 10) - 99_000);
    assert_eq!(entry(largest, 10), REQUEST_BYTES_MAX);
    check("the largest put", outcome(kv.put(put(large(largest))).await), Code::Ok, "");
    let larger = put(large(largest + 2));
    check("a put just over the limit", outcome(kv.put(larger).await), invalid, too_large);
    check("a put", outcome(kv.put(put(large(200_000))).await), invalid, too_large);
    let delete = |key| DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    let deleted = kv.delete_range(delete(large(200_000))).await;
    check("a delete", outcome(deleted), invalid, too_large);
    let success = vec![operation(Request::RequestPut(put(large(200_000))))];
    let txn = TxnRequest { success, ..TxnRequest::default() };
    check("a txn", outcome(kv.txn(txn).await), invalid, too_large);
    let compare = vec![value_is(large(200_000))];
    let success = vec![operation(Request::RequestDeleteRange(delete("a".into())))];
    let txn = TxnRequest { compare, success, ..TxnRequest::default() };
    check("a txn with a large compare", outcome(kv.txn(txn).await), invalid, too_large);

    // The lock and election services do not preserve error codes.
    let mut lock = LockClient::new(channel.clone());
    let locked = lock.lock(LockRequest { name: large(200_000), lease: 0 }).await;
    check("a lock", outcome(locked), Code::Unknown, too_large);
    let unlocked = lock.unlock(UnlockRequest { key: large(200_000) }).await;
    check("an unlock", outcome(unlocked), Code::Unknown, too_large);
    let campaign = CampaignRequest { name: "e".into(), value: large(200_000), lease: 0 };
    let result = ElectionClient::new(channel).campaign(campaign).await;
    check("a campaign", outcome(result), Code::Unknown, too_large);
}

#[tokio::test]
async fn allows_reads_up_to_message_limit() {
    let (_cluster, channel) = start().await;
    let mut kv = KvClient::new(channel.clone());
    check("a range", outcome(kv.range(get(large(200_000))).await), Code::Ok, "");
    let compare = vec![value_is(large(200_000))];
    let success = vec![operation(Request::RequestRange(get(large(200_000))))];
    let txn = TxnRequest { compare, success, ..TxnRequest::default() };
    check("a txn that reads", outcome(kv.txn(txn).await), Code::Ok, "");
    let txn = TxnRequest { compare: vec![value_is(large(200_000))], ..TxnRequest::default() };
    check("a txn that compares", outcome(kv.txn(txn).await), Code::Ok, "");
    check("a watch", outcome(watch(&channel, large(200_000)).await), Code::Ok, "");
}

#[tokio::test]
async fn rejects_oversized_messages_like_grpc_go() {
    let (_cluster, channel) = start().await;
    let mut kv = KvClient::new(channel.clone());
    let overhead = put(large(MESSAGE_BYTES_MAX)).encoded_len() - MESSAGE_BYTES_MAX;
    let largest = put(large(MESSAGE_BYTES_MAX - overhead));
    assert_eq!(largest.encoded_len(), MESSAGE_BYTES_MAX);
    let too_large = "etcdserver: request is too large";
    check("the largest message", outcome(kv.put(largest).await), Code::InvalidArgument, too_large);

    let message = |size: usize| {
        format!("grpc: received message larger than max ({size} vs. {MESSAGE_BYTES_MAX})")
    };
    let code = Code::ResourceExhausted;
    let req = put(large(MESSAGE_BYTES_MAX - overhead + 1));
    let size = req.encoded_len();
    check("a put", outcome(kv.put(req).await), code, &message(size));
    let req = get(large(700_000));
    let size = req.encoded_len();
    check("a range", outcome(kv.range(req.clone()).await), code, &message(size));
    let stream = async { kv.range_stream(req).await?.into_inner().message().await };
    check("a range stream", outcome(stream.await), code, &message(size));
    let req = TxnRequest { compare: vec![value_is(large(700_000))], ..TxnRequest::default() };
    let size = req.encoded_len();
    check("a txn", outcome(kv.txn(req).await), code, &message(size));
    let create = WatchCreateRequest { key: large(700_000), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let size = request.encoded_len();
    check("a watch", outcome(watch(&channel, large(700_000)).await), code, &message(size));
}

#[tokio::test]
async fn enforces_max_txn_ops() {
    let (_cluster, channel) = start().await;
    let mut kv = KvClient::new(channel);
    let operations = |count: usize| -> Vec<RequestOp> {
        let keys = (0..count).map(|number| Bytes::from(number.to_string()));
        keys.map(|key| operation(Request::RequestRange(get(key)))).collect()
    };
    let compares = |count| vec![value_is("1".into()); count];
    let txn = |compare, success, failure| TxnRequest {
        compare: compares(compare),
        success: operations(success),
        failure: operations(failure),
    };
    let nest = |outer: TxnRequest, inner: TxnRequest| {
        let nested = operation(Request::RequestTxn(inner));
        TxnRequest { success: [outer.success, vec![nested]].concat(), ..outer }
    };
    let cases = [
        (txn(3, 3, 3), true),
        (txn(4, 0, 0), false),
        (txn(0, 4, 0), false),
        (txn(0, 0, 4), false),
        // A nested transaction gets the limit minus its parent's longest list.
        (nest(txn(0, 0, 0), txn(2, 2, 2)), true),
        (nest(txn(0, 0, 0), txn(0, 3, 0)), false),
        (nest(txn(2, 0, 0), txn(0, 1, 1)), true),
        (nest(txn(2, 0, 0), txn(0, 0, 2)), false),
        (nest(txn(0, 2, 0), txn(0, 0, 0)), true),
        (nest(txn(0, 2, 0), txn(1, 0, 0)), false),
    ];
    for (number, (txn, is_accepted)) in cases.into_iter().enumerate() {
        let (code, text) = match is_accepted {
            true => (Code::Ok, ""),
            false => (Code::InvalidArgument, "etcdserver: too many operations in txn request"),
        };
        check(&format!("case {number}"), outcome(kv.txn(txn).await), code, text);
    }
}

#[tokio::test]
async fn watch_before_a_pipelined_request_ends_with_its_client() {
    let cluster = Setup::new(1).start().await;
    let address = cluster.client_address(0);
    let watchers = async |expected: f64| {
        let count = http::metric(address, "etcd_debugging_mvcc_watcher_total").await;
        expect(count == expected, count)
    };
    let body = r#"{"create_request":{"key":"YQ=="}}"#;
    let length = body.len();
    let request =
        format!("POST /v3/watch HTTP/1.1\r\nhost: m0\r\ncontent-length: {length}\r\n\r\n{body}");
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(request.repeat(2).as_bytes()).await.unwrap();
    assert!(socket.read(&mut [0; 4096]).await.unwrap() > 0);
    until("the watcher", async || watchers(1.0).await).await;
    drop(socket);
    until("the watcher's end", async || watchers(0.0).await).await;
}
