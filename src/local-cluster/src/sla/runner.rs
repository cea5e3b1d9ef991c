//! Runs probers in all regions concurrently, then checks for lost writes.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::ensure;
use futures::future::join;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    check::Registers,
    journal,
    keys::Keys,
    member::Member,
    prober::{self, Endpoints, Plan, Prober},
    read_mode::ReadModes,
    run::{History, Region, Run},
    terminal,
};
use crate::{
    cluster_dir::{ClusterDir, State},
    up::bootstrap,
};

/// Time allowed for the final read of all keys, while the cluster recovers.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Longer than the final read of a healthy cluster takes.
const FINAL_READ_NOTICE: Duration = Duration::from_secs(2);

/// Probes a cluster of `orrery up`.
pub(super) async fn probe_all(
    output: &ClusterDir,
    state: &State,
    plan: Plan,
    prefix: &str,
) -> anyhow::Result<History> {
    let current = bootstrap::refresh_priorities(output, state.clone()).await.plan;
    let regions = state.plan.serving_regions().into_iter();
    let regions: Vec<Region> = regions
        .map(|name| Region { failover_priority: current.failover_priority(&name), name })
        .collect();
    // Fail before the run if the journal is unreadable.
    journal::has_open_faults(output)?;
    let pools = connect_regions(output, state, &regions).await?;
    let keys = Arc::new(Keys::unique(prefix, regions.len()));
    let History { mut run, probes } = measure(regions, &pools, plan, &keys).await?;
    run.server = server(state, &pools).await;
    run.round_trips_ms = round_trips(state, &run.regions);
    run.faults = journal::during(output, Duration::from_millis(run.began_unix_ms), run.seconds)?;
    Ok(History { run, probes })
}

/// Probes each region's pool. The caller adds what it knows of the server, network and faults.
///
/// # Errors
/// Fails if signals cannot be handled.
pub(super) async fn measure(
    regions: Vec<Region>,
    pools: &[Arc<Endpoints>],
    plan: Plan,
    keys: &Arc<Keys>,
) -> anyhow::Result<History> {
    let members: Vec<Member> = pools.iter().flat_map(|pool| pool.members()).cloned().collect();
    let mut read_modes = ReadModes::default();
    read_modes.sample(&members).await;
    let results = Arc::new(Mutex::new(Vec::new()));
    let start = Instant::now();
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let stop = watch::Sender::new(false);
    let mut probers = tokio::task::JoinSet::new();
    for (index, pool) in pools.iter().enumerate() {
        let shared = (start, results.clone(), stop.subscribe());
        let prober = Prober::new(index, pool.clone(), plan.clone(), keys.clone(), shared);
        probers.spawn(prober.run());
    }
    let progress = terminal::Progress::new(plan.duration, start, results.clone());
    let display = tokio::spawn(progress.show());
    let mut signals = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut interrupted = async || {
        tokio::select! {
            _ = signals.0.recv() => (),
            _ = signals.1.recv() => (),
        }
    };
    // Waiting for the last responses does not count towards the run's duration.
    let mut elapsed = plan.duration;
    loop {
        tokio::select! {
            result = probers.join_next() => match result {
                Some(result) => result?,
                None => break,
            },
            () = interrupted() => elapsed = elapsed.min(start.elapsed()),
        }
        stop.send_replace(elapsed < plan.duration);
    }
    display.abort();
    let seconds = elapsed.as_secs_f64();
    let mut probes = std::mem::take(&mut *results.lock().unwrap_or_else(PoisonError::into_inner));
    probes.sort_by_key(|probe| probe.due);
    let final_read = prober::read_all(&members, keys, FINAL_READ_TIMEOUT);
    let last = tokio::select! {
        (last, ()) = join(final_read, read_modes.sample(&members)) => last,
        () = interrupted() => vec![None; keys.count()],
        never = explain_wait() => match never {},
    };
    let lost_at = Registers::new(&probes, keys.count()).lost(&last);
    let run = Run {
        server: String::new(),
        read_modes,
        began_unix_ms: unix.as_millis() as u64,
        seconds,
        round_trips_ms: Vec::new(),
        regions,
        acts: plan.ops,
        rate: plan.rate,
        max_staleness_ms: plan.max_staleness.as_millis() as u64,
        faults: Vec::new(),
        lost: lost_at.len() as u64,
        lost_at,
        unread: last.iter().filter(|counter| counter.is_none()).count() as u64,
        keys: keys.count(),
    };
    Ok(History { run, probes })
}

/// Tells the user if the final read takes long.
async fn explain_wait() -> Infallible {
    sleep(FINAL_READ_NOTICE).await;
    eprintln!("waiting up to {FINAL_READ_TIMEOUT:?} to check for lost writes; Ctrl-C skips that");
    std::future::pending().await
}

/// Connects each region to its own members, or to all others if it has none.
async fn connect_regions(
    output: &ClusterDir,
    state: &State,
    regions: &[Region],
) -> anyhow::Result<Vec<Arc<Endpoints>>> {
    let mut pools = Vec::new();
    let mut any_up = false;
    for region in regions {
        let endpoints = state.endpoints(&region.name);
        let own = endpoints.iter().filter(|endpoint| endpoint.member_region == region.name);
        let own = own.count();
        let used = if own > 0 { &endpoints[..own] } else { &endpoints[..] };
        let members = used.iter().map(|it| Ok(Member::new(output.connect_lazily(&it.url)?, None)));
        let members: Vec<Member> = members.collect::<anyhow::Result<_>>()?;
        for member in &members {
            // Connect now, so that the first requests are not delayed. A member that is down may
            // return later.
            any_up |= prober::version(member).await.is_some();
        }
        pools.push(Arc::new(Endpoints::new(members)));
    }
    ensure!(any_up, "no member is responding; run orrery up to start them");
    Ok(pools)
}

/// Returns the server's name and version, such as "Orrery 0.1.0" or "etcd 3.7.3".
async fn server(state: &State, pools: &[Arc<Endpoints>]) -> String {
    let Some(binary) = &state.plan.server else {
        return format!("Orrery {}", env!("CARGO_PKG_VERSION"));
    };
    let name = binary.file_name().unwrap_or_default().to_string_lossy();
    for member in pools.iter().flat_map(|pool| pool.members()) {
        if let Some(version) = prober::version(member).await {
            return format!("{name} {version}");
        }
    }
    name.into_owned()
}

fn round_trips(state: &State, regions: &[Region]) -> Vec<Vec<f64>> {
    let between = |a: &Region, b: &Region| {
        let round_trip = state.plan.matrix.round_trip(&a.name, &b.name);
        if a == b { 0.0 } else { round_trip.unwrap_or_default().as_secs_f64() * 1000.0 }
    };
    regions.iter().map(|a| regions.iter().map(|b| between(a, b)).collect()).collect()
}
