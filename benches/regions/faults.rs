//! Injects 100 faults of all kinds in sequence, under writes and reads at every consistency level.

use anyhow::{Context, ensure};
use orrery_plot::markup::grouped;

use crate::{
    Extent,
    cluster::Cluster,
    report::Act,
    results::{Line, Measured},
};

const KINDS: &str = "kill,pause,lose-zone,lose-region,isolate,isolate-member,slow,cut,switch";

/// Minimum number of faults of each kind.
const TIMES_LEAST: usize = 5;

const MINUTES_LEAST: f64 = 30.0;

pub(crate) async fn measure(extent: &Extent) -> anyhow::Result<Measured> {
    let cluster = Cluster::up(&[]).await?;
    let drill = ["chaos", "drill", "--kinds", KINDS, "--faults", extent.of("100", "9")];
    let long = ["--for", extent.of("8s", "3s"), "--settle", extent.of("9s", "2s")];
    let drill = [&drill[..], &long].concat();
    let report = cluster.probe_during(&["--rate", "10"], cluster.run(&drill)).await?;
    let writes = report.row(None, Act::Write).context("nothing was written")?.tally.done;
    let kinds: Vec<usize> =
        report.gaps.iter().filter(|it| it.act == Act::Write).map(|it| it.faults).collect();
    let (faults, least): (usize, usize) =
        (kinds.iter().sum(), kinds.iter().copied().min().unwrap_or_default());
    let minutes = report.run.seconds / 60.0;
    if !extent.is_quick {
        ensure!(least >= TIMES_LEAST, "a fault kind occurred only {least} times");
        ensure!(minutes >= MINUTES_LEAST, "the run lasted only {minutes:.1} minutes");
    }
    let reads: u64 = report.consistency.iter().map(|level| level.reads).sum();
    let violations: u64 = report.consistency.iter().map(|level| level.violations).sum();
    let unread = match report.run.unread {
        0 => String::new(),
        keys => format!("; {keys} keys could not be read"),
    };
    let lost = Line {
        objective: format!(
            "acknowledged writes lost over {faults} faults, {least} or more of each of {} kinds",
            kinds.len()
        ),
        target: "0".to_owned(),
        measured: format!("{} of {}{unread}", report.run.lost, grouped(writes)),
        is_met: report.run.lost == 0 && report.run.unread == 0,
        etcd: None,
    };
    let broken = Line {
        objective: format!("reads that broke their level's promise in these {minutes:.0} minutes"),
        target: "0".to_owned(),
        measured: format!("{violations} of {}", grouped(reads)),
        is_met: violations == 0,
        etcd: None,
    };
    Ok(Measured::new(vec![lost, broken]))
}
