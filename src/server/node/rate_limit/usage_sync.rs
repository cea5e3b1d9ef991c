//! Polls peers for their per-tenant usage, and derives this member's rates from it.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use tokio::time::{Instant, sleep_until};

use super::{
    Ledger, Parts,
    shares::{Credits, Use, Uses},
    tenants::Tenants,
};
use crate::{membership::Role, node::peer_rpc::request};
use base::{
    proto::throughput::{TenantUsage, UsageAsked},
    types::MemberId,
};

/// Interval between polls.
const ROUND: Duration = Duration::from_millis(250);

/// A peer that takes longer counts as idle. Each side of a partition then gets the whole budget,
/// but at most one side has a quorum.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The usage of each peer, by tenant name.
type Heard = Vec<HashMap<String, Use>>;

/// Runs the usage sync until Raft stops. Idles while no rate limits are configured.
pub(super) async fn run(parts: &Parts, ledger: &Ledger) {
    let (mut budgets, mut credits, mut heard) =
        (parts.budgets.clone(), Credits::default(), Heard::new());
    let mut last = Instant::now();
    loop {
        let now = budgets.borrow_and_update().budgets.clone().unwrap_or_default();
        let (before, is_on) = (ledger.tenants(), now.is_on());
        let tenants = Tenants::new(now, &parts.region, before.as_ref().map_or(&[], |it| &it.list));
        let tenants = Arc::new(tenants);
        // Set the rates before publishing, so that no request sees a new tenant without one.
        set_rates(&tenants, &credits, &heard);
        ledger.replace(is_on.then(|| tenants.clone()));
        if !is_on {
            tenants.all().for_each(|tenant| tenant.meters.forget());
        }
        if before.is_none() {
            (last, credits, heard) = (Instant::now(), Credits::default(), Heard::new());
        }
        let rounds = async {
            loop {
                sleep_until(last + ROUND).await;
                let answers = ask_all(parts, UsageAsked { with_minutes: false }).await;
                let by_name = |usage: Vec<TenantUsage>| {
                    usage.iter().map(|it| (it.name.clone(), it.into())).collect()
                };
                heard = answers.into_iter().filter_map(Result::ok).map(by_name).collect();
                let since = std::mem::replace(&mut last, Instant::now()).elapsed();
                tenants.all().for_each(|tenant| tenant.read(since));
                credits.pass(since, &uses(&tenants, &heard));
                set_rates(&tenants, &credits, &heard);
            }
        };
        tokio::select! {
            biased;
            changed = budgets.changed() => if changed.is_err() { return },
            () = rounds, if is_on => {}
        }
    }
}

fn uses<'a>(tenants: &'a Tenants, heard: &Heard) -> Vec<Uses<'a>> {
    let each = tenants.list.iter().map(|(container, tenant)| Uses {
        container,
        here: (&tenant.usage(false)).into(),
        others: heard.iter().filter_map(|member| member.get(&tenant.name).copied()).collect(),
    });
    each.collect()
}

fn set_rates(tenants: &Tenants, credits: &Credits, heard: &Heard) {
    let all = uses(tenants, heard);
    for ((tenant, uses), rate) in tenants.all().zip(&all).zip(credits.rates(&tenants.budgets, &all))
    {
        tenant.bucket.set_rate(rate);
        let (own, most) =
            (f64::from(uses.container.own()), f64::from(uses.container.max_throughput));
        let used = uses.total().rate;
        let provisioned = if most > 0.0 { used.clamp(most / 10.0, most) } else { own };
        tenant.meters.budget(provisioned, most, if own > 0.0 { 100.0 * used / own } else { 0.0 });
    }
}

/// Polls every peer that serves clients. Returns its usage, or its name if the request failed.
async fn ask_all(parts: &Parts, asked: UsageAsked) -> Vec<Result<Vec<TenantUsage>, String>> {
    let members = parts.members.borrow().clone();
    let others = members.rows.iter().filter(|row| {
        let id = MemberId(row.member.id);
        row.incarnation.is_some() && id != parts.own && members.role(id) != Role::Witness
    });
    let others: Vec<_> =
        others.map(|row| (MemberId(row.member.id), row.member.name.clone())).collect();
    let ask = |(id, name)| async move {
        let answer = request::ask(parts.raft.peers(), id, asked, ANSWER_TIMEOUT).await;
        answer.map(|reply| reply.tenants).map_err(|_| name)
    };
    join_all(others.into_iter().map(ask)).await
}

/// Returns the cluster-wide usage by tenant, and the names of the members that did not respond.
pub(super) async fn sums(parts: &Parts, ledger: &Ledger) -> (Vec<TenantUsage>, Vec<String>) {
    let (asked, mut silent) = (UsageAsked { with_minutes: true }, Vec::new());
    let mut all = ledger.usage(asked).tenants;
    if !all.is_empty() {
        for answer in ask_all(parts, asked).await {
            match answer {
                Ok(tenants) => all.extend(tenants),
                Err(name) => silent.push(name),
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
    (sums.into_values().collect(), silent)
}
