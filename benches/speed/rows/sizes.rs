//! Scaling with key count, member count and value size.

use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::time::{sleep, timeout};

use super::{
    Figures,
    requests::{TXN_CLIENTS, txn_keys},
};
use crate::{
    connection::Connection,
    keys::{Keys, Objects, PAGE_KEYS, RANGE},
    measurement::{Figure, Target, Unit},
    testbed::{Run, Stage},
};
use base::proto::etcdserverpb::RangeRequest;
use testkit::members::Setup;

/// Idle time before memory is sampled.
const SETTLE: Duration = Duration::from_secs(30);

/// Startup timeout, sufficient for either server at these data sizes.
const START_MAX: Duration = Duration::from_mins(15);

pub(super) async fn million(stage: &Stage) -> Figures {
    let (run, keys) = filled(stage, 3, 1_000_000).await?;
    let memory = memory(stage, &run).await;
    // Write first: a member killed while idle has nothing to replay.
    Keys { count: keys.count / 10, ..keys }.fill(&run).await?;
    Ok(vec![memory, restart(stage, run, keys).await?.aim(Target::RatioAtMost(0.3))])
}

pub(super) async fn ten_million(stage: &Stage) -> Figures {
    let few = costs(stage, &filled(stage, 3, 10_000).await?).await?;
    let many = filled(stage, 3, 10_000_000).await?;
    let memory = memory(stage, &many.0).await;
    Ok([vec![memory], growth(few, costs(stage, &many).await?)].concat())
}

pub(super) async fn fifty_million(stage: &Stage) -> Figures {
    let (run, keys) = filled(stage, 1, 50_000_000).await?;
    Ok(vec![restart(stage, run, keys).await?.aim(Target::AtMost(1.0))])
}

pub(super) async fn members(stage: &Stage) -> Figures {
    let three = costs(stage, &filled(stage, 3, 10_000).await?).await?;
    Ok(growth(three, costs(stage, &filled(stage, 5, 10_000).await?).await?))
}

pub(super) async fn values(stage: &Stage) -> Figures {
    let mut figures = Vec::new();
    for value_bytes in [64, 1 << 10, 16 << 10, 256 << 10] {
        let (run, keys) = (stage.start(Setup::new(3), 12).await?, Keys::pods(64, value_bytes));
        keys.fill(&run).await?;
        let get = async |number| keys.get(run.connection(number), keys.one(number)).await;
        let get = run.at_full_load(64, get).await?;
        let put = run.at_full_load(64, async |number| keys.put(&run, number).await).await?;
        figures.push(get.processor.of(format!("get {value_bytes} B")));
        figures
            .extend([put.processor, put.written].map(|it| it.of(format!("put {value_bytes} B"))));
    }
    Ok(figures)
}

async fn filled(stage: &Stage, members: usize, count: usize) -> anyhow::Result<(Run, Keys)> {
    let run = stage.start(Setup::new(members), 100).await?;
    let keys = Keys::pods(stage.count(count), 256);
    keys.fill(&run).await?;
    Ok((run, keys))
}

async fn memory(stage: &Stage, run: &Run) -> Figure {
    sleep(stage.time(SETTLE)).await;
    Figure::new("memory", Unit::Bytes, run.resident_bytes()).aim(Target::RatioAtMost(0.6))
}

/// Kills and restarts a follower (or the only member), and measures the time until it serves reads.
async fn restart(stage: &Stage, run: Run, keys: Keys) -> anyhow::Result<Figure> {
    let mut cluster = run.disconnect();
    let member = (cluster.leader().await + 1) % cluster.indices().len();
    let killed = Instant::now();
    cluster.kill(&[member]);
    stage.cores.for_members(async { cluster.spawn(member) }).await?;
    let address = cluster.client_address(member);
    let get = async || keys.get(&Connection::open(address, None).await?, keys.one(0)).await;
    let served = async {
        while get().await.is_err() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(START_MAX, served).await.context("member did not restart")?;
    Ok(Figure::new("SIGKILL to linearizable get", Unit::Seconds, killed.elapsed().as_secs_f64()))
}

/// CPU time per request, by request type.
type Costs = [(&'static str, Figure); 4];

async fn costs(stage: &Stage, (run, keys): &(Run, Keys)) -> anyhow::Result<Costs> {
    let objects = Objects::create(txn_keys(stage), run).await?;
    let first_page = RangeRequest { limit: PAGE_KEYS, ..keys.all() };
    let get = async |number| keys.get(run.connection(number), keys.one(number)).await;
    let page = async |number| run.connection(number).unary(RANGE, &first_page).await;
    let put = async |number| keys.put(run, number).await;
    let txn = async |number| objects.write(run, number).await;
    Ok([
        ("get", run.at_full_load(1000, get).await?.processor),
        ("first page", run.at_full_load(1, page).await?.processor),
        ("put", run.at_full_load(1000, put).await?.processor),
        ("txn", run.at_full_load(TXN_CLIENTS, txn).await?.processor),
    ])
}

fn growth(small: Costs, large: Costs) -> Vec<Figure> {
    let compare = |((kind, small), (_, large)): ((&str, Figure), (&str, Figure))| {
        let growth = Figure::new("times as much", Unit::Count, large.value / small.value);
        [large.of(kind), growth.of(kind).aim(Target::AtMost(1.3))]
    };
    small.into_iter().zip(large).flat_map(compare).collect()
}
