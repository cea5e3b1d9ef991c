//! Watches and leases.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{future::try_join_all, lock::Mutex};
use prost::Message;

use super::Metrics;
use crate::{
    connection::{Call, Connection},
    keys::{Keys, PUT},
    load,
    measurement::{Metric, Target, Unit},
    testbed::Env,
};
use orrery_proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use orrery_testkit::{members::Setup, statistics::quantile};

/// A `WatchResponse` with undecoded events. Decoding them would make the generator the bottleneck.
#[derive(Message)]
struct RawWatchResponse {
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(bytes = "bytes", repeated, tag = "11")]
    events: Vec<Bytes>,
}

pub(super) async fn watch(env: &Env) -> Metrics {
    let (streams, watchers, puts) = (env.count(100), 100, env.count(50));
    let (run, key) = (env.start(Setup::new(3), 12).await?, Keys::small(1));
    key.fill(&run).await?;
    let memory = run.resident_bytes();
    let open = async |i| open_watch(run.connection(i), key, watchers).await;
    let mut calls = load::each(streams, 1, open).await?;
    let memory = (run.resident_bytes() - memory) / (streams * watchers) as f64;

    let (start, cpu) = (Instant::now(), run.cpu_seconds()?);
    let receive = async |call: &mut Call| {
        let mut received = 0;
        while received < watchers * puts {
            received += events(call).await?.len();
        }
        anyhow::Ok(())
    };
    let write = load::each(puts, 1, async |i| key.put(&run, i).await);
    tokio::try_join!(write, try_join_all(calls.iter_mut().map(receive)))?;
    let (elapsed, cpu) = (start.elapsed(), run.cpu_seconds()? - cpu);
    let deliveries = (streams * watchers * puts) as f64;
    Ok(vec![
        Metric::new("deliveries per second", Unit::Count, deliveries / elapsed.as_secs_f64()),
        Metric::new("deliveries per CPU second", Unit::Count, deliveries / cpu)
            .target(Target::RatioAtLeast(3.0)),
        Metric::new("memory per watcher", Unit::Bytes, memory).target(Target::RatioAtMost(0.5)),
    ])
}

pub(super) async fn keep_alive(env: &Env) -> Metrics {
    const CLIENTS: usize = 200;
    let run = env.start(Setup::new(3), 21).await?;
    let clients = load::each(env.count(CLIENTS), 16, async |i| {
        let connection = run.connection(i);
        let call = connection.start("/etcdserverpb.Lease/LeaseKeepAlive").await?;
        Ok((grant(connection, 600).await?, Mutex::new(call)))
    });
    let clients = clients.await?;
    let renew = async |i: usize| {
        let (id, call) = &clients[i % clients.len()];
        let mut call = call.lock().await;
        call.send(&LeaseKeepAliveRequest { id: *id })?;
        ensure!(call.recv::<LeaseKeepAliveResponse>().await?.ttl > 0, "lease expired");
        Ok(())
    };
    let mut cost = run.saturate(CLIENTS, renew).await?;
    cost.throughput.target = Some(Target::RatioAtLeast(2.0));
    Ok(cost.metrics())
}

/// Measures expiry lag: from grant request time plus TTL until a watcher sees the key deleted. This
/// includes grant latency, so grant concurrency is kept low.
pub(super) async fn expiry(env: &Env) -> Metrics {
    let (run, keys) = (env.start(Setup::new(3), 3).await?, Keys::small(env.count(20_000)));
    // Leave time for all grants; the last lease still needs the minimum TTL.
    let end = Instant::now() + Duration::from_millis(5000 + 2 * keys.count as u64);
    let deadlines = load::each(keys.count, 32, async |i| {
        let (connection, sent) = (run.connection(i), Instant::now());
        let seconds = end.saturating_duration_since(sent).as_secs();
        ensure!(seconds >= 2, "only {i} leases could be granted in time");
        let lease = grant(connection, seconds).await?;
        let put = PutRequest { lease, ..keys.put_request(i) };
        connection.unary::<()>(PUT, &put).await?;
        Ok((put.key, sent + Duration::from_secs(seconds)))
    });
    let mut deadlines: HashMap<Bytes, Instant> = deadlines.await?.into_iter().collect();
    // Wait for the member to apply all puts, or the watcher would receive them.
    keys.get(run.connection(0), keys.one(0)).await?;
    let (mut call, mut lags) = (open_watch(run.connection(0), keys, 1).await?, Vec::new());
    while !deadlines.is_empty() {
        for event in events(&mut call).await? {
            let end = Event::decode(event)?.kv.and_then(|kv| deadlines.remove(&kv.key));
            let lag = Instant::now().checked_duration_since(end.context("unexpected event")?);
            lags.push(lag.context("lease expired early")?.as_secs_f64());
        }
    }
    Ok(vec![
        Metric::new("expiry lag, p50", Unit::Seconds, quantile(&mut lags, 0.5)),
        Metric::new("expiry lag, p99", Unit::Seconds, quantile(&mut lags, 0.99))
            .target(Target::AtMost(0.1)),
    ])
}

/// Grants a lease and returns its ID.
async fn grant(connection: &Connection, seconds: u64) -> anyhow::Result<i64> {
    let request = LeaseGrantRequest { ttl: seconds.try_into()?, id: 0 };
    let LeaseGrantResponse { id, .. } =
        connection.unary("/etcdserverpb.Lease/LeaseGrant", &request).await?;
    Ok(id)
}

/// Opens a stream with `watchers` watchers on all of `keys`.
pub(super) async fn open_watch(
    connection: &Connection,
    keys: Keys,
    watchers: usize,
) -> anyhow::Result<Call> {
    let RangeRequest { key, range_end, .. } = keys.all();
    let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut call = connection.start("/etcdserverpb.Watch/Watch").await?;
    (0..watchers).try_for_each(|_| call.send(&request))?;
    for _ in 0..watchers {
        let received = events(&mut call).await?;
        ensure!(received.is_empty(), "got an event before all watchers were created");
    }
    Ok(call)
}

/// Returns the encoded events of the next response.
pub(super) async fn events(call: &mut Call) -> anyhow::Result<Vec<Bytes>> {
    let RawWatchResponse { canceled, events } = call.recv().await?;
    ensure!(!canceled, "a watcher was canceled");
    Ok(events)
}
