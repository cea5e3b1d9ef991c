//! Large range reads.

use std::time::Duration;

use super::Metrics;
use crate::{
    keys::{Keys, PAGE_KEYS},
    load,
    measurement::Target,
    testbed::Env,
};
use orrery_proto::etcdserverpb::RangeRequest;
use orrery_testkit::members::Setup;

pub(super) async fn short(env: &Env) -> Metrics {
    let keys = Keys::pods(env.count(10_000), 1024);
    let variants = [
        ("pages of 500", RangeRequest { limit: PAGE_KEYS, ..keys.all() }),
        ("unpaged", keys.all()),
        ("keys only", RangeRequest { keys_only: true, ..keys.all() }),
        ("count only", RangeRequest { count_only: true, ..keys.all() }),
    ];
    measure(env, keys, &variants).await
}

pub(super) async fn long(env: &Env) -> Metrics {
    let keys = Keys::pods(env.count(200_000), 256);
    measure(env, keys, &[("pages of 500", RangeRequest { limit: PAGE_KEYS, ..keys.all() })]).await
}

async fn measure(env: &Env, keys: Keys, variants: &[(&str, RangeRequest)]) -> Metrics {
    let (run, mut metrics) = (env.start(Setup::new(3), 3).await?, Vec::new());
    keys.fill(&run).await?;
    for (part, request) in variants {
        let list = async |i| keys.list(run.connection(i), request.clone()).await;
        let cost = run.cost(load::closed(1, env.time(Duration::from_secs(1)), list)).await?;
        let throughput = cost.throughput.target(Target::RatioAtLeast(1.5));
        let all = [throughput, cost.p50, cost.p99, cost.cpu, cost.memory];
        metrics.extend(all.map(|m| m.label(part)));
    }
    Ok(metrics)
}
