//! Memory usage of many concurrent large ranges, as when API servers start together.

use axum::body::{Body, BodyDataStream};
use bytes::{BufMut, Bytes, BytesMut};
use etcd_client::{Txn, TxnOp};
use futures::{StreamExt, future::join_all};
use orrery_proto::etcdserverpb::RangeRequest;
use prost::Message;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tonic::transport::Channel;
use tower::ServiceExt;

use orrery_testkit::{
    machine::{announce, exclusive, peak_resident_bytes, resident_bytes},
    members::Cluster,
    wait::{expect, until},
};

/// Value bytes written per transaction.
const TXN_BYTES: usize = 1 << 20;

const METHODS: [&str; 2] = ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/RangeStream"];

/// Bytes that every client reads before any continues. Exceeds all transport buffers.
const HEAD_BYTES: usize = 16 << 20;

/// Parameters of a concurrent list workload.
#[derive(Clone, Copy, Debug)]
struct Load {
    lists: usize,
    store_bytes: usize,
    value_bytes: usize,
}

#[tokio::test]
#[ignore = "long"]
async fn hundred_lists_of_1_gib_use_under_512_mib() {
    let _lock = exclusive();
    for value_bytes in [8 << 10, 1 << 20] {
        check(Load { lists: 100, store_bytes: 1 << 30, value_bytes }, 512).await;
    }
}

/// Pages must be limited by bytes. Reading up to 256 values before their size is known makes these
/// 20 lists of 48 values of 1 MiB take 1.2 GiB.
#[tokio::test]
async fn large_lists_use_bounded_memory_and_release_it() {
    check(Load { lists: 20, store_bytes: 48 << 20, value_bytes: 1 << 20 }, 256).await;
}

async fn check(load: Load, mebibytes_max: u64) {
    let mut cluster = Cluster::start(1).await;
    fill(&cluster, load).await;
    // Restart, so that loading does not count towards peak memory.
    cluster.stop(0).await;
    cluster.restart(&[0]).await.unwrap();
    assert_eq!(cluster.client(0).await.get(key(0), None).await.unwrap().count(), 1);
    let pid = cluster.pid(0);
    let before = peak_resident_bytes(pid);

    let endpoint = cluster.endpoint(0);
    let open = |number: usize| List::open(&endpoint, METHODS[number % METHODS.len()]);
    let mut lists = join_all((0..load.lists).map(open)).await;
    lists.truncate(METHODS.len());
    for mut list in lists {
        list.read(usize::MAX).await;
        assert!(list.bytes > load.store_bytes, "a list ended after {} bytes", list.bytes);
    }
    let growth = peak_resident_bytes(pid).saturating_sub(before) >> 20;
    announce(&format!("{load:?}: RSS grew by {growth} MiB"));
    assert!(growth < mebibytes_max, "RSS grew by {growth} MiB");

    until(&format!("most of {growth} MiB to be released"), async || {
        let left = resident_bytes(pid).saturating_sub(before) >> 20;
        expect(left <= growth / 2, left)
    })
    .await;
}

/// Loads random values, so that the store is as large as the response.
async fn fill(cluster: &Cluster, Load { store_bytes, value_bytes, .. }: Load) {
    let mut client = cluster.client(0).await;
    let mut values = vec![0; TXN_BYTES];
    StdRng::seed_from_u64(1).fill_bytes(&mut values);
    let mut keys = (0..).map(key);
    for _ in 0..store_bytes / TXN_BYTES {
        let puts = values.chunks(value_bytes).zip(&mut keys);
        let puts: Vec<TxnOp> = puts.map(|(value, key)| TxnOp::put(key, value, None)).collect();
        client.txn(Txn::new().and_then(puts)).await.unwrap();
    }
}

fn key(number: usize) -> String {
    format!("listed/{number:08}")
}

/// A response that is counted and discarded, because 100 of them would not fit in memory.
struct List {
    body: BodyDataStream,
    bytes: usize,
}

impl List {
    /// Sends the request on a new connection and reads the first `HEAD_BYTES`.
    async fn open(endpoint: &str, method: &str) -> List {
        let channel = Channel::from_shared(endpoint.to_owned()).unwrap().connect().await.unwrap();
        let range = RangeRequest {
            key: "listed/".into(),
            range_end: "listed0".into(),
            ..RangeRequest::default()
        };
        let request = http::Request::post(method)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(tonic::body::Body::new(Body::from(framed(&range))))
            .unwrap();
        let response = channel.oneshot(request).await.unwrap();
        let mut list = List { body: Body::new(response.into_body()).into_data_stream(), bytes: 0 };
        list.read(HEAD_BYTES).await;
        list
    }

    /// Reads until `bytes` have been received in total, or to the end.
    async fn read(&mut self, bytes: usize) {
        while self.bytes < bytes
            && let Some(chunk) = self.body.next().await
        {
            self.bytes += chunk.unwrap().len();
        }
    }
}

/// Encodes an uncompressed, length-prefixed gRPC message.
fn framed(message: &impl Message) -> Bytes {
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(message.encoded_len() as u32);
    framed.put(message.encode_to_vec().as_slice());
    framed.freeze()
}
