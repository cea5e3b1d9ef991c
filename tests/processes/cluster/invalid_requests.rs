//! Tests that invalid requests and malformed bytes get an error and do not affect other clients.

mod garbage;
mod mutation;
mod raw_call;

use bytes::Bytes;
use orrery_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest, WatchRequest, kv_client::KvClient, lease_client::LeaseClient,
    request_op, watch_client::WatchClient, watch_request,
};
use prost::Message;
use tokio::time::timeout;
use tonic::{Code, Status};

use self::raw_call::{KV_PUT, KV_RANGE, KV_TXN, UNARY_METHODS, call};
use orrery_testkit::{members::Cluster, wait::DEADLINE};

/// Mutated messages for each method.
const MUTATIONS: u64 = 300;

/// Exceeds any decoder's recursion limit.
const NESTED_TXNS: usize = 2000;

/// Asserts that the member still serves valid requests from another client.
async fn assert_serves(cluster: &Cluster, i: usize, after: &str) {
    let work = async {
        let mut client = cluster.client(i).await;
        client.put("good", after, None).await?;
        let reply = client.get("good", None).await?;
        Ok::<_, etcd_client::Error>(reply.kvs()[0].value().to_vec())
    };
    let value = timeout(DEADLINE, work).await;
    let value = value.unwrap_or_else(|_| panic!("member {i} hangs after {after}"));
    let value = value.unwrap_or_else(|error| panic!("member {i} after {after}: {error}"));
    assert_eq!(value, after.as_bytes(), "member {i} after {after}");
}

/// Returns the status code of a call, `Code::Ok` on success.
async fn code_of<T>(call: impl Future<Output = Result<T, Status>>) -> Code {
    let outcome = timeout(DEADLINE, call).await.expect("call timed out");
    outcome.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[track_caller]
fn assert_code(label: &str, actual: Code, expected: Code) {
    assert_eq!(actual, expected, "{label}");
}

fn put(key: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), ..PutRequest::default() }
}

fn range(key: &'static [u8]) -> RangeRequest {
    RangeRequest { key: Bytes::from_static(key), ..RangeRequest::default() }
}

fn txn(operations: impl IntoIterator<Item = request_op::Request>) -> TxnRequest {
    let success = operations.into_iter().map(|request| RequestOp { request: Some(request) });
    TxnRequest { success: success.collect(), ..TxnRequest::default() }
}

fn puts(count: usize) -> TxnRequest {
    txn((0..count).map(|i| request_op::Request::RequestPut(put(i.to_string()))))
}

#[tokio::test]
async fn invalid_kv_requests_get_etcd_codes() {
    let cluster = Cluster::start(1).await;
    let mut kv = KvClient::new(cluster.channel(0).await);
    let put_cases = [
        ("no key", put(""), Code::InvalidArgument),
        ("unknown lease", PutRequest { lease: 7, ..put("a") }, Code::NotFound),
        ("negative lease", PutRequest { lease: -7, ..put("a") }, Code::NotFound),
        (
            "value to ignore",
            PutRequest { ignore_value: true, value: "v".into(), ..put("a") },
            Code::InvalidArgument,
        ),
    ];
    for (label, request, expected) in put_cases {
        assert_code(label, code_of(kv.put(request)).await, expected);
    }
    let range_cases = [
        ("no key", range(b""), Code::InvalidArgument),
        ("future revision", RangeRequest { revision: 1 << 40, ..range(b"a") }, Code::OutOfRange),
        ("negative revision", RangeRequest { revision: -1, ..range(b"a") }, Code::Ok),
        ("minimum revision", RangeRequest { revision: i64::MIN, ..range(b"a") }, Code::Ok),
        ("unknown order", RangeRequest { sort_order: 9, ..range(b"a") }, Code::InvalidArgument),
        ("negative limit", RangeRequest { limit: -1, ..range(b"a") }, Code::Ok),
    ];
    for (label, request, expected) in range_cases {
        assert_code(label, code_of(kv.range(request)).await, expected);
    }
    for (revision, expected) in [(-1, Code::OutOfRange), (1 << 40, Code::OutOfRange)] {
        let request = CompactionRequest { revision, physical: false };
        let label = format!("compact {revision}");
        assert_code(&label, code_of(kv.compact(request)).await, expected);
    }
    assert_serves(&cluster, 0, "wrong numbers").await;
}

#[tokio::test]
async fn invalid_lease_requests_get_etcd_codes() {
    let cluster = Cluster::start(1).await;
    let mut leases = LeaseClient::new(cluster.channel(0).await);
    let grants = [
        ("too long", i64::MAX, 0, Code::OutOfRange),
        ("negative TTL is raised to the minimum", -1, 0, Code::Ok),
        ("i64::MIN is raised to the minimum", i64::MIN, 0, Code::Ok),
        ("new", 60, 5, Code::Ok),
        ("duplicate id", 60, 5, Code::FailedPrecondition),
        ("negative id", 60, -5, Code::Ok),
    ];
    for (label, ttl, id, expected) in grants {
        let actual = code_of(leases.lease_grant(LeaseGrantRequest { ttl, id })).await;
        assert_code(label, actual, expected);
    }
    let revoke = leases.lease_revoke(LeaseRevokeRequest { id: -9 });
    assert_code("unknown lease", code_of(revoke).await, Code::NotFound);
    assert_serves(&cluster, 0, "wrong leases").await;
}

