//! Noisy neighbours: put latency while another client runs a heavy operation.

use std::time::Duration;

use tokio::time::sleep;

use super::Metrics;
use crate::{
    connection::Connection,
    keys::{self, Keys},
    load,
    measurement::{Metric, Target, Unit},
    testbed::{Env, Run},
};
use orrery_testkit::members::Setup;

const PUTS_PER_SECOND: usize = 500;

/// Settling time after the preload, and duration of the baseline measurement.
const QUIET: Duration = Duration::from_secs(5);

pub(super) async fn compaction(env: &Env) -> Metrics {
    let run = env.start(Setup::new(3), 12).await?;
    for _ in 0..11 {
        Keys::pods(env.count(100_000), 256).fill(&run).await?;
    }
    measure_during(env, &run, keys::compact(&run)).await
}

pub(super) async fn refill(env: &Env) -> Metrics {
    let (run, keys) = (env.start(Setup::new(3), 12).await?, Keys::pods(env.count(300_000), 256));
    keys.fill(&run).await?;
    let parts = [
        ("deleting", measure_during(env, &run, keys.delete(&run)).await?),
        ("compacting", measure_during(env, &run, keys::compact(&run)).await?),
        ("writing", measure_during(env, &run, keys.fill(&run)).await?),
    ];
    let label = |(part, metrics): (_, Vec<Metric>)| metrics.into_iter().map(move |m| m.label(part));
    Ok(parts.into_iter().flat_map(label).collect())
}

pub(super) async fn lists(env: &Env) -> Metrics {
    let run = env.start(Setup::new(3), 12).await?;
    let keys = Keys::pods(env.count(10_000), 10 << 10);
    keys.fill(&run).await?;
    // Use separate connections, or puts would suffer head-of-line blocking on any server.
    let list = async |i| {
        keys.stream(&Connection::open(run.cluster.client_address(i % 3), None).await?).await
    };
    measure_during(env, &run, load::each(20, 20, list)).await
}

async fn measure_during<T>(
    env: &Env,
    run: &Run,
    work: impl Future<Output = anyhow::Result<T>>,
) -> Metrics {
    let put = async |i| Keys::small(1000).put(run, i).await;
    sleep(env.time(QUIET)).await;
    let (mut quiet, ()) = load::paced(PUTS_PER_SECOND, sleep(env.time(QUIET)), &put).await;
    let (mut busy, result) = load::paced(PUTS_PER_SECOND, work, &put).await;
    result?;
    let (quiet_p99, busy_p99) = (quiet.latency(0.99), busy.latency(0.99));
    Ok(vec![
        Metric::new("p99, baseline", Unit::Seconds, quiet_p99),
        Metric::new("p99, contended", Unit::Seconds, busy_p99),
        Metric::new("growth factor", Unit::Count, busy_p99 / quiet_p99).target(Target::AtMost(2.0)),
        Metric::new("failed", Unit::Count, (quiet.failed + busy.failed) as f64)
            .target(Target::AtMost(0.0)),
        Metric::new("operation time", Unit::Seconds, busy.elapsed.as_secs_f64()),
    ])
}
