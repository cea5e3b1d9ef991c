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
    probe::Probe,
    prober::{self, Home, Plan, Prober},
    run::{History, Region, Run},
    terminal,
};
use crate::{
    cluster_dir::{Output, State},
    up::bootstrap,
};

/// Time allowed for the final read of all keys, while the cluster recovers.
const SETTLING: Duration = Duration::from_secs(60);

pub(super) async fn probe_all(
    output: &Output,
    state: &State,
    plan: Plan,
) -> anyhow::Result<History> {
    let now = bootstrap::as_it_leads(output, state.clone()).await.plan;
    let regions = state.plan.serving_regions().into_iter();
    let regions: Vec<Region> = regions
        .map(|name| Region { failover_priority: now.failover_priority(&name), name })
        .collect();
    // Fail before the run if the journal is unreadable.
    journal::has_open_ends(output)?;
    let homes = homes(output, state, &regions).await?;
    let found = Arc::new(Mutex::new(Vec::new()));
    let (began, unix) =
        (Instant::now(), SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
    let keys = Arc::new(Keys::new(&format!("{:x}", unix.as_millis()), regions.len()));
    let stop = watch::Sender::new(false);
    let mut probers = tokio::task::JoinSet::new();
    for (place, home) in homes.iter().enumerate() {
        let shared = (began, found.clone(), stop.subscribe());
        let prober = Prober::new(place, home.clone(), plan.clone(), keys.clone(), shared);
        probers.spawn(prober.run());
    }
    let progress = terminal::Live::new(plan.lasting, began, found.clone());
    let showing = tokio::spawn(progress.show());
    let mut told = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    // Waiting for the last responses does not count towards the run's duration.
    let mut lasted = plan.lasting;
    loop {
        tokio::select! {
            ended = probers.join_next() => match ended {
                Some(ended) => ended?,
                None => break,
            },
            _ = told.0.recv() => lasted = lasted.min(began.elapsed()),
            _ = told.1.recv() => lasted = lasted.min(began.elapsed()),
        }
        stop.send_replace(lasted < plan.lasting);
    }
    showing.abort();
    let seconds = lasted.as_secs_f64();
    let mut probes: Vec<Probe> =
        std::mem::take(&mut *found.lock().unwrap_or_else(PoisonError::into_inner));
    probes.sort_by_key(|probe| probe.due);
    let channels: Vec<Channel> = homes.iter().flat_map(|home| home.members()).cloned().collect();
    let last = prober::read_all(&channels, &keys, SETTLING).await;
    let lost_at = Registers::of(&probes, keys.made()).lost(&last);
    let run = Run {
        server: server(state, &channels).await,
        began_unix_ms: unix.as_millis() as u64,
        seconds,
        round_trips_ms: round_trips(state, &regions),
        regions,
        acts: plan.acts,
        rate: plan.rate,
        max_staleness_ms: plan.max_staleness.as_millis() as u64,
        faults: journal::during(output, unix, seconds)?,
        lost: lost_at.len() as u64,
        lost_at,
        unread: last.iter().filter(|found| found.is_none()).count() as u64,
        keys: keys.made(),
    };
    Ok(History { run, probes })
}

/// Connects each region to its own members, or to all others if it has none.
async fn homes(
    output: &Output,
    state: &State,
    regions: &[Region],
) -> anyhow::Result<Vec<Arc<Home>>> {
    let mut homes = Vec::new();
    let mut is_one_there = false;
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
            is_one_there |= prober::version(channel).await.is_some();
        }
        homes.push(Arc::new(Home::new(channels)));
    }
    ensure!(is_one_there, "no member is responding; run orrery up to start them");
    Ok(homes)
}

/// Returns the server's name and version, such as "Orrery 0.1.0" or "etcd 3.7.3".
async fn server(state: &State, channels: &[Channel]) -> String {
    let Some(program) = &state.plan.server else {
        return format!("Orrery {}", env!("CARGO_PKG_VERSION"));
    };
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    for channel in channels {
        if let Some(version) = prober::version(channel).await {
            return format!("{name} {version}");
        }
    }
    name.into_owned()
}

fn round_trips(state: &State, regions: &[Region]) -> Vec<Vec<f64>> {
    let between = |one: &Region, other: &Region| {
        let round_trip = state.plan.matrix.round_trip(&one.name, &other.name);
        if one == other { 0.0 } else { round_trip.unwrap_or_default().as_secs_f64() * 1000.0 }
    };
    regions.iter().map(|one| regions.iter().map(|other| between(one, other)).collect()).collect()
}
