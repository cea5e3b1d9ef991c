//! Scaling with key count, member count and value size.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use anyhow::Context;
use tokio::time::{sleep, timeout};

use super::{
    Metrics,
    requests::{TXN_CLIENTS, txn_keys},
};
use crate::{
    connection::Connection,
    keys::{Keys, Objects, PAGE_KEYS, RANGE},
    measurement::{Metric, Target, Unit},
    testbed::{Env, Run},
};
use orrery_proto::etcdserverpb::RangeRequest;
use orrery_testkit::members::Setup;

/// Idle time before memory is sampled.
const SETTLE: Duration = Duration::from_secs(30);

/// Startup timeout, sufficient for either server at these data sizes.
const START_TIMEOUT: Duration = Duration::from_mins(15);

pub(super) async fn million(env: &Env) -> Metrics {
    let (run, keys) = preload(env, 3, 1_000_000).await?;
    let memory = memory(env, &run).await;
    // Write first: a member killed while idle has nothing to replay.
    Keys { count: keys.count / 10, ..keys }.fill(&run).await?;
    Ok(vec![memory, restart(env, run, keys).await?.target(Target::RatioAtMost(0.3))])
}

pub(super) async fn ten_million(env: &Env) -> Metrics {
    let few = costs(env, &preload(env, 3, 10_000).await?).await?;
    let many = preload(env, 3, 10_000_000).await?;
    let memory = memory(env, &many.0).await.target(Target::RatioAtMost(0.3));
    let mut costs = costs(env, &many).await?;
    for (_, get) in costs.iter_mut().filter(|(kind, _)| kind.ends_with("get")) {
        get.target = Some(Target::RatioAtMost(0.8));
    }
    Ok([vec![memory], growth(few, costs)].concat())
}

pub(super) async fn fifty_million(env: &Env) -> Metrics {
    let (run, keys) = preload(env, 1, 50_000_000).await?;
    Ok(vec![restart(env, run, keys).await?.target(Target::AtMost(1.0))])
}

pub(super) async fn members(env: &Env) -> Metrics {
    let three = costs(env, &preload(env, 3, 10_000).await?).await?;
    Ok(growth(three, costs(env, &preload(env, 5, 10_000).await?).await?))
}

pub(super) async fn values(env: &Env) -> Metrics {
    let mut metrics = Vec::new();
    for value_bytes in [64, 1 << 10, 16 << 10, 256 << 10] {
        let (run, keys) = (env.start(Setup::new(3), 12).await?, Keys::pods(64, value_bytes));
        keys.fill(&run).await?;
        let get = async |i| keys.get(run.connection(i), keys.one(i)).await;
        let get = run.saturate(64, get).await?;
        let put = run.saturate(64, async |i| keys.put(&run, i).await).await?;
        metrics.push(get.cpu.label(format!("get {value_bytes} B")));
        metrics.extend([put.cpu, put.written].map(|m| m.label(format!("put {value_bytes} B"))));
    }
    Ok(metrics)
}

async fn preload(env: &Env, members: usize, count: usize) -> anyhow::Result<(Run, Keys)> {
    let run = env.start(Setup::new(members), 100).await?;
    let keys = Keys::pods(env.count(count), 256);
    keys.fill(&run).await?;
    Ok((run, keys))
}

async fn memory(env: &Env, run: &Run) -> Metric {
    sleep(env.time(SETTLE)).await;
    Metric::new("memory", Unit::Bytes, run.resident_bytes()).target(Target::RatioAtMost(0.6))
}

/// Kills and restarts a follower (or the only member), and measures the time until it serves reads.
async fn restart(env: &Env, run: Run, keys: Keys) -> anyhow::Result<Metric> {
    let mut cluster = run.disconnect();
    let member = (cluster.leader().await + 1) % cluster.indices().len();
    let killed = Instant::now();
    cluster.kill(&[member]);
    env.cores.for_members(async { cluster.spawn(member) }).await?;
    let address = cluster.client_address(member);
    let get = async || keys.get(&Connection::open(address, None).await?, keys.one(0)).await;
    let ready = async {
        while get().await.is_err() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(START_TIMEOUT, ready).await.context("member did not restart")?;
    Ok(Metric::new("SIGKILL to linearizable get", Unit::Seconds, killed.elapsed().as_secs_f64()))
}

/// CPU time per request, by request type.
type Costs = [(&'static str, Metric); 5];

async fn costs(env: &Env, (run, keys): &(Run, Keys)) -> anyhow::Result<Costs> {
    let objects = Objects::create(txn_keys(env), run).await?;
    let first_page = RangeRequest { limit: PAGE_KEYS, ..keys.all() };
    let get = async |i| keys.get(run.connection(i), keys.one(i)).await;
    // `get` follows the order of the writes and repeats its warm-up, so its values share cached
    // blocks. This one does neither.
    let reads = Cell::new(0);
    let scattered = || keys.scattered(reads.replace(reads.get() + 1));
    let random_get = async |i| keys.get(run.connection(i), scattered()).await;
    let page = async |i| run.connection(i).unary(RANGE, &first_page).await;
    let put = async |i| keys.put(run, i).await;
    let txn = async |i| objects.write(run, i).await;
    Ok([
        ("get", run.saturate(1000, get).await?.cpu),
        ("random get", run.saturate(1000, random_get).await?.cpu),
        ("first page", run.saturate(1, page).await?.cpu),
        ("put", run.saturate(1000, put).await?.cpu),
        ("txn", run.saturate(TXN_CLIENTS, txn).await?.cpu),
    ])
}

fn growth(small: Costs, large: Costs) -> Vec<Metric> {
    let compare = |((kind, small), (_, large)): ((&str, Metric), (&str, Metric))| {
        let growth = Metric::new("growth factor", Unit::Count, large.value / small.value);
        [large.label(kind), growth.label(kind).target(Target::AtMost(1.3))]
    };
    small.into_iter().zip(large).flat_map(compare).collect()
}
