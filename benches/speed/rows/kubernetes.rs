//! What the largest Kubernetes clusters ask of their store.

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

/// All objects of one kind go over one connection from each of three API servers to each member.
const CONNECTIONS: usize = 9;

/// Pods that are created or deleted at once.
const PODS_AT_ONCE: usize = 64;

/// How often a node renews its Lease.
const RENEWAL_SECONDS: usize = 10;

/// How long a store that was full is given to take writes again.
const RECOVERY_MAX: Duration = Duration::from_mins(1);

/// Starts members, and gives each node its Lease object.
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
    // The wait for the last answers takes a fraction off the rate that was asked for.
    cost.throughput.value = cost.throughput.value.round();
    cost.throughput.target = Some(Target::AtLeast(13_000.0));
    cost.p99.target = Some(Target::AtMost(0.1));
    Ok([vec![cost.failed.clone().aim(Target::AtMost(0.0))], cost.figures()].concat())
}

pub(super) async fn cliff(stage: &Stage) -> Figures {
    let mut setup = Setup::new(3);
    setup.flags.push(format!("--quota-backend-bytes={}", stage.count(1024) << 20));
    // As a variable, since etcd has no such flag and would refuse to start.
    setup.environment.push(("ETCD_AUTO_DISARM_NOSPACE".into(), "true".into()));
    let (run, leases) = with_nodes(stage, setup, 10_000).await?;
    let pods = Objects::absent(Keys::pods(100_000, 50_000));
    let scene = async {
        let stored = fill_up(&run, &pods).await?;
        let full = Instant::now();
        let delete = async |number| Ok(pods.delete(&run, number).await.is_err());
        let refusals = load::each(stored / 2, PODS_AT_ONCE, delete).await?;
        let refused = refusals.into_iter().filter(|it| *it).count();
        // A store that refuses this stays full, and the figures say so.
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

/// Creates pods until the store is full, and returns how many before the first that is refused.
async fn fill_up(run: &Run, pods: &Objects) -> anyhow::Result<usize> {
    let create = |number| async move { (number, pods.write(run, number).await) };
    let mut created = stream::iter(0..pods.keys.count).map(create).buffered(PODS_AT_ONCE);
    while let Some((number, outcome)) = created.next().await {
        match outcome {
            Err(error) if error.to_string().contains("space exceeded") => return Ok(number),
            outcome => outcome?,
        }
    }
    bail!("the store is never full")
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
