//! Large range reads.

use std::time::Duration;

use super::Figures;
use crate::{
    keys::{Keys, PAGE_KEYS},
    load,
    measurement::Target,
    testbed::Stage,
};
use base::proto::etcdserverpb::RangeRequest;
use testkit::members::Setup;

pub(super) async fn short(stage: &Stage) -> Figures {
    let keys = Keys::pods(stage.count(10_000), 1024);
    let ways = [
        ("pages of 500", RangeRequest { limit: PAGE_KEYS, ..keys.all() }),
        ("whole", keys.all()),
        ("keys only", RangeRequest { keys_only: true, ..keys.all() }),
        ("count only", RangeRequest { count_only: true, ..keys.all() }),
    ];
    measure(stage, keys, &ways).await
}

pub(super) async fn long(stage: &Stage) -> Figures {
    let keys = Keys::pods(stage.count(200_000), 256);
    measure(stage, keys, &[("pages of 500", RangeRequest { limit: PAGE_KEYS, ..keys.all() })]).await
}

async fn measure(stage: &Stage, keys: Keys, ways: &[(&str, RangeRequest)]) -> Figures {
    let (run, mut figures) = (stage.start(Setup::new(3), 3).await?, Vec::new());
    keys.fill(&run).await?;
    for (part, request) in ways {
        let list = async |number| keys.list(run.connection(number), request.clone()).await;
        let cost = run.cost(load::closed(1, stage.time(Duration::from_secs(1)), list)).await?;
        let throughput = cost.throughput.aim(Target::RatioAtLeast(1.5));
        let all = [throughput, cost.p50, cost.p99, cost.processor, cost.memory];
        figures.extend(all.map(|figure| figure.of(part)));
    }
    Ok(figures)
}
