//! Noisy neighbours: put latency while another client runs a heavy operation.

use std::time::Duration;

use tokio::time::sleep;

use super::Figures;
use crate::{
    connection::Connection,
    keys::{self, Keys},
    load,
    measurement::{Figure, Target, Unit},
    testbed::{Run, Stage},
};
use testkit::members::Setup;

const PUTS_PER_SECOND: usize = 500;

/// Settling time after the preload, and duration of the baseline measurement.
const QUIET: Duration = Duration::from_secs(5);

pub(super) async fn compaction(stage: &Stage) -> Figures {
    let run = stage.start(Setup::new(3), 12).await?;
    for _ in 0..11 {
        Keys::pods(stage.count(100_000), 256).fill(&run).await?;
    }
    beside(stage, &run, keys::compact(&run)).await
}

pub(super) async fn refill(stage: &Stage) -> Figures {
    let (run, keys) =
        (stage.start(Setup::new(3), 12).await?, Keys::pods(stage.count(300_000), 256));
    keys.fill(&run).await?;
    let parts = [
        ("deleting", beside(stage, &run, keys.delete(&run)).await?),
        ("compacting", beside(stage, &run, keys::compact(&run)).await?),
        ("writing", beside(stage, &run, keys.fill(&run)).await?),
    ];
    let named = |(part, figures): (_, Vec<Figure>)| figures.into_iter().map(move |it| it.of(part));
    Ok(parts.into_iter().flat_map(named).collect())
}

pub(super) async fn lists(stage: &Stage) -> Figures {
    let run = stage.start(Setup::new(3), 12).await?;
    let keys = Keys::pods(stage.count(10_000), 10 << 10);
    keys.fill(&run).await?;
    // Use separate connections, or puts would suffer head-of-line blocking on any server.
    let list = async |number| {
        keys.stream(&Connection::open(run.cluster.client_address(number % 3), None).await?).await
    };
    beside(stage, &run, load::each(20, 20, list)).await
}

async fn beside<T>(
    stage: &Stage,
    run: &Run,
    work: impl Future<Output = anyhow::Result<T>>,
) -> Figures {
    let put = async |number| Keys::small(1000).put(run, number).await;
    sleep(stage.time(QUIET)).await;
    let (mut quiet, ()) = load::paced(PUTS_PER_SECOND, sleep(stage.time(QUIET)), &put).await;
    let (mut busy, worked) = load::paced(PUTS_PER_SECOND, work, &put).await;
    worked?;
    let (quiet_p99, busy_p99) = (quiet.latency(0.99), busy.latency(0.99));
    Ok(vec![
        Figure::new("p99, quiet", Unit::Seconds, quiet_p99),
        Figure::new("p99, meanwhile", Unit::Seconds, busy_p99),
        Figure::new("times as much", Unit::Count, busy_p99 / quiet_p99).aim(Target::AtMost(2.0)),
        Figure::new("failed", Unit::Count, (quiet.failed + busy.failed) as f64)
            .aim(Target::AtMost(0.0)),
        Figure::new("the work takes", Unit::Seconds, busy.took.as_secs_f64()),
    ])
}
