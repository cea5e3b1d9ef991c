//! The cost of everyday loads, with clients and a watcher on every member. Members use all cores,
//! so that wake-ups between threads cost what they do in production.

use std::{
    cell::RefCell,
    collections::HashMap,
    convert::Infallible,
    time::{Duration, Instant},
};

use anyhow::Context;
use futures::future::try_join_all;
use prost::Message;
use tokio::time::sleep;

use super::{
    Metrics,
    streams::{events, open_watch},
};
use crate::{
    connection::Call,
    kernel_events::KernelEvents,
    keys::{Keys, PUT},
    load,
    measurement::{Metric, Target, Unit},
    testbed::{Env, Run},
    usage::dirtied_bytes,
};
use orrery_proto::mvccpb::Event;
use orrery_testkit::{members::Setup, statistics::quantile};

const MEMBERS: usize = 3;
const KEYS: usize = 10_000;
const WARM_UP: Duration = Duration::from_secs(3);
const MEASURE_TIME: Duration = Duration::from_secs(10);
const COUNT_TIME: Duration = Duration::from_secs(3);
const PARITY: Target = Target::RatioAtMost(1.0);

pub(super) async fn idle(env: &Env) -> Metrics {
    let (run, _watches) = start(env).await?;
    sleep(env.time(WARM_UP)).await;
    let (start, cpu) = (Instant::now(), run.cpu_seconds()?);
    sleep(env.time(MEASURE_TIME)).await;
    let cpu = (run.cpu_seconds()? - cpu) / start.elapsed().as_secs_f64();
    let mut metrics = vec![
        Metric::new("CPU time per second", Unit::Seconds, cpu).target(Target::RatioAtMost(0.35)),
        Metric::new("memory", Unit::Bytes, run.resident_bytes()).target(PARITY),
    ];
    metrics.extend(kernel_metrics(env, &run, 1).await.into_iter().map(|m| m.label("per second")));
    Ok(metrics)
}

/// Puts at `rate` per second. Watch latency runs from sending a put to receiving its event.
pub(super) async fn puts(env: &Env, rate: usize) -> Metrics {
    let (run, mut watches) = start(env).await?;
    let (sent, delays) = (RefCell::new(HashMap::new()), RefCell::new(Vec::new()));
    let put = async |i| {
        let request = Keys::small(KEYS).put_request(i);
        sent.borrow_mut().insert(request.key.clone(), Instant::now());
        run.connection(i).unary(PUT, &request).await
    };
    let receive = async |watch: &mut Call| -> anyhow::Result<Infallible> {
        loop {
            for event in events(watch).await? {
                let key = Event::decode(event)?.kv.context("an event has no key")?.key;
                let sent: Instant = *sent.borrow().get(&key).context("an event has no put")?;
                delays.borrow_mut().push(sent.elapsed().as_secs_f64());
            }
        }
    };
    let dirtied = || run.pids().map(dirtied_bytes).sum::<anyhow::Result<f64>>();
    let measure = async {
        load::paced(rate, sleep(env.time(WARM_UP)), &put).await;
        delays.take();
        let (time, before) = (env.time(MEASURE_TIME), dirtied()?);
        let cost = run.cost(async { Ok(load::paced(rate, sleep(time), &put).await.0) }).await?;
        let dirtied = (dirtied()? - before) / (rate as f64 * time.as_secs_f64());
        let mut dirtied = Metric::new("written, process I/O", Unit::Bytes, dirtied.round());
        dirtied.target = (rate == 100).then_some(Target::RatioAtMost(0.8));
        let mut delays = delays.take();
        let mut metrics = vec![
            cost.failed.target(Target::AtMost(0.0)),
            cost.p50.target(PARITY),
            cost.p99.target(PARITY),
            Metric::new("watch p50", Unit::Seconds, quantile(&mut delays, 0.5)).target(PARITY),
            Metric::new("watch p99", Unit::Seconds, quantile(&mut delays, 0.99)).target(PARITY),
            cost.cpu.target(Target::RatioAtMost(if rate == 100 { 0.55 } else { 0.5 })),
            cost.written,
            dirtied,
            cost.memory.target(PARITY),
        ];
        metrics.extend(load::paced(rate, kernel_metrics(env, &run, rate), &put).await.1);
        Ok(metrics)
    };
    tokio::select! {
        metrics = measure => metrics,
        Err(error) = try_join_all(watches.iter_mut().map(receive)) => Err(error),
    }
}

async fn start(env: &Env) -> anyhow::Result<(Run, Vec<Call>)> {
    let run = env.unpinned().start(Setup::new(MEMBERS), 2 * MEMBERS).await?;
    let open = async |i| open_watch(run.connection(i), Keys::small(KEYS), 1).await;
    let watches = load::each(MEMBERS, 1, open).await?;
    Ok((run, watches))
}

/// Returns the members' kernel events per second, divided by `rate`, if they can be counted.
async fn kernel_metrics(env: &Env, run: &Run, rate: usize) -> Vec<Metric> {
    let time = env.time(COUNT_TIME).max(Duration::from_secs(1));
    let metric = |name, count: f64| {
        Metric::new(name, Unit::Count, count / (rate as f64 * time.as_secs_f64()))
    };
    match KernelEvents::count(run.pids(), time).await {
        Ok(KernelEvents { context_switches, system_calls }) => {
            vec![metric("context switches", context_switches), metric("system calls", system_calls)]
        }
        Err(error) => {
            println!("SKIPPED context switches and system calls: {error:#}");
            Vec::new()
        }
    }
}
