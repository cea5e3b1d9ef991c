//! Tests of oversized watch responses, with and without fragmentation.

use bytes::Bytes;
use futures::{StreamExt, stream};
use orrery_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse, kv_client::KvClient, request_op::Request, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use prost::Message;
use tokio::time::timeout;
use tonic::{Streaming, transport::Channel};

use orrery_testkit::{members::Setup, wait::DEADLINE};

const MIB: usize = 1 << 20;

/// Fits a transaction with two 1 MiB values.
const REQUEST_BYTES_MAX: usize = 2 * MIB + MIB / 2;

/// The request limit plus etcd's gRPC overhead allowance. Fragments must stay below it.
const RESPONSE_BYTES_MAX: usize = REQUEST_BYTES_MAX + MIB / 2;

const KEYS: usize = 6;

async fn watch(channel: &Channel, create: WatchCreateRequest) -> Streaming<WatchResponse> {
    let create =
        WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true, ..create };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().expect("stream closed").created);
    responses
}

/// An event's key, revision and previous value size.
type Event = (String, i64, Option<usize>);

/// Receives events up to revision `last`. Returns each reassembled response with its fragment
/// count.
async fn receive(stream: &mut Streaming<WatchResponse>, last: i64) -> Vec<(usize, Vec<Event>)> {
    let mut all = Vec::new();
    let (mut parts, mut events) = (0, Vec::new());
    loop {
        let response = timeout(DEADLINE, stream.message()).await.expect("timed out");
        let response = response.unwrap().expect("stream closed");
        let size = response.encoded_len();
        let is_fragment = parts > 0 || response.fragment;
        assert!(!is_fragment || size < RESPONSE_BYTES_MAX, "fragment of {size} bytes");
        assert!(!response.events.is_empty(), "an empty response");
        parts += 1;
        events.extend(response.events.iter().map(|event| {
            let kv = event.kv.as_ref().unwrap();
            let key = String::from_utf8(kv.key.to_vec()).unwrap();
            (key, kv.mod_revision, event.prev_kv.as_ref().map(|before| before.value.len()))
        }));
        if !response.fragment {
            let newest = events.last().map_or(0, |(_, revision, _)| *revision);
            all.push((parts, std::mem::take(&mut events)));
            parts = 0;
            if newest == last {
                return all;
            }
        }
    }
}

fn put(key: usize) -> PutRequest {
    let value = Bytes::from(vec![b'v'; MIB]);
    PutRequest { key: key.to_string().into(), value, ..PutRequest::default() }
}

/// Puts all keys, overwrites two in one transaction, then deletes all in one revision.
async fn write(channel: &Channel) -> i64 {
    let mut kv = KvClient::new(channel.clone());
    for key in 0..KEYS {
        kv.put(put(key)).await.unwrap();
    }
    let both = [put(0), put(1)].map(|put| RequestOp { request: Some(Request::RequestPut(put)) });
    kv.txn(TxnRequest { success: both.to_vec(), ..TxnRequest::default() }).await.unwrap();
    let everything =
        DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
    let deleted = kv.delete_range(everything).await.unwrap().into_inner();
    assert_eq!(usize::try_from(deleted.deleted), Ok(KEYS));
    deleted.header.unwrap().revision
}

/// Returns the events that [`write`] causes, in order.
fn expected_events() -> Vec<Event> {
    let revision = |i: usize| i64::try_from(i + 2).unwrap();
    let puts = (0..KEYS).map(|key| (key.to_string(), revision(key), None));
    let updates = [0, 1].map(|key: usize| (key.to_string(), revision(KEYS), Some(MIB)));
    let deletes = (0..KEYS).map(|key| (key.to_string(), revision(KEYS + 1), Some(MIB)));
    puts.chain(updates).chain(deletes).collect()
}

/// Asserts that no event is missing, and that a revision is split only across fragments.
#[track_caller]
fn check(batches: &[(usize, Vec<Event>)]) {
    let all: Vec<Event> = batches.iter().flat_map(|(_, events)| events.clone()).collect();
    assert_eq!(all, expected_events());
    for pair in batches.windows(2) {
        let (before, after) = (pair[0].1.last().unwrap(), &pair[1].1[0]);
        assert!(before.1 < after.1, "revision {} is split", after.1);
    }
}

#[tokio::test]
async fn fragments_large_revisions_only_on_request() {
    let mut setup = Setup::new(1);
    setup.flags = vec![format!("--max-request-bytes={REQUEST_BYTES_MAX}")];
    let cluster = setup.start().await;
    let channel = cluster.channel(0).await;
    let create = |fragment, start_revision| WatchCreateRequest {
        fragment,
        start_revision,
        ..WatchCreateRequest::default()
    };
    let mut live = watch(&channel, create(true, 0)).await;
    let mut live_whole = watch(&channel, create(false, 0)).await;
    let (last, fragmented, whole) =
        tokio::join!(write(&channel), receive(&mut live, 9), receive(&mut live_whole, 9));
    assert_eq!(last, 9);
    let mut late = watch(&channel, create(true, 1)).await;
    let mut late_whole = watch(&channel, create(false, 1)).await;
    let late_fragmented = receive(&mut late, last).await;
    let late_whole = receive(&mut late_whole, last).await;
    for batches in [&fragmented, &whole, &late_fragmented, &late_whole] {
        check(batches);
    }
    // With previous values, the transaction is 4 MiB and the delete 6 MiB.
    for batches in [&fragmented, &late_fragmented] {
        let (parts, _) = batches.last().unwrap();
        assert!(*parts >= 3, "delete has {parts} fragments");
    }
    assert!(fragmented[KEYS].0 >= 2, "transaction has {} fragments", fragmented[KEYS].0);
    for batches in [&whole, &late_whole] {
        assert!(batches.iter().all(|(parts, _)| *parts == 1), "unrequested fragments");
    }
}
