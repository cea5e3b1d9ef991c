//! Checks that the fast path and the router produce identical responses and metrics.

use std::{convert::Infallible, future::poll_fn, time::Duration};

use futures::{StreamExt, stream};
use prometheus_client::{encoding::text, registry::Registry};
use tonic::{async_trait, service::Routes};
use tower::ServiceExt;

use super::*;
use crate::{
    grpc::{Extent, Metrics, gated, readiness::Readiness, require_leader::Leadership},
    node::{Error, Serves},
    settings::Settings,
};
use base::{
    proto::etcdserverpb::{
        CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse,
        PutRequest, PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
        kv_server::KvServer,
    },
    sync::watch,
};

type Answered<T> = Result<tonic::Response<T>, Status>;

/// A KV service whose methods variously return metadata, fail, hang, or return an empty response.
struct Varied;

#[async_trait]
impl Kv for Varied {
    type RangeStreamStream = Messages;

    async fn range(&self, request: tonic::Request<RangeRequest>) -> Answered<RangeResponse> {
        let count = request.get_ref().key.len() as i64;
        let mut answer = tonic::Response::new(RangeResponse { count, ..Default::default() });
        if let Some(token) = request.metadata().get("token") {
            answer.metadata_mut().insert("x-token", token.clone());
        }
        Ok(answer)
    }

    async fn range_stream(&self, _: tonic::Request<RangeRequest>) -> Answered<Messages> {
        Ok(tonic::Response::new(stream::empty().boxed()))
    }

    async fn put(&self, _: tonic::Request<PutRequest>) -> Answered<PutResponse> {
        Err(Error::Timeout.into())
    }

    async fn delete_range(
        &self,
        _: tonic::Request<DeleteRangeRequest>,
    ) -> Answered<DeleteRangeResponse> {
        std::future::pending().await
    }

    async fn txn(&self, _: tonic::Request<TxnRequest>) -> Answered<TxnResponse> {
        Ok(tonic::Response::new(Default::default()))
    }

    async fn compact(&self, _: tonic::Request<CompactionRequest>) -> Answered<CompactionResponse> {
        Ok(tonic::Response::new(Default::default()))
    }
}

/// A KV request. `None` in the body is a pause.
#[derive(Clone, Debug)]
struct Sent {
    method: &'static str,
    header: (&'static str, &'static str),
    body: Vec<Option<Vec<u8>>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Short,
    Long,
}

fn framed(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).unwrap();
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat()
}

fn range(key_bytes: usize) -> Vec<u8> {
    framed(&RangeRequest { key: vec![b'k'; key_bytes].into(), ..Default::default() })
}

fn sent(method: &'static str, parts: &[&[u8]]) -> Sent {
    let body = parts.iter().map(|part| Some(part.to_vec())).collect();
    Sent { method, header: ("token", "abc.7"), body }
}

/// Sends `case` to the `offered` path. Returns the path that served it, and the observable result:
/// the response and the metrics.
async fn make(sent: Sent, offered: Way) -> (Way, Vec<String>) {
    let mut registry = Registry::default();
    let (_leader, nobody) = watch::channel(None);
    let gate = Arc::new(Gate {
        readiness: Readiness {
            leadership: Leadership::new(nobody, || Duration::from_secs(1)),
            serves: Arc::new(|| Serves::Everybody),
        },
        settings: Settings { max_txn_ops: 1, ..Settings::default() },
        metrics: Metrics::register(&mut registry, Extent::Basic),
        let_in: Arc::new(|_, _| Box::pin(async { Ok(()) })),
        stopping: Default::default(),
    });
    let parts = stream::iter(sent.body).filter_map(async |part| {
        if part.is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        part.map(Ok::<_, Infallible>)
    });
    let request = Request::post(format!("/etcdserverpb.KV/{}", sent.method))
        .version(http::Version::HTTP_2)
        .header(CONTENT_TYPE, "application/grpc")
        .header(sent.header.0, sent.header.1);
    let request = request.body(Body::from_stream(parts)).unwrap();
    let taken = match offered {
        Way::Short => ShortWay::new(gate.clone(), Arc::new(Varied)).take(request),
        Way::Long => Err(request),
    };
    let long = gated(Routes::new(KvServer::new(Varied)), gate);
    let (way, response) = match taken {
        Ok(response) => (Way::Short, response.await),
        Err(request) => (Way::Long, long.oneshot(request).await.unwrap()),
    };
    let (head, mut body) = response.into_parts();
    // The router adds a length to an empty body, which HTTP/2 does not need.
    let headers = head.headers.iter().filter(|(name, _)| *name != "content-length");
    let mut seen: Vec<String> = headers.map(|header| format!("{header:?}")).collect();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        seen.push(format!("{frame:?}"));
    }
    drop(body);
    let mut metrics = String::new();
    text::encode(&mut metrics, &registry).unwrap();
    seen.extend(metrics.lines().filter(|it| !it.ends_with(" 0")).map(str::to_owned));
    seen.sort();
    (way, seen)
}

async fn check(sent: Sent, expected: Way) {
    let (_, long) = make(sent.clone(), Way::Long).await;
    assert_eq!(make(sent.clone(), Way::Short).await, (expected, long), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_whole_call_goes_the_short_way_to_the_same_answer() {
    let (small, empty) = (range(3), framed(&()));
    for sent in [
        sent("Range", &[&small]),
        sent("Range", &[&small[..2], &[], &small[2..], &[]]),
        sent("Put", &[&empty]),
        sent("Txn", &[&empty]),
        Sent { header: ("grpc-timeout", "2S"), ..sent("DeleteRange", &[&empty]) },
    ] {
        check(sent, Way::Short).await;
    }
}

#[tokio::test(start_paused = true)]
async fn any_other_call_goes_the_long_way_unharmed() {
    let (small, large) = (range(3), range(2 * BYTES_MAX));
    let late = vec![Some(small[..6].to_vec()), None, Some(small[6..].to_vec())];
    let many = framed(&TxnRequest { compare: vec![Compare::default(); 129], ..Default::default() });
    for sent in [
        Sent { body: late, ..sent("Range", &[]) },
        sent("Range", &large.chunks(16 << 10).collect::<Vec<_>>()),
        sent("Range", &[]),
        sent("Range", &[&small[..6]]),
        sent("Range", &[&small, &small]),
        sent("Range", &[&[1], &small[1..]]),
        sent("Range", &[&[0, 0, 0, 0, 1, 0xff]]),
        sent("Txn", &[&many]),
        sent("Compact", &[&framed(&())]),
        Sent { header: ("hasleader", "true"), ..sent("Range", &[&small]) },
        Sent { header: ("grpc-encoding", "gzip"), ..sent("Range", &[&small]) },
    ] {
        check(sent, Way::Long).await;
    }
}
