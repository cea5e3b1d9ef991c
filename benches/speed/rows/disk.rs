//! Bytes written per put. Counting continues through shutdown, so that deferred writes are
//! included.

use std::{process, time::Duration};

use tokio::time::sleep;

use super::Figures;
use crate::{
    keys::Keys,
    load,
    measurement::{Figure, Target, Unit},
    testbed::{Run, Stage},
    usage::{Disk, dirtied_bytes},
};
use testkit::members::Setup;

pub(super) async fn full_load(stage: &Stage) -> Figures {
    let (keys, puts) = (Keys::small(100_000), stage.count(200_000));
    written(stage, async |run| {
        load::each(puts, 1000, async |number| keys.put(run, number).await).await?;
        Ok(puts as f64)
    })
    .await
}

pub(super) async fn trickle(stage: &Stage) -> Figures {
    let (keys, time) = (Keys::small(100_000), stage.time(Duration::from_mins(2)));
    written(stage, async |run| {
        Ok(load::paced(2, sleep(time), async |number| keys.put(run, number).await).await.0.done())
    })
    .await
}

/// Measures the disk writes caused by `put`, which returns its number of puts.
async fn written(stage: &Stage, put: impl AsyncFnOnce(&Run) -> anyhow::Result<f64>) -> Figures {
    let run = stage.start(Setup::new(3), 100).await?;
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
    let disk = Disk::of(cluster.data_dir(0))? - disk;
    let dirtied = dirtied_bytes(process::id())? - dirtied;
    let no_more = Target::RatioAtMost(1.0);
    Ok(vec![
        Figure::new("sent to the disk", Unit::Bytes, disk.written_bytes / puts).aim(no_more),
        Figure::new("counted for the processes", Unit::Bytes, dirtied / puts).aim(no_more),
        Figure::new("flushes of the disk", Unit::Count, disk.flushes / puts),
    ])
}
