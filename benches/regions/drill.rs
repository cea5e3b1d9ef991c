//! One-hour drill with a 10-minute region outage, run on Orrery and etcd concurrently.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use orrery_types::Level;
use tokio::time::sleep;

use crate::{
    Config,
    cluster::Cluster,
    report::{Op, Report},
    results::{Line, percent, seconds},
};

const READ_SLO: f64 = 99.99;
const WRITE_SLO: f64 = 100.0;

/// The default write region.
const LOST_REGION: &str = "eastus";

/// Time to retry the fault, which is rejected while a member does not know the leader.
const INJECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Total probe duration, and the start and length of the outage.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    /// Base name of the saved reports.
    pub(crate) name: &'static str,
    pub(crate) total: &'static str,
    pub(crate) before_seconds: u64,
    pub(crate) outage: &'static str,
}

const HOUR: Schedule =
    Schedule { name: "drill", total: "60m", before_seconds: 20 * 60, outage: "10m" };
const MINUTE: Schedule = Schedule { total: "60s", before_seconds: 20, outage: "10s", ..HOUR };

pub(crate) async fn measure(config: &Config) -> anyhow::Result<Vec<Line>> {
    let (orrery, etcd) = clusters(config).await?;
    let reports = run_both(&orrery, etcd.as_ref(), config.pick(HOUR, MINUTE)).await?;
    println!("  reports saved to {}", report_dir().display());
    lines(&reports.0, reports.1.as_ref())
}

/// Starts an Orrery cluster and, if configured, an etcd cluster.
pub(crate) async fn clusters(config: &Config) -> anyhow::Result<(Cluster, Option<Cluster>)> {
    let orrery = Cluster::up(&[]).await?;
    let Some(flags) = config.etcd_flags() else { return Ok((orrery, None)) };
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let etcd = Cluster::up(&flags).await?;
    // Move etcd's leader, so that both clusters lose theirs.
    etcd.run(&["chaos", "switch", LOST_REGION]).await?;
    Ok((orrery, Some(etcd)))
}

fn report_dir() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("regions")
}

/// Runs the drill on both clusters concurrently.
pub(crate) async fn run_both(
    orrery: &Cluster,
    etcd: Option<&Cluster>,
    schedule: Schedule,
) -> anyhow::Result<(Report, Option<Report>)> {
    let etcd_name = format!("{}-etcd", schedule.name);
    let Some(etcd) = etcd else {
        return Ok((run(orrery, schedule, schedule.name).await?, None));
    };
    // `join!` rather than `try_join!`: a failure on one cluster must not abort the other.
    let (orrery, etcd) =
        tokio::join!(run(orrery, schedule, schedule.name), run(etcd, schedule, &etcd_name));
    Ok((orrery?, Some(etcd?)))
}

async fn run(cluster: &Cluster, schedule: Schedule, name: &str) -> anyhow::Result<Report> {
    let Schedule { total, before_seconds, outage, .. } = schedule;
    let probe = cluster.start(&["sla", "--for", total, "--rate", "10", "--report", "report"])?;
    let inject = async {
        sleep(Duration::from_secs(before_seconds)).await;
        let start = Instant::now();
        loop {
            // A rejection is quick and injects nothing, so retrying is safe.
            let result = cluster.run(&["chaos", "lose-region", LOST_REGION, "--for", outage]).await;
            if result.is_ok() || start.elapsed() > INJECT_TIMEOUT {
                return result;
            }
        }
    };
    let (probed, result) = tokio::join!(probe.wait(), inject);
    cluster.save_report(&report_dir(), name)?;
    probed.and(result)?;
    cluster.report()
}

fn lines(orrery: &Report, etcd: Option<&Report>) -> anyhow::Result<Vec<Line>> {
    let served = |report: &Report, op: Op| {
        let row = report.row(None, op)?;
        let per_level = Some((row.availability_hours, row.tally.failed));
        per_level.filter(|_| row.tally.done > 0)
    };
    let reads = |report: &Report| -> Vec<(Level, f64)> {
        let levels = Level::ALL.into_iter().rev();
        levels.filter_map(|level| Some((level, served(report, Op::Read(level))?.0))).collect()
    };
    let format_reads = |reads: Vec<(Level, f64)>| {
        let text = reads.iter().map(|(level, v)| format!("{} {}", level.name(), percent(*v)));
        text.collect::<Vec<_>>().join(", ")
    };
    let writes = |report: &Report| {
        let (availability, failed) = served(report, Op::Write).context("nothing was written")?;
        let gap = report.write_gaps("region lost").context("no region was lost")?;
        let text = format!("{}, {failed} failed", percent(availability));
        anyhow::Ok((availability, format!("{text}; longest gap {}", seconds(gap.max))))
    };
    let our_reads = reads(orrery);
    ensure!(!our_reads.is_empty(), "nothing was read");
    let (our_writes, writes_text) = writes(orrery)?;
    let minutes = orrery.run.seconds / 60.0;
    let read_line = Line {
        objective: format!("leader region down for 1/6 of {minutes:.0} min: read availability"),
        target: format!("≥ {READ_SLO} %"),
        is_met: our_reads.iter().all(|(_, availability)| *availability >= READ_SLO),
        measured: format_reads(our_reads),
        etcd: etcd.map(|etcd| format_reads(reads(etcd))),
    };
    let write_line = Line {
        objective: "write availability in the same run".to_owned(),
        target: format!("≥ {WRITE_SLO} %"),
        measured: writes_text,
        is_met: our_writes >= WRITE_SLO,
        etcd: etcd.map(writes).transpose()?.map(|(_, text)| text),
    };
    Ok(vec![read_line, write_line])
}
