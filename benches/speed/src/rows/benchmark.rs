//! Cross-checks our load generator against etcd's `benchmark` tool, which uses the official client.

use anyhow::{Context, ensure};
use tokio::process::Command;

use super::Metrics;
use crate::{
    keys::Keys,
    measurement::{Metric, Target, Unit},
    testbed::Env,
};
use orrery_testkit::members::Setup;

/// Without `--key-space-size`, the tool writes a single key.
const PUT: &str = "put --key-size=16 --val-size=256 --key-space-size=100000";

pub(super) async fn measure(env: &Env) -> Metrics {
    let (run, key) = (env.start(Setup::new(3), 3).await?, Keys::small(1));
    key.fill(&run).await?;
    let get = format!("range {} --consistency=l", str::from_utf8(&key.one(0).key)?);
    let (total, mut metrics) = (env.count(30_000), Vec::new());
    for (part, args) in [("put", PUT), ("get", &get)] {
        let before = run.cpu_seconds()?;
        let output = Command::new(&env.benchmark)
            .args(args.split(' '))
            .arg(format!("--endpoints={}", run.cluster.endpoints().join(",")))
            .args(["--conns=100", "--clients=1000", "--precise", &format!("--total={total}")])
            .kill_on_drop(true)
            .output();
        let output = output.await.with_context(|| env.benchmark.display().to_string())?;
        let cpu = (run.cpu_seconds()? - before) / total as f64;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let mut all = parse_report(&String::from_utf8_lossy(&output.stdout))?;
        let target = Target::RatioAtMost(if part == "put" { 0.33 } else { 1.0 });
        all.push(Metric::new("CPU time", Unit::Seconds, cpu).target(target));
        metrics.extend(all.into_iter().map(|m| m.label(part)));
    }
    Ok(metrics)
}

/// Parses the tool's report. Fails if it lists errors.
fn parse_report(report: &str) -> Metrics {
    ensure!(!report.contains("Error distribution"), "requests failed:\n{report}");
    let after = |prefix: &str| {
        let rest = report.lines().find_map(|line| line.trim().strip_prefix(prefix));
        let number = rest.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
        number.with_context(|| format!("no number after {prefix:?} in:\n{report}"))
    };
    Ok(vec![
        Metric::new("per second", Unit::Count, after("Requests/sec:")?),
        Metric::new("p50", Unit::Seconds, after("50% in")?),
        Metric::new("p99", Unit::Seconds, after("99% in")?),
    ])
}
