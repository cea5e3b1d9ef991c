//! Single-key puts, txns and gets.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Metrics;
use crate::{
    keys::{self, Keys, Objects},
    load,
    measurement::{Metric, Target, Unit},
    testbed::{Cost, Env},
};
use orrery_proto::etcdserverpb::RangeRequest;
use orrery_testkit::members::Setup;

/// kube-apiserver opens one connection per resource type.
const API_SERVER_CONNECTIONS: usize = 64;

pub(super) const TXN_CLIENTS: usize = 256;

/// Long enough to include several memtable flushes, which small puts trigger only every few
/// seconds.
const PUT_DURATION: Duration = Duration::from_secs(12);

/// Returns a key set sized so that the [`TXN_CLIENTS`] never conflict.
pub(super) fn txn_keys(env: &Env) -> Keys {
    let count = 40 * env.count(TXN_CLIENTS);
    Keys { prefix: "/registry/configmaps/default/", count, value_bytes: 1024 }
}

pub(super) async fn put(env: &Env, setup: Setup) -> Metrics {
    let (run, keys) = (env.start(setup, 100).await?, Keys::small(100_000));
    let put = async |i| keys.put(&run, i).await;
    let mut cost = run.saturate_for(PUT_DURATION, 1000, put).await?;
    cost.memory.target = Some(Target::RatioAtMost(1.0));
    Ok(with_targets(cost, 2.0, 0.33))
}

/// Measures the lifetime cost of a write, including its eventual compaction.
pub(super) async fn put_compacted(env: &Env) -> Metrics {
    let (run, keys) = (env.start(Setup::new(3), 100).await?, Keys::small(100_000));
    let (time, mut backlog) = (env.time(Duration::from_secs(40)), Duration::ZERO);
    let load = async {
        let puts = load::closed(env.count(1000), time, async |i| keys.put(&run, i).await);
        let stats = tokio::select! {
            stats = puts => stats?,
            result = keys::compaction_loop(&run, time / 4) => match result? {},
        };
        let start = Instant::now();
        keys::compact(&run).await?;
        backlog = start.elapsed();
        Ok(stats)
    };
    let Cost { throughput, p50, p99, cpu, written, .. } = run.cost(load).await?;
    let compaction = Metric::new("final compaction", Unit::Seconds, backlog.as_secs_f64());
    Ok(vec![throughput, p50, p99, cpu, written, compaction])
}

pub(super) async fn put_single_client(env: &Env) -> Metrics {
    let mut metrics = Vec::new();
    for (part, members, latency) in [("3 members", 3, 0.6), ("1 member", 1, 0.8)] {
        let (run, keys) = (env.start(Setup::new(members), members).await?, Keys::small(100_000));
        let mut cost = run.saturate(1, async |i| keys.put(&run, i).await).await?;
        cost.p50.target = Some(Target::RatioAtMost(latency));
        metrics.extend(cost.metrics().into_iter().map(|m| m.label(part)));
    }
    Ok(metrics)
}

pub(super) async fn txn(env: &Env, setup: Setup) -> Metrics {
    let run = env.start(setup, API_SERVER_CONNECTIONS).await?;
    let objects = Objects::create(txn_keys(env), &run).await?;
    let update = async |i| objects.write(&run, i).await;
    Ok(with_targets(run.saturate(TXN_CLIENTS, update).await?, 2.0, 0.33))
}

pub(super) async fn txn_paced(env: &Env) -> Metrics {
    let run = env.start(Setup::new(3), API_SERVER_CONNECTIONS).await?;
    let objects = Objects::create(txn_keys(env), &run).await?;
    let time = sleep(env.time(Duration::from_secs(5)));
    let load = load::paced(1000, time, async |i| objects.write(&run, i).await);
    let cost = run.cost(async { Ok(load.await.0) }).await?;
    Ok([vec![cost.failed.clone()], cost.metrics()].concat())
}

pub(super) async fn get(env: &Env, setup: Setup) -> Metrics {
    let (run, keys) = (env.start(setup, 100).await?, Keys::small(env.count(10_000)));
    keys.fill(&run).await?;
    let mut metrics = Vec::new();
    for (part, serializable) in [("linearizable", false), ("serializable", true)] {
        let request = |i| RangeRequest { serializable, ..keys.one(i) };
        let get = async |i| keys.get(run.connection(i), request(i)).await;
        let cost = run.saturate(1000, get).await?;
        metrics.extend(with_targets(cost, 1.6, 0.6).into_iter().map(|m| m.label(part)));
    }
    Ok(metrics)
}

/// Returns the metrics with target ratios for throughput and CPU time.
fn with_targets(mut cost: Cost, throughput: f64, cpu: f64) -> Vec<Metric> {
    cost.throughput.target = Some(Target::RatioAtLeast(throughput));
    cost.cpu.target = Some(Target::RatioAtMost(cpu));
    cost.metrics()
}
