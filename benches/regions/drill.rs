//! One-hour drill with a 10-minute region outage, run on Orrery and etcd concurrently.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use base::types::Level;
use tokio::time::sleep;

use crate::{
    Extent,
    cluster::Cluster,
    report::{Act, Report},
    results::{Line, Measured, per_cent, seconds},
};

const READS: f64 = 99.99;
const WRITES: f64 = 100.0;

/// The default write region.
const LOST: &str = "eastus";

/// Time to retry the fault, which is rejected while a member does not know the leader.
const PATIENCE: Duration = Duration::from_secs(60);

/// Total probe duration, and the start and length of the outage.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    /// Base name of the saved reports.
    pub(crate) name: &'static str,
    pub(crate) all: &'static str,
    pub(crate) before_seconds: u64,
    pub(crate) lost: &'static str,
}

const HOUR: Schedule = Schedule { name: "drill", all: "60m", before_seconds: 20 * 60, lost: "10m" };
const MINUTE: Schedule = Schedule { all: "60s", before_seconds: 20, lost: "10s", ..HOUR };

pub(crate) async fn measure(extent: &Extent) -> anyhow::Result<Measured> {
    let (ours, etcd) = clusters(extent).await?;
    let found = lose_both(&ours, etcd.as_ref(), extent.of(HOUR, MINUTE)).await?;
    println!("  reports saved to {}", kept().display());
    lines(&found.0, found.1.as_ref())
}

/// Starts an Orrery cluster and, if configured, an etcd cluster.
pub(crate) async fn clusters(extent: &Extent) -> anyhow::Result<(Cluster, Option<Cluster>)> {
    let ours = Cluster::up(&[]).await?;
    let Some(flags) = extent.etcd_flags() else { return Ok((ours, None)) };
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let etcd = Cluster::up(&flags).await?;
    // Move etcd's leader, so that both clusters lose theirs.
    etcd.run(&["chaos", "switch", LOST]).await?;
    Ok((ours, Some(etcd)))
}

fn kept() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("regions")
}

/// Runs the drill on both clusters concurrently.
pub(crate) async fn lose_both(
    ours: &Cluster,
    etcd: Option<&Cluster>,
    schedule: Schedule,
) -> anyhow::Result<(Report, Option<Report>)> {
    let theirs = format!("{}-etcd", schedule.name);
    let Some(etcd) = etcd else {
        return Ok((lose(ours, schedule, schedule.name).await?, None));
    };
    // `join!` rather than `try_join!`: a failure on one cluster must not abort the other.
    let (ours, etcd) =
        tokio::join!(lose(ours, schedule, schedule.name), lose(etcd, schedule, &theirs));
    Ok((ours?, Some(etcd?)))
}

async fn lose(cluster: &Cluster, schedule: Schedule, name: &str) -> anyhow::Result<Report> {
    let Schedule { all, before_seconds, lost, .. } = schedule;
    let probing = cluster.start(&["sla", "--for", all, "--rate", "10", "--report", "report"])?;
    let losing = async {
        sleep(Duration::from_secs(before_seconds)).await;
        let begun = Instant::now();
        loop {
            // A rejection is quick and injects nothing, so retrying is safe.
            let done = cluster.run(&["chaos", "lose-region", LOST, "--for", lost]).await;
            if done.is_ok() || begun.elapsed() > PATIENCE {
                return done;
            }
        }
    };
    let (probed, done) = tokio::join!(probing.end(), losing);
    cluster.keep_report(&kept(), name)?;
    probed.and(done)?;
    cluster.report()
}

fn lines(ours: &Report, etcd: Option<&Report>) -> anyhow::Result<Measured> {
    let served = |report: &Report, act: Act| {
        let row = report.row(None, act)?;
        let per_level = Some((row.availability_hours, row.tally.failed));
        per_level.filter(|_| row.tally.done > 0)
    };
    let reads = |report: &Report| -> Vec<(Level, f64)> {
        let levels = Level::ALL.into_iter().rev();
        levels.filter_map(|it| Some((it, served(report, Act::Read(it))?.0))).collect()
    };
    let shown = |reads: Vec<(Level, f64)>| {
        let shown = reads.iter().map(|(level, it)| format!("{} {}", level.name(), per_cent(*it)));
        shown.collect::<Vec<_>>().join(", ")
    };
    let writes = |report: &Report| {
        let (availability, failed) = served(report, Act::Write).context("nothing was written")?;
        let gap = report.write_gaps("region lost").context("no region was lost")?;
        let shown = format!("{}, {failed} failed", per_cent(availability));
        anyhow::Ok((availability, format!("{shown}; longest gap {}", seconds(gap.max))))
    };
    let our_reads = reads(ours);
    ensure!(!our_reads.is_empty(), "nothing was read");
    let (our_writes, our_writes_shown) = writes(ours)?;
    let minutes = ours.run.seconds / 60.0;
    let reading = Line {
        objective: format!(
            "availability in {minutes:.0} minutes with the leader's region lost for a sixth of them, \
             in the other regions: reads"
        ),
        target: format!("≥ {READS} %"),
        is_met: our_reads.iter().all(|(_, availability)| *availability >= READS),
        measured: shown(our_reads),
        etcd: etcd.map(|etcd| shown(reads(etcd))),
    };
    let writing = Line {
        objective: "the same: writes".to_owned(),
        target: format!("≥ {WRITES} %"),
        measured: our_writes_shown,
        is_met: our_writes >= WRITES,
        etcd: etcd.map(writes).transpose()?.map(|(_, shown)| shown),
    };
    Ok(Measured::new(vec![reading, writing]))
}
