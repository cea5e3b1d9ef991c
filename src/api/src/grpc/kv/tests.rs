//! Tests of large range responses, both unary (several frames) and streamed (several messages).

use std::sync::Arc;

use axum::body::{Body, Bytes, to_bytes};
use futures::{FutureExt, TryStreamExt, future::ready};
use prost::Message;

use super::{
    large_response::{self, OpenView},
    range_stream::Chunks,
    read_memory::{ReadKind, ReadMemory},
};
use crate::memory::{
    CallMemory,
    tests::{exhaust, share},
};
use orrery_memory::{Class, Share};
use orrery_proto::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, range_request::SortTarget,
    request_op::Request,
};
use orrery_state_machine::View;
use orrery_storage::{Location, Storage};
use orrery_tables::mvcc::{self, Head, WriteTxn, compaction};
use orrery_types::Revision;

/// Creates a store with `keys` keys, whose values are large enough to fill several pages.
fn storage(keys: usize) -> Storage {
    let storage = Storage::open(Location::Memory).unwrap();
    put(&storage, keys);
    storage
}

/// Puts all keys in one revision.
fn put(storage: &Storage, keys: usize) {
    let snapshot = storage.snapshot();
    let (head, mut batch) = (Head::read(&snapshot).unwrap(), snapshot.batch());
    let mut txn = WriteTxn::new(&mut batch, head);
    for number in 0..keys {
        let key = Bytes::from(format!("key{number:04}"));
        let previous = txn.live(&key).unwrap();
        txn.put(key, vec![b'v'; number % 7 * 5000].into(), None, previous);
    }
    txn.finish();
    batch.write().unwrap();
}

fn compact(storage: &Storage, rev: i64) {
    let snapshot = storage.snapshot();
    let (head, mut batch) = (Head::read(&snapshot).unwrap(), snapshot.batch());
    Head { compact_rev: Revision::from_wire(rev), ..head }.put(&mut batch);
    batch.write().unwrap();
    compaction::finish(storage).unwrap();
}

fn view(storage: &Storage) -> View {
    View::new(storage.snapshot()).unwrap()
}

fn views(storage: &Storage) -> OpenView {
    let storage = storage.clone();
    Arc::new(move || ready(Ok(view(&storage))).boxed())
}

fn memory(share: &Share) -> ReadMemory {
    ReadMemory::new(CallMemory::unopened(share), ReadKind::Scan)
}

fn all() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn framed(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    [&[0], &length[..], &message.encode_to_vec()[..]].concat()
}

/// Returns the body that a client receives once the deferred keys are spliced in.
async fn wire_body<T: Message>(resp: tonic::Response<T>) -> Bytes {
    let length = large_response::encoded_len(&resp);
    let mut encoded = axum::response::Response::new(Body::from(framed(resp.get_ref())));
    *encoded.extensions_mut() = resp.extensions().clone();
    let body = to_bytes(large_response::splice(encoded).into_body(), usize::MAX).await.unwrap();
    assert_eq!(body.len(), 5 + length);
    body
}

#[tokio::test]
async fn deferred_response_is_byte_identical() {
    let share = share();
    let check = async |keys: usize, request: RangeRequest, is_inline: bool| {
        let storage = storage(keys);
        let header =
            Some(ResponseHeader { revision: 2, member_id: u64::MAX, ..Default::default() });
        let mut full = view(&storage).keys().range(&request).unwrap();
        full.header = header;
        let mut read =
            large_response::read_range(&view(&storage), &request, &mut memory(&share)).unwrap();
        read.response.header = header;
        let resp = read.into_response(|| views(&storage)).unwrap();
        let inline = resp.get_ref().kvs.len();
        assert_eq!(inline == full.kvs.len(), is_inline, "{keys} keys for {request:?}");
        assert_eq!(inline + large_response::deferred_keys(&resp, 0), full.kvs.len());
        assert!(wire_body(resp).await == framed(&full), "{keys} keys for {request:?}");
    };
    check(0, all(), true).await;
    check(10, all(), true).await;
    // The second leaves room in the cache for two pages.
    for taken in [0, share.account().size() / 6 - 600_000] {
        let _taken = share.charge(Class::Cache, taken).unwrap();
        check(100, all(), false).await;
        check(100, RangeRequest { limit: 90, ..all() }, false).await;
        check(100, RangeRequest { sort_order: 2, ..all() }, false).await;
        check(100, RangeRequest { keys_only: true, ..all() }, true).await;
    }
}

