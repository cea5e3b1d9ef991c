//! Cross-checks our load generator against etcd's `benchmark` tool, which uses the official client.

use anyhow::{Context, ensure};
use tokio::process::Command;

use super::Figures;
use crate::{
    keys::Keys,
    measurement::{Figure, Unit},
    testbed::Stage,
};
use testkit::members::Setup;

/// Without `--key-space-size`, the tool writes a single key.
const PUT: &str = "put --key-size=16 --val-size=256 --key-space-size=100000";

pub(super) async fn measure(stage: &Stage) -> Figures {
    let (run, key) = (stage.start(Setup::new(3), 3).await?, Keys::small(1));
    key.fill(&run).await?;
    let get = format!("range {} --consistency=l", str::from_utf8(&key.one(0).key)?);
    let (total, mut figures) = (stage.count(30_000), Vec::new());
    for (part, arguments) in [("put", PUT), ("get", &get)] {
        let before = run.processor_seconds()?;
        let output = Command::new(&stage.benchmark)
            .args(arguments.split(' '))
            .arg(format!("--endpoints={}", run.cluster.endpoints().join(",")))
            .args(["--conns=100", "--clients=1000", "--precise", &format!("--total={total}")])
            .kill_on_drop(true)
            .output();
        let output = output.await.with_context(|| stage.benchmark.display().to_string())?;
        let processor = (run.processor_seconds()? - before) / total as f64;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let mut all = read(&String::from_utf8_lossy(&output.stdout))?;
        all.push(Figure::new("processor time", Unit::Seconds, processor));
        figures.extend(all.into_iter().map(|figure| figure.of(part)));
    }
    Ok(figures)
}

/// Parses the tool's report. Fails if it lists errors.
fn read(report: &str) -> Figures {
    ensure!(!report.contains("Error distribution"), "requests failed:\n{report}");
    let after = |words: &str| {
        let rest = report.lines().find_map(|line| line.trim().strip_prefix(words));
        let number = rest.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
        number.with_context(|| format!("no number after {words:?} in:\n{report}"))
    };
    Ok(vec![
        Figure::new("per second", Unit::Count, after("Requests/sec:")?),
        Figure::new("p50", Unit::Seconds, after("50% in")?),
        Figure::new("p99", Unit::Seconds, after("99% in")?),
    ])
}
