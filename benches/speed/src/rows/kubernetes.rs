//! Workloads modelled on the largest Kubernetes clusters.

use std::time::{Duration, Instant};

use anyhow::bail;
use futures::{StreamExt, stream};
use tokio::time::sleep;

use super::Metrics;
use crate::{
    connection::Connection,
    keys::{self, Keys, Objects},
    load,
    measurement::{Metric, Target, Unit},
    testbed::{Env, Run},
};
use orrery_testkit::members::Setup;

/// For each resource type, each of 3 API servers has one connection to each member.
const CONNECTIONS: usize = 9;

/// Number of concurrent pod creates or deletes.
const POD_CONCURRENCY: usize = 64;

/// Renewal interval of a node's Lease.
const RENEWAL_SECONDS: usize = 10;

/// Time allowed for a full store to accept writes again.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(1);

/// Starts a cluster and creates one Lease object per node.
async fn with_nodes(env: &Env, setup: Setup, nodes: usize) -> anyhow::Result<(Run, Objects)> {
    let run = env.unpinned().start(setup, CONNECTIONS).await?;
    let (prefix, count) = ("/registry/leases/kube-node-lease/", env.count(nodes));
    let leases = Objects::create(Keys { prefix, count, value_bytes: 300 }, &run).await?;
    Ok((run, leases))
}

async fn with_renewals<T>(
    run: &Run,
    leases: &Objects,
    during: impl Future<Output = T>,
) -> (load::LoadStats, T) {
    let renew = async |i| leases.write(run, i).await;
    load::paced(leases.keys.count / RENEWAL_SECONDS, during, renew).await
}

pub(super) async fn heartbeat(env: &Env) -> Metrics {
    let (run, leases) = with_nodes(env, Setup::new(3), 130_000).await?;
    let time = env.time(Duration::from_mins(10));
    let mut cost =
        run.cost(async { Ok(with_renewals(&run, &leases, sleep(time)).await.0) }).await?;
    // Waiting for the last responses lowers the rate slightly below the requested one.
    cost.throughput.value = cost.throughput.value.round();
    cost.throughput.target = Some(Target::AtLeast(13_000.0));
    cost.p99.target = Some(Target::AtMost(0.1));
    Ok([vec![cost.failed.clone().target(Target::AtMost(0.0))], cost.metrics()].concat())
}

pub(super) async fn cliff(env: &Env) -> Metrics {
    let mut setup = Setup::new(3);
    setup.flags.push(format!("--quota-backend-bytes={}", env.count(1024) << 20));
    // Set through the environment, because etcd would reject the unknown flag.
    setup.environment.push(("ETCD_AUTO_DISARM_NOSPACE".into(), "true".into()));
    let (run, leases) = with_nodes(env, setup, 10_000).await?;
    let pods = Objects::absent(Keys::pods(100_000, 50_000));
    let scenario = async {
        let stored = fill_up(&run, &pods).await?;
        let full = Instant::now();
        let delete = async |i| Ok(pods.delete(&run, i).await.is_err());
        let failures = load::each(stored / 2, POD_CONCURRENCY, delete).await?;
        let failed = failures.into_iter().filter(|failed| *failed).count();
        // If this is rejected, the store stays full and the metrics show it.
        let _ = keys::compact(&run).await;
        let mut writable = false;
        while !writable && full.elapsed() < env.time(RECOVERY_TIMEOUT) {
            sleep(Duration::from_millis(50)).await;
            writable = pods.write(&run, stored + POD_CONCURRENCY).await.is_ok();
        }
        Ok(vec![
            Metric::new("pods stored", Unit::Count, stored as f64),
            Metric::new("deletions rejected", Unit::Count, failed as f64)
                .target(Target::AtMost(0.0)),
            Metric::new("writable again (1: yes)", Unit::Count, writable.into())
                .target(Target::AtLeast(1.0)),
            Metric::new("wait for recovery", Unit::Seconds, full.elapsed().as_secs_f64()),
        ])
    };
    with_renewals(&run, &leases, scenario).await.1
}

/// Creates pods until the quota is exceeded. Returns the number created before the first rejection.
async fn fill_up(run: &Run, pods: &Objects) -> anyhow::Result<usize> {
    let create = |i| async move { (i, pods.write(run, i).await) };
    let mut created = stream::iter(0..pods.keys.count).map(create).buffered(POD_CONCURRENCY);
    while let Some((i, result)) = created.next().await {
        match result {
            Err(error) if error.to_string().contains("space exceeded") => return Ok(i),
            result => result?,
        }
    }
    bail!("quota was never exceeded")
}

pub(super) async fn api_server(env: &Env) -> Metrics {
    let (run, leases) = with_nodes(env, Setup::new(3), 10_000).await?;
    let pods = Keys::pods(env.count(150_000), 10_000);
    pods.fill(&run).await?;
    let connection = Connection::open(run.cluster.client_address(0), None).await?;
    let (mut writes, listed) = with_renewals(&run, &leases, pods.stream(&connection)).await;
    listed?;
    Ok(vec![
        Metric::new("list duration", Unit::Seconds, writes.elapsed.as_secs_f64()),
        Metric::new("writes: p50", Unit::Seconds, writes.latency(0.5)),
        Metric::new("writes: p99", Unit::Seconds, writes.latency(0.99)),
        Metric::new("writes: failed", Unit::Count, writes.failed as f64),
        Metric::new("memory", Unit::Bytes, run.resident_bytes()),
    ])
}
