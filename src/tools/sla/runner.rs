//! Runs probers in all regions concurrently, then checks for lost writes.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::ensure;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::Instant,
};
use tonic::transport::Channel;

use super::{
    check::Registers,
    journal,
    keys::Keys,
    prober::{self, Endpoints, Plan, Prober},
    run::{History, Region, Run},
    terminal,
};
use crate::{
    cluster_dir::{ClusterDir, State},
    up::bootstrap,
};

/// Time allowed for the final read of all keys, while the cluster recovers.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn probe_all(
    output: &ClusterDir,
    state: &State,
    plan: Plan,
) -> anyhow::Result<History> {
    let current = bootstrap::refresh_priorities(output, state.clone()).await.plan;
    let regions = state.plan.serving_regions().into_iter();
    let regions: Vec<Region> = regions
        .map(|name| Region { failover_priority: current.failover_priority(&name), name })
        .collect();
    // Fail before the run if the journal is unreadable.
    journal::has_open_faults(output)?;
    let pools = connect_regions(output, state, &regions).await?;
    let results = Arc::new(Mutex::new(Vec::new()));
    let start = Instant::now();
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let keys = Arc::new(Keys::new(&format!("{:x}", unix.as_millis()), regions.len()));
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
    // Waiting for the last responses does not count towards the run's duration.
    let mut elapsed = plan.duration;
    loop {
        tokio::select! {
            result = probers.join_next() => match result {
                Some(result) => result?,
                None => break,
            },
            _ = signals.0.recv() => elapsed = elapsed.min(start.elapsed()),
            _ = signals.1.recv() => elapsed = elapsed.min(start.elapsed()),
        }
        stop.send_replace(elapsed < plan.duration);
    }
    display.abort();
    let seconds = elapsed.as_secs_f64();
    let mut probes = std::mem::take(&mut *results.lock().unwrap_or_else(PoisonError::into_inner));
    probes.sort_by_key(|probe| probe.due);
    let channels: Vec<Channel> = pools.iter().flat_map(|pool| pool.members()).cloned().collect();
    let last = prober::read_all(&channels, &keys, FINAL_READ_TIMEOUT).await;
    let lost_at = Registers::new(&probes, keys.count()).lost(&last);
    let run = Run {
        server: server(state, &channels).await,
        began_unix_ms: unix.as_millis() as u64,
        seconds,
        round_trips_ms: round_trips(state, &regions),
        regions,
        acts: plan.ops,
        rate: plan.rate,
        max_staleness_ms: plan.max_staleness.as_millis() as u64,
        faults: journal::during(output, unix, seconds)?,
        lost: lost_at.len() as u64,
        lost_at,
        unread: last.iter().filter(|counter| counter.is_none()).count() as u64,
        keys: keys.count(),
    };
    Ok(History { run, probes })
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
        let channels = used.iter().map(|endpoint| output.connect_lazily(&endpoint.url));
        let channels: Vec<Channel> = channels.collect::<anyhow::Result<_>>()?;
        for channel in &channels {
            // Connect now, so that the first requests are not delayed. A member that is down may
            // return later.
            any_up |= prober::version(channel).await.is_some();
        }
        pools.push(Arc::new(Endpoints::new(channels)));
    }
    ensure!(any_up, "no member is responding; run orrery up to start them");
    Ok(pools)
}

/// Returns the server's name and version, such as "Orrery 0.1.0" or "etcd 3.7.3".
async fn server(state: &State, channels: &[Channel]) -> String {
    let Some(binary) = &state.plan.server else {
        return format!("Orrery {}", env!("CARGO_PKG_VERSION"));
    };
    let name = binary.file_name().unwrap_or_default().to_string_lossy();
    for channel in channels {
        if let Some(version) = prober::version(channel).await {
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
