//! Injects 100 faults of all kinds in sequence, under writes and reads at every consistency level.

use anyhow::{Context, ensure};
use orrery_plot::markup::grouped;

use crate::{Config, cluster::Cluster, report::Op, results::Line};

const KINDS: &str = "kill,pause,lose-zone,lose-region,isolate,isolate-member,slow,cut,switch";

/// Minimum number of faults of each kind.
const MIN_PER_KIND: usize = 5;

const MIN_MINUTES: f64 = 30.0;

pub(crate) async fn measure(config: &Config) -> anyhow::Result<Vec<Line>> {
    let cluster = Cluster::up(&[]).await?;
    let drill = ["chaos", "drill", "--kinds", KINDS, "--faults", config.pick("100", "9")];
    // These times alone must add up to `MIN_MINUTES`, however fast the cluster recovers.
    let timing = ["--for", config.pick("11s", "3s"), "--settle", config.pick("9s", "2s")];
    let drill = [&drill[..], &timing].concat();
    let report = cluster.probe_during(&["--rate", "10"], cluster.run(&drill)).await?;
    let writes = report.row(None, Op::Write).context("nothing was written")?.tally.done;
    let kinds: Vec<usize> =
        report.gaps.iter().filter(|g| g.act == Op::Write).map(|g| g.faults).collect();
    let faults: usize = kinds.iter().sum();
    let min = kinds.iter().copied().min().unwrap_or_default();
    let minutes = report.run.seconds / 60.0;
    if !config.is_quick {
        ensure!(min >= MIN_PER_KIND, "a fault kind occurred only {min} times");
        ensure!(minutes >= MIN_MINUTES, "the run lasted only {minutes:.1} minutes");
    }
    let reads: u64 = report.consistency.iter().map(|level| level.reads).sum();
    let violations: u64 = report.consistency.iter().map(|level| level.violations).sum();
    let unread = match report.run.unread {
        0 => String::new(),
        keys => format!("; {keys} keys could not be read"),
    };
    let lost = Line {
        objective: format!(
            "acknowledged writes lost over {faults} faults, {min} or more of each of {} kinds",
            kinds.len()
        ),
        target: "0".to_owned(),
        measured: format!("{} of {}{unread}", report.run.lost, grouped(writes)),
        is_met: report.run.lost == 0 && report.run.unread == 0,
        etcd: None,
    };
    let violated = Line {
        objective: format!("read consistency violations in these {minutes:.0} minutes"),
        target: "0".to_owned(),
        measured: format!("{violations} of {}", grouped(reads)),
        is_met: violations == 0,
        etcd: None,
    };
    Ok(vec![lost, violated])
}
