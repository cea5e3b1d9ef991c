//! Measures read latency by consistency level, and read availability in a partitioned region.

use std::time::Duration;

use anyhow::Context;
use orrery_plot::markup::grouped;
use orrery_types::Level;

use crate::{
    Config,
    cluster::Cluster,
    report::{Op, Report},
    results::{Line, milliseconds},
};

/// Allowed latency of a linearizable read on top of its round trips.
const ALLOWANCE_MS: f64 = 2.0;

/// Latency objective for region-local reads.
const LOCAL_MS: f64 = 10.0;

/// Time for a new cluster to measure its peer latencies.
const SETTLE_TIME: Duration = Duration::from_secs(15);

const LOCAL_LEVELS: [Level; 3] = [Level::Bounded, Level::Session, Level::Prefix];

pub(crate) async fn measure(config: &Config) -> anyhow::Result<Vec<Line>> {
    let cluster = Cluster::up(&[]).await?;
    // Election timing is tuned in the first seconds, which can briefly move the leader.
    tokio::time::sleep(SETTLE_TIME).await;
    cluster.run(&["chaos", "switch", "eastus"]).await?;
    let healthy = ["sla", "--rate", "20", "--report", "report", "--for", config.pick("2m", "10s")];
    cluster.start(&healthy)?.wait().await?;
    let healthy = cluster.report()?;
    let mut lines = strong(&healthy)?;
    lines.push(local(&healthy)?);
    lines.push(isolated(&cluster, config, &healthy).await?);
    Ok(lines)
}

/// Evaluates linearizable reads. The region policy places the leader in the first region.
fn strong(report: &Report) -> anyhow::Result<Vec<Line>> {
    let mut lines = Vec::new();
    for (i, region) in report.run.regions.iter().enumerate() {
        let others = |i: usize| {
            let times = report.run.round_trips_ms[i].iter().enumerate();
            times.filter(move |(other, _)| *other != i).map(|(_, time)| *time)
        };
        let (peer, round_trip) = match i {
            0 => ("its nearest follower", others(0).fold(f64::INFINITY, f64::min)),
            _ => ("the leader", report.run.round_trips_ms[i][0]),
        };
        let row = report.row(Some(&region.name), Op::Read(Level::Strong));
        let (p50, p99) = row.and_then(|row| row.p50.zip(row.p99)).context("no strong reads")?;
        let max = round_trip + ALLOWANCE_MS;
        lines.push(Line {
            objective: format!(
                "strong read in {}, {round_trip:.0} ms from {peer}: p50 / p99",
                region.name
            ),
            target: format!("p50 ≤ {max:.0} ms"),
            measured: format!("{} / {}", milliseconds(p50), milliseconds(p99)),
            is_met: p50 as f64 / 1e6 <= max,
            etcd: None,
        });
    }
    Ok(lines)
}

fn local(report: &Report) -> anyhow::Result<Line> {
    let rows = report.rows.iter().filter(|row| row.region.is_some());
    let rows = rows.filter(|row| LOCAL_LEVELS.map(Op::Read).contains(&row.act));
    let slowest = rows.map(|row| row.p99).collect::<Option<Vec<u64>>>().unwrap_or_default();
    let slowest = slowest.into_iter().max().context("no local reads")?;
    Ok(Line {
        objective: "bounded, session and prefix reads in any region: worst p99".to_owned(),
        target: format!("< {LOCAL_MS:.0} ms"),
        measured: milliseconds(slowest),
        is_met: (slowest as f64) < LOCAL_MS * 1e6,
        etcd: None,
    })
}

/// Partitions each region in turn while its clients keep reading.
async fn isolated(cluster: &Cluster, config: &Config, healthy: &Report) -> anyhow::Result<Line> {
    let seconds = config.pick("15s", "5s");
    let partitions = async {
        for region in &healthy.run.regions {
            cluster.run(&["chaos", "isolate", &region.name, "--for", seconds]).await?;
        }
        Ok(())
    };
    // The staleness bound exceeds the partition, so every read must succeed.
    let reads = ["--rate", "20", "--levels", "bounded,session,prefix", "--max-staleness", "60s"];
    let report = cluster.probe_during(&reads, partitions).await?;
    let rows = report.rows.iter().filter(|row| row.region.is_some());
    let rows: Vec<_> = rows.filter(|row| matches!(row.act, Op::Read(_))).collect();
    let done: u64 = rows.iter().map(|row| row.tally.done).sum();
    let failed: u64 = rows.iter().map(|row| row.tally.failed).sum();
    let violations: u64 = report.consistency.iter().map(|level| level.violations).sum();
    Ok(Line {
        objective: format!("failed local reads, each region isolated for {seconds} in turn"),
        target: "0".to_owned(),
        measured: format!("{failed} of {}", grouped(done + failed)),
        is_met: failed == 0 && violations == 0,
        etcd: None,
    })
}
