//! Workloads modelled on the largest Kubernetes clusters.

use std::time::{Duration, Instant};

use anyhow::bail;
use futures::{StreamExt, stream};
use tokio::time::sleep;

use super::Figures;
use crate::{
    connection::Connection,
    keys::{self, Keys, Objects},
    load,
    measurement::{Figure, Target, Unit},
    testbed::{Run, Stage},
};
use testkit::members::Setup;

/// For each resource type, each of 3 API servers has one connection to each member.
const CONNECTIONS: usize = 9;

/// Number of concurrent pod creates or deletes.
const PODS_AT_ONCE: usize = 64;

/// Renewal interval of a node's Lease.
const RENEWAL_SECONDS: usize = 10;

/// Time allowed for a full store to accept writes again.
const RECOVERY_MAX: Duration = Duration::from_mins(1);

/// Starts a cluster and creates one Lease object per node.
async fn with_nodes(stage: &Stage, setup: Setup, nodes: usize) -> anyhow::Result<(Run, Objects)> {
    let run = stage.shared().start(setup, CONNECTIONS).await?;
    let (prefix, count) = ("/registry/leases/kube-node-lease/", stage.count(nodes));
    let leases = Objects::create(Keys { prefix, count, value_bytes: 300 }, &run).await?;
    Ok((run, leases))
}

async fn renewing<T>(
    run: &Run,
    leases: &Objects,
    during: impl Future<Output = T>,
) -> (load::Outcome, T) {
    let renew = async |number| leases.write(run, number).await;
    load::paced(leases.keys.count / RENEWAL_SECONDS, during, renew).await
}

pub(super) async fn heartbeat(stage: &Stage) -> Figures {
    let (run, leases) = with_nodes(stage, Setup::new(3), 130_000).await?;
    let time = stage.time(Duration::from_mins(10));
    let mut cost = run.cost(async { Ok(renewing(&run, &leases, sleep(time)).await.0) }).await?;
    // Waiting for the last responses lowers the rate slightly below the requested one.
    cost.throughput.value = cost.throughput.value.round();
    cost.throughput.target = Some(Target::AtLeast(13_000.0));
    cost.p99.target = Some(Target::AtMost(0.1));
    Ok([vec![cost.failed.clone().aim(Target::AtMost(0.0))], cost.figures()].concat())
}

pub(super) async fn cliff(stage: &Stage) -> Figures {
    let mut setup = Setup::new(3);
    setup.flags.push(format!("--quota-backend-bytes={}", stage.count(1024) << 20));
    // Set through the environment, because etcd would reject the unknown flag.
    setup.environment.push(("ETCD_AUTO_DISARM_NOSPACE".into(), "true".into()));
    let (run, leases) = with_nodes(stage, setup, 10_000).await?;
    let pods = Objects::absent(Keys::pods(100_000, 50_000));
    let scene = async {
        let stored = fill_up(&run, &pods).await?;
        let full = Instant::now();
        let delete = async |number| Ok(pods.delete(&run, number).await.is_err());
        let refusals = load::each(stored / 2, PODS_AT_ONCE, delete).await?;
        let refused = refusals.into_iter().filter(|it| *it).count();
        // If this is rejected, the store stays full and the metrics show it.
        let _ = keys::compact(&run).await;
        let mut works = false;
        while !works && full.elapsed() < stage.time(RECOVERY_MAX) {
            sleep(Duration::from_millis(50)).await;
            works = pods.write(&run, stored + PODS_AT_ONCE).await.is_ok();
        }
        Ok(vec![
            Figure::new("pods stored", Unit::Count, stored as f64),
            Figure::new("deletions refused", Unit::Count, refused as f64).aim(Target::AtMost(0.0)),
            Figure::new("takes pods again (1: yes)", Unit::Count, works.into())
                .aim(Target::AtLeast(1.0)),
            Figure::new("waited for that", Unit::Seconds, full.elapsed().as_secs_f64()),
        ])
    };
    renewing(&run, &leases, scene).await.1
}

/// Creates pods until the quota is exceeded. Returns the number created before the first rejection.
async fn fill_up(run: &Run, pods: &Objects) -> anyhow::Result<usize> {
    let create = |number| async move { (number, pods.write(run, number).await) };
    let mut created = stream::iter(0..pods.keys.count).map(create).buffered(PODS_AT_ONCE);
    while let Some((number, outcome)) = created.next().await {
        match outcome {
            Err(error) if error.to_string().contains("space exceeded") => return Ok(number),
            outcome => outcome?,
        }
    }
    bail!("quota was never exceeded")
}

pub(super) async fn api_server(stage: &Stage) -> Figures {
    let (run, leases) = with_nodes(stage, Setup::new(3), 10_000).await?;
    let pods = Keys::pods(stage.count(150_000), 10_000);
    pods.fill(&run).await?;
    let connection = Connection::open(run.cluster.client_address(0), None).await?;
    let (mut writes, listed) = renewing(&run, &leases, pods.stream(&connection)).await;
    listed?;
    Ok(vec![
        Figure::new("the list takes", Unit::Seconds, writes.took.as_secs_f64()),
        Figure::new("writes: p50", Unit::Seconds, writes.latency(0.5)),
        Figure::new("writes: p99", Unit::Seconds, writes.latency(0.99)),
        Figure::new("writes: failed", Unit::Count, writes.failed as f64),
        Figure::new("memory", Unit::Bytes, run.resident_bytes()),
    ])
}
