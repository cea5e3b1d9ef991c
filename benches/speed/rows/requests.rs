//! Single-key puts, txns and gets.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Figures;
use crate::{
    keys::{self, Keys, Objects},
    load,
    measurement::{Figure, Target, Unit},
    testbed::{Cost, Stage},
};
use base::proto::etcdserverpb::RangeRequest;
use testkit::members::Setup;

/// kube-apiserver opens one connection per resource type.
const API_SERVER_CONNECTIONS: usize = 64;

pub(super) const TXN_CLIENTS: usize = 256;

/// Long enough to include several memtable flushes, which small puts trigger only every few
/// seconds.
const PUTS_MEASURED: Duration = Duration::from_secs(12);

/// Returns a key set sized so that the [`TXN_CLIENTS`] never conflict.
pub(super) fn txn_keys(stage: &Stage) -> Keys {
    let count = 40 * stage.count(TXN_CLIENTS);
    Keys { prefix: "/registry/configmaps/default/", count, value_bytes: 1024 }
}

pub(super) async fn put(stage: &Stage, setup: Setup) -> Figures {
    let (run, keys) = (stage.start(setup, 100).await?, Keys::small(100_000));
    let put = async |number| keys.put(&run, number).await;
    Ok(aimed(run.at_full_load_for(PUTS_MEASURED, 1000, put).await?, 2.0, 0.45))
}

/// Measures the lifetime cost of a write, including its eventual compaction.
pub(super) async fn put_compacted(stage: &Stage) -> Figures {
    let (run, keys) = (stage.start(Setup::new(3), 100).await?, Keys::small(100_000));
    let (time, mut behind) = (stage.time(Duration::from_secs(40)), Duration::ZERO);
    let load = async {
        let puts = load::closed(stage.count(1000), time, async |at| keys.put(&run, at).await);
        let outcome = tokio::select! {
            outcome = puts => outcome?,
            ended = keys::keep_compacting(&run, time / 4) => match ended? {},
        };
        let ended = Instant::now();
        keys::compact(&run).await?;
        behind = ended.elapsed();
        Ok(outcome)
    };
    let Cost { throughput, p50, p99, processor, written, .. } = run.cost(load).await?;
    let rest = Figure::new("compacting the rest", Unit::Seconds, behind.as_secs_f64());
    Ok(vec![throughput, p50, p99, processor, written, rest])
}

pub(super) async fn put_alone(stage: &Stage) -> Figures {
    let mut figures = Vec::new();
    for (part, members, latency) in [("3 members", 3, 0.7), ("1 member", 1, 0.8)] {
        let (run, keys) = (stage.start(Setup::new(members), members).await?, Keys::small(100_000));
        let mut cost = run.at_full_load(1, async |number| keys.put(&run, number).await).await?;
        cost.p50.target = Some(Target::RatioAtMost(latency));
        figures.extend(cost.figures().into_iter().map(|figure| figure.of(part)));
    }
    Ok(figures)
}

pub(super) async fn txn(stage: &Stage, setup: Setup) -> Figures {
    let run = stage.start(setup, API_SERVER_CONNECTIONS).await?;
    let objects = Objects::create(txn_keys(stage), &run).await?;
    let update = async |number| objects.write(&run, number).await;
    Ok(aimed(run.at_full_load(TXN_CLIENTS, update).await?, 2.0, 0.45))
}

pub(super) async fn txn_paced(stage: &Stage) -> Figures {
    let run = stage.start(Setup::new(3), API_SERVER_CONNECTIONS).await?;
    let objects = Objects::create(txn_keys(stage), &run).await?;
    let time = sleep(stage.time(Duration::from_secs(5)));
    let load = load::paced(1000, time, async |number| objects.write(&run, number).await);
    let cost = run.cost(async { Ok(load.await.0) }).await?;
    Ok([vec![cost.failed.clone()], cost.figures()].concat())
}

pub(super) async fn get(stage: &Stage, setup: Setup) -> Figures {
    let (run, keys) = (stage.start(setup, 100).await?, Keys::small(stage.count(10_000)));
    keys.fill(&run).await?;
    let mut figures = Vec::new();
    for (part, serializable) in [("linearizable", false), ("serializable", true)] {
        let request = |number| RangeRequest { serializable, ..keys.one(number) };
        let get = async |number| keys.get(run.connection(number), request(number)).await;
        let cost = run.at_full_load(1000, get).await?;
        figures.extend(aimed(cost, 1.6, 0.6).into_iter().map(|figure| figure.of(part)));
    }
    Ok(figures)
}

/// Returns the metrics with target ratios for throughput and CPU time.
fn aimed(mut cost: Cost, throughput: f64, processor: f64) -> Vec<Figure> {
    cost.throughput.target = Some(Target::RatioAtLeast(throughput));
    cost.processor.target = Some(Target::RatioAtMost(processor));
    cost.figures()
}