#[tokio::test]
async fn splices_txn_ranges_in_order() {
    let storage = storage(100);
    let ranges = [
        RangeRequest { limit: 2, ..all() },
        all(),
        RangeRequest { key: "none".into(), ..Default::default() },
        RangeRequest { limit: 70, ..all() },
    ];
    let operations = ranges.map(|range| RequestOp { request: Some(Request::RequestRange(range)) });
    let request = TxnRequest { success: operations.into(), ..Default::default() };
    let full = view(&storage).keys().txn(&request).unwrap();
    let read = large_response::read_txn(&view(&storage), &request, &mut memory(&share())).unwrap();
    let resp = read.into_response(|| views(&storage)).unwrap();
    let deferred = [0, 1, 2, 3, 4].map(|range| large_response::deferred_keys(&resp, range));
    assert_eq!(deferred, [0, 100, 0, 70, 0]);
    assert!(wire_body(resp).await == framed(&full));
}

#[tokio::test]
async fn stream_chunks_keys_and_ends_with_header() {
    async fn check(keys: usize, request: RangeRequest, chunk_bytes: usize) {
        let storage = storage(keys);
        let full = view(&storage).keys().range(&request).unwrap();
        let chunks = Chunks::begin(&view(&storage), &request, &mut memory(&share())).unwrap();
        let header = chunks.header();
        let messages = chunks.into_stream(header, views(&storage), chunk_bytes);
        let messages: Vec<_> = messages.try_collect().await.unwrap();
        let messages = messages.into_iter().map(|message| message.range_response.unwrap());
        let mut messages: Vec<RangeResponse> = messages.collect();
        for message in &messages {
            let is_small = message.encoded_len() <= chunk_bytes + 100 || message.kvs.len() == 1;
            assert!(is_small, "{} bytes of {chunk_bytes}", message.encoded_len());
        }
        let mut last = messages.pop().unwrap();
        let mut kvs = Vec::new();
        for message in messages {
            kvs.extend(message.kvs.clone());
            assert!(!message.kvs.is_empty());
            assert_eq!(message, RangeResponse { kvs: message.kvs.clone(), ..Default::default() });
        }
        assert_eq!(last.kvs.is_empty(), full.kvs.is_empty());
        kvs.append(&mut last.kvs);
        assert!(RangeResponse { kvs, ..last } == full, "{keys} keys for {request:?}");
    }
    for chunk_bytes in [1, 20_000, 1 << 20] {
        check(0, all(), chunk_bytes).await;
        check(10, all(), chunk_bytes).await;
        check(100, all(), chunk_bytes).await;
        check(100, RangeRequest { limit: 60, ..all() }, chunk_bytes).await;
        check(100, RangeRequest { count_only: true, ..all() }, chunk_bytes).await;
    }
}

/// Writes and compacts while the stream is partly read.
#[tokio::test]
async fn stream_reads_one_revision_until_compacted() {
    let storage = storage(100);
    let full = view(&storage).keys().range(&all()).unwrap();
    let chunks = Chunks::begin(&view(&storage), &all(), &mut memory(&share())).unwrap();
    let mut messages = chunks.into_stream(None, views(&storage), 20_000);
    let mut kvs = messages.try_next().await.unwrap().unwrap().range_response.unwrap().kvs;

    put(&storage, 100);
    put(&storage, 100);
    compact(&storage, 2);
    while kvs.len() < 60 {
        kvs.extend(messages.try_next().await.unwrap().unwrap().range_response.unwrap().kvs);
    }
    assert!(kvs == full.kvs[..kvs.len()]);

    compact(&storage, 3);
    let error = loop {
        match messages.try_next().await {
            Ok(message) => assert!(message.is_some(), "stream ended without an error"),
            Err(error) => break error,
        }
    };
    assert_eq!(error.message(), "etcdserver: mvcc: required revision has been compacted");
}

#[test]
fn read_fails_instead_of_holding_what_is_not_charged() {
    let (storage, share) = (storage(10), share());
    let read = |key: &'static str| {
        let mut memory = ReadMemory::new(CallMemory::unopened(&share), ReadKind::SingleKeys);
        let get = RangeRequest { key: key.into(), ..Default::default() };
        large_response::read_range(&view(&storage), &get, &mut memory)?;
        Ok(share.account().usage().used_bytes)
    };
    assert!(read("key0006").unwrap() > 30_000);
    let _others = exhaust(&share);
    assert_eq!(read("key0006"), Err(mvcc::Error::TOO_LARGE));
    read("key0000").expect("the call's own charge covers a small value");
}

/// An RPC is dropped on deadline or disconnect while a blocking thread may still be reading.
#[test]
fn cancelled_read_stops() {
    let storage = storage(100);
    let by_value = RangeRequest { sort_target: SortTarget::Value.into(), ..all() };
    let count_only = RangeRequest { count_only: true, ..all() };
    for request in [all(), by_value, count_only] {
        let view = view(&storage);
        drop(view.keys().snapshot().cancel_on_drop());
        let read = large_response::read_range(&view, &request, &mut memory(&share()))
            .map(|read| read.response.count);
        assert_eq!(
            read,
            Err(mvcc::Error::Storage(orrery_storage::Error::Cancelled)),
            "{request:?}"
        );
    }
}
