//! Polls peers for their per-tenant usage, and derives this member's rates from it.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use tokio::time::{Instant, sleep_until};

use super::{
    LocalUsage, RateLimiterDeps,
    shares::{ContainerUsage, Credits, Usage},
    tenants::Tenants,
};
use crate::peer_rpc::request;
use orrery_proto::throughput::{TenantUsage, UsageRequest};
use orrery_tables::membership::Role;
use orrery_types::MemberId;

/// Interval between polls.
const SYNC_INTERVAL: Duration = Duration::from_millis(250);

/// A peer that takes longer counts as idle. Each side of a partition then gets the whole budget,
/// but at most one side has a quorum.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The usage of each peer, by tenant name.
type PeerUsage = Vec<HashMap<String, Usage>>;

/// Runs the usage sync until Raft stops. Idles while no rate limits are configured.
pub(super) async fn run(deps: &RateLimiterDeps, local: &LocalUsage) {
    let mut budgets = deps.budgets.clone();
    let mut credits = Credits::default();
    let mut peers = PeerUsage::new();
    let mut last = Instant::now();
    loop {
        let config = budgets.borrow_and_update().budgets.clone().unwrap_or_default();
        let prev = local.tenants();
        let enabled = config.is_enabled();
        let tenants = Tenants::new(config, &deps.region, prev.as_ref().map_or(&[], |t| &t.list));
        let tenants = Arc::new(tenants);
        // Set the rates before publishing, so that no request sees a new tenant without one.
        set_rates(&tenants, &credits, &peers);
        local.replace(enabled.then(|| tenants.clone()));
        if !enabled {
            tenants.all().for_each(|tenant| tenant.metrics.remove());
        }
        if prev.is_none() {
            (last, credits, peers) = (Instant::now(), Credits::default(), PeerUsage::new());
        }
        let sync = async {
            loop {
                sleep_until(last + SYNC_INTERVAL).await;
                let results = poll_peers(deps, UsageRequest { with_minutes: false }).await;
                let by_name = |usage: Vec<TenantUsage>| {
                    usage.iter().map(|t| (t.name.clone(), t.into())).collect()
                };
                peers = results.into_iter().filter_map(Result::ok).map(by_name).collect();
                let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
                tenants.all().for_each(|tenant| tenant.sample(elapsed));
                credits.advance(elapsed, &collect_usage(&tenants, &peers));
                set_rates(&tenants, &credits, &peers);
            }
        };
        tokio::select! {
            biased;
            changed = budgets.changed() => if changed.is_err() { return },
            () = sync, if enabled => {}
        }
    }
}

fn collect_usage<'a>(tenants: &'a Tenants, peers: &PeerUsage) -> Vec<ContainerUsage<'a>> {
    let all = tenants.list.iter().map(|(container, tenant)| ContainerUsage {
        container,
        local: (&tenant.usage(false)).into(),
        peers: peers.iter().filter_map(|member| member.get(&tenant.name).copied()).collect(),
    });
    all.collect()
}

fn set_rates(tenants: &Tenants, credits: &Credits, peers: &PeerUsage) {
    let all = collect_usage(tenants, peers);
    let rates = credits.rates(&tenants.budgets, &all);
    for ((tenant, usage), rate) in tenants.all().zip(&all).zip(rates) {
        tenant.bucket.set_rate(rate);
        let budget = f64::from(usage.container.base_rate());
        let max = f64::from(usage.container.max_throughput);
        let used = usage.total().rate;
        let provisioned = if max > 0.0 { used.clamp(max / 10.0, max) } else { budget };
        let percent = if budget > 0.0 { 100.0 * used / budget } else { 0.0 };
        tenant.metrics.set_budget(provisioned, max, percent);
    }
}

/// Polls every peer that serves clients. Returns its usage, or its name if the request failed.
async fn poll_peers(
    deps: &RateLimiterDeps,
    req: UsageRequest,
) -> Vec<Result<Vec<TenantUsage>, String>> {
    let members = deps.members.borrow().clone();
    let others = members.rows.iter().filter(|row| {
        let id = MemberId(row.member.id);
        row.incarnation.is_some() && id != deps.local_id && members.role(id) != Role::Witness
    });
    let others: Vec<_> =
        others.map(|row| (MemberId(row.member.id), row.member.name.clone())).collect();
    let fetch = |(id, name)| async move {
        let result = request::call(deps.raft.peers(), id, req, PEER_TIMEOUT).await;
        result.map(|reply| reply.tenants).map_err(|_| name)
    };
    join_all(others.into_iter().map(fetch)).await
}

/// Returns the cluster-wide usage by tenant, and the names of the members that did not respond.
pub(super) async fn cluster_usage(
    deps: &RateLimiterDeps,
    local: &LocalUsage,
) -> (Vec<TenantUsage>, Vec<String>) {
    let req = UsageRequest { with_minutes: true };
    let mut unreachable = Vec::new();
    let mut all = local.report(req).tenants;
    if !all.is_empty() {
        for result in poll_peers(deps, req).await {
            match result {
                Ok(tenants) => all.extend(tenants),
                Err(name) => unreachable.push(name),
            }
        }
    }
    let mut sums: BTreeMap<String, TenantUsage> = BTreeMap::new();
    for usage in all {
        let sum = sums.entry(usage.name.clone()).or_default();
        sum.minutes.resize(sum.minutes.len().max(usage.minutes.len()), Default::default());
        for (sum, minute) in sum.minutes.iter_mut().zip(usage.minutes) {
            sum.hundredths += minute.hundredths;
            sum.requests += minute.requests;
            sum.throttled += minute.throttled;
        }
        (sum.name, sum.rate) = (usage.name, sum.rate + usage.rate);
        sum.is_hungry |= usage.is_hungry;
    }
    (sums.into_values().collect(), unreachable)
}
