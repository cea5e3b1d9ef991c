//! Bytes written per put. Counting continues through shutdown, so that deferred writes are
//! included.

use std::{process, time::Duration};

use tokio::time::sleep;

use super::Metrics;
use crate::{
    keys::Keys,
    load,
    measurement::{Metric, Target, Unit},
    testbed::{Env, Run},
    usage::{DiskStats, dirtied_bytes},
};
use orrery_testkit::members::Setup;

pub(super) async fn full_load(env: &Env) -> Metrics {
    let (keys, puts) = (Keys::small(100_000), env.count(200_000));
    measure(env, async |run| {
        load::each(puts, 1000, async |i| keys.put(run, i).await).await?;
        Ok(puts as f64)
    })
    .await
}

pub(super) async fn low_load(env: &Env) -> Metrics {
    let (keys, time) = (Keys::small(100_000), env.time(Duration::from_mins(2)));
    measure(env, async |run| {
        Ok(load::paced(2, sleep(time), async |i| keys.put(run, i).await).await.0.succeeded())
    })
    .await
}

/// Measures the disk writes caused by `put`, which returns its number of puts.
async fn measure(env: &Env, put: impl AsyncFnOnce(&Run) -> anyhow::Result<f64>) -> Metrics {
    let run = env.start(Setup::new(3), 100).await?;
    nix::unistd::sync();
    let dirtied = run.pids().chain([process::id()]).map(dirtied_bytes);
    let (dirtied, disk) = (dirtied.sum::<anyhow::Result<f64>>()?, run.disk()?);
    let puts = put(&run).await?;
    let mut cluster = run.disconnect();
    // Stop the leader last, or it would wait for a successor that cannot be elected.
    let leader = cluster.leader().await;
    for step in 1..=3 {
        cluster.stop((leader + step) % 3).await;
    }
    nix::unistd::sync();
    let disk = DiskStats::read(cluster.data_dir(0))? - disk;
    let dirtied = dirtied_bytes(process::id())? - dirtied;
    let parity = Target::RatioAtMost(1.0);
    Ok(vec![
        Metric::new("written, block device", Unit::Bytes, disk.written_bytes / puts).target(parity),
        Metric::new("written, process I/O", Unit::Bytes, dirtied / puts).target(parity),
        Metric::new("disk flushes", Unit::Count, disk.flushes / puts),
    ])
}