#[tokio::test]
async fn accepts_binary_keys() {
    let cluster = Cluster::start(1).await;
    let mut kv = KvClient::new(cluster.channel(0).await);
    for key in [&b"\0"[..], b"\0\0\0", b"a\0b", b"\xff\xfe\x80", b"\xc3\x28"] {
        let request = PutRequest { value: Bytes::from_static(key), ..put(key) };
        kv.put(request).await.unwrap();
        let reply = kv.range(range(key)).await.unwrap().into_inner();
        assert_eq!(reply.kvs.len(), 1, "{key:?}");
        assert_eq!((&reply.kvs[0].key[..], &reply.kvs[0].value[..]), (key, key));
    }
}

#[tokio::test]
async fn rejects_oversized_requests() {
    let cluster = Cluster::start(1).await;
    let mut kv = KvClient::new(cluster.channel(0).await);
    let over_limit = code_of(kv.txn(puts(129))).await;
    assert_code("129 operations", over_limit, Code::InvalidArgument);
    let at_limit = code_of(kv.txn(puts(128))).await;
    assert_code("128 operations", at_limit, Code::Ok);
    let larger = PutRequest { value: Bytes::from(vec![1; 1_600_000]), ..put("large") };
    assert_code("1.6 MB", code_of(kv.put(larger)).await, Code::InvalidArgument);
    // These exceed the transport limit, so the stream may be reset mid-send.
    let million = code_of(kv.txn(puts(1_000_000))).await;
    assert_ne!(million, Code::Ok, "a million operations");
    let empty = TxnRequest { success: vec![RequestOp::default(); 1_000_000], ..txn([]) };
    let million = code_of(kv.txn(empty)).await;
    assert_code("a million empty operations", million, Code::InvalidArgument);
    assert_serves(&cluster, 0, "a million operations").await;
    let huge = PutRequest { value: Bytes::from(vec![1; 100 << 20]), ..put("huge") };
    assert_ne!(code_of(kv.put(huge)).await, Code::Ok, "100 MB");
    assert_serves(&cluster, 0, "100 MB").await;
}

#[tokio::test]
async fn ignores_empty_watch_requests() {
    let cluster = Cluster::start(1).await;
    let mut watches = WatchClient::new(cluster.channel(0).await);
    let create = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
    let create = watch_request::RequestUnion::CreateRequest(create);
    let unions = [None, None, Some(create), None];
    let requests = unions.map(|request_union| WatchRequest { request_union });
    let mut responses = watches.watch(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let first = timeout(DEADLINE, responses.message()).await.unwrap().unwrap().unwrap();
    assert!(first.created && !first.canceled, "{first:?}");
}

#[tokio::test]
async fn cancels_watch_with_negative_revision() {
    let cluster = Cluster::start(1).await;
    let mut watches = WatchClient::new(cluster.channel(0).await);
    let create = WatchCreateRequest { key: "a".into(), start_revision: -1, ..Default::default() };
    let union = watch_request::RequestUnion::CreateRequest(create);
    let requests = tokio_stream::iter([WatchRequest { request_union: Some(union) }]);
    let mut responses = watches.watch(requests).await.unwrap().into_inner();
    let first = timeout(DEADLINE, responses.message()).await.unwrap().unwrap().unwrap();
    assert!(first.created && first.canceled, "{first:?}");
    assert_serves(&cluster, 0, "a rejected watch").await;
}

#[tokio::test]
async fn responds_to_mutated_messages() {
    let cluster = Cluster::start(1).await;
    let channel = cluster.channel(0).await;
    let seed = orrery_testkit::seed();
    for (method, valid) in UNARY_METHODS {
        for case in 0..MUTATIONS {
            let message = mutation::mutate(&valid(), seed + case);
            let result = timeout(DEADLINE, call(&channel, method, message.clone())).await;
            assert!(result.is_ok(), "{method} hangs, seed {seed}, case {case}: {message:02x?}");
        }
        assert_serves(&cluster, 0, method).await;
    }
}

#[tokio::test]
async fn rejects_malformed_protobuf() {
    let cluster = Cluster::start(1).await;
    let channel = cluster.channel(0).await;
    let mut nested = TxnRequest::default().encode_to_vec();
    for _ in 0..NESTED_TXNS {
        // A `TxnRequest` with one operation in field 2, which holds the inner one in field 4.
        nested = length_delimited(2, &length_delimited(4, &nested));
    }
    let overlong = [&[0x0a][..], &[0xff; 9], &[0x01]].concat();
    let cases = [
        ("nested transactions", KV_TXN, nested),
        ("a length past the end", KV_RANGE, overlong.clone()),
        ("a length past the end", KV_PUT, overlong),
        ("an unfinished varint", KV_RANGE, vec![0xff; 20]),
        ("an unterminated group", KV_RANGE, vec![0x0b; 1000]),
    ];
    for (label, method, message) in cases {
        assert_ne!(code_of(call(&channel, method, message.into())).await, Code::Ok, "{label}");
        assert_serves(&cluster, 0, label).await;
    }
    let unknown = code_of(call(&channel, "/etcdserverpb.KV/Burn", Bytes::new())).await;
    assert_code("an unknown method", unknown, Code::Unimplemented);
}

fn length_delimited(field: u8, content: &[u8]) -> Vec<u8> {
    let mut message = vec![field << 3 | 2];
    prost::encode_length_delimiter(content.len(), &mut message).unwrap();
    message.extend_from_slice(content);
    message
}

#[tokio::test]
async fn survives_garbage_on_client_and_peer_ports() {
    let cluster = Cluster::start(3).await;
    for (i, address) in [(0, cluster.client_address(0)), (1, cluster.peer_address(1))] {
        for (label, bytes) in garbage::payloads() {
            garbage::send(address, &bytes).await;
            assert_serves(&cluster, i, label).await;
        }
        let _idle = garbage::open_idle(address).await;
        for i in cluster.indices() {
            assert_serves(&cluster, i, "idle connections").await;
        }
    }
}
