//! Measures the cluster-wide write gap when the leader fails or moves.
//!
//! Clients in every region write open-loop. The gap is the longest time between two
//! acknowledgements around a fault, across all clients except those in a partitioned region.

use std::time::Duration;

use anyhow::Context;

use orrery_plot::markup::grouped;

use crate::{
    Config,
    cluster::Cluster,
    report::{Counts, Gaps, Op},
    results::{Line, seconds},
};

/// Writes per second per region. With 3 regions, the resolution is 7 ms.
const RATE: &str = "50";

/// etcd is only a baseline, so it gets a third as many faults to save time.
const ETCD_DIVISOR: usize = 3;

/// Flags for three regions on one continent.
pub(crate) const REGIONAL: [&str; 4] = [
    "--matrix",
    concat!(env!("CARGO_MANIFEST_DIR"), "/benches/regions/regional.json"),
    "--regions",
    "north,south,west",
];

/// A fault kind and its objective.
struct Case {
    objective: &'static str,
    /// Fault name for `orrery chaos drill`.
    kind: &'static str,
    /// Fault label in the `orrery sla` report.
    label: &'static str,
    /// Flags of `orrery up`.
    network: &'static [&'static str],
    duration: Duration,
    settle: Duration,
    times: usize,
    /// Gap objectives, in seconds.
    p50_below: Option<f64>,
    max_below: f64,
}

pub(crate) async fn switch(config: &Config) -> anyhow::Result<Vec<Line>> {
    let case = Case {
        objective: "planned switch of the write region: write gap, p50 / max",
        kind: "switch",
        label: "planned switch",
        network: &[],
        duration: Duration::from_secs(2),
        settle: Duration::from_secs(2),
        times: 30,
        p50_below: None,
        max_below: 1.0,
    };
    case.measure(config).await
}

pub(crate) async fn kill(config: &Config) -> anyhow::Result<Vec<Line>> {
    let case = Case {
        objective: "leader killed, regional latency: write gap, p50 / max",
        kind: "kill",
        label: "member killed",
        network: &REGIONAL,
        duration: Duration::from_secs(3),
        // Leadership returns to the write region after 3 s.
        settle: Duration::from_secs(5),
        times: 100,
        p50_below: Some(0.3),
        max_below: 1.5,
    };
    case.measure(config).await
}

pub(crate) async fn isolate(config: &Config) -> anyhow::Result<Vec<Line>> {
    let case = Case {
        objective: "leader region isolated, regional latency: write gap, p50 / max",
        kind: "isolate",
        label: "region isolated",
        network: &REGIONAL,
        duration: Duration::from_secs(5),
        settle: Duration::from_secs(5),
        times: 30,
        p50_below: None,
        max_below: 1.0,
    };
    case.measure(config).await
}

/// Client-side results, excluding clients in a lost region.
struct CaseResult {
    gaps: Gaps,
    writes: Counts,
}

impl Case {
    async fn measure(&self, config: &Config) -> anyhow::Result<Vec<Line>> {
        let times = config.pick(self.times, 3);
        let orrery = self.run(times, &[]).await?;
        let etcd = match config.etcd_flags() {
            Some(flags) => Some(self.run(times.div_ceil(ETCD_DIVISOR), &flags).await?),
            None => None,
        };
        let gaps = |CaseResult { gaps, .. }: &CaseResult| {
            format!("{} / {} of {}", seconds(gaps.p50), seconds(gaps.max), gaps.faults)
        };
        let target = match self.p50_below {
            Some(p50) => format!("< {} / {}", seconds(p50), seconds(self.max_below)),
            None => format!("< {}", seconds(self.max_below)),
        };
        let is_met = orrery.gaps.max < self.max_below
            && self.p50_below.is_none_or(|below| orrery.gaps.p50 < below);
        let gap_line = Line {
            objective: self.objective.to_owned(),
            target,
            measured: gaps(&orrery),
            is_met,
            etcd: etcd.as_ref().map(gaps),
        };
        let failed = |CaseResult { writes, .. }: &CaseResult| {
            format!("{} of {}", writes.failed, grouped(writes.done + writes.failed))
        };
        let failure_line = Line {
            objective: "failed writes during these faults".to_owned(),
            target: "0".to_owned(),
            measured: failed(&orrery),
            is_met: orrery.writes.failed == 0,
            etcd: etcd.as_ref().map(failed),
        };
        Ok(vec![gap_line, failure_line])
    }

    async fn run(&self, times: usize, server: &[String]) -> anyhow::Result<CaseResult> {
        let server = server.iter().map(String::as_str);
        let flags: Vec<&str> = self.network.iter().copied().chain(server).collect();
        let cluster = Cluster::up(&flags).await?;
        let times = times.to_string();
        let (duration, settle) = (milliseconds(self.duration), milliseconds(self.settle));
        let drill = ["chaos", "drill", "--kinds", self.kind, "--leader", "--faults", &times];
        let drill = [&drill[..], &["--for", &duration, "--settle", &settle]].concat();
        let writes = ["--rate", RATE, "--levels", "none"];
        let report = cluster.probe_during(&writes, cluster.run(&drill)).await?;
        let gaps = report.write_gaps(self.label).context("no fault was injected")?;
        let writes = report.row(None, Op::Write).context("nothing was written")?.tally;
        Ok(CaseResult { gaps, writes })
    }
}

fn milliseconds(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}
