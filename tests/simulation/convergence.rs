//! Final phase of a run: faults have stopped, and the cluster must converge.

use std::{sync::atomic::Ordering, time::Duration};

use orrery_proto::command::command::Operation;
use orrery_requests::Role;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    clients::{ClientContext, put},
    endpoint::{Reply, Request, Summary},
    machine::MEMBERS,
};

/// Time allowed for a fault-free cluster to elect a leader and catch up all members.
const RECOVERY: Duration = Duration::from_secs(8);

/// Peer handshake timeout plus retry backoff. Unlike TCP, the simulated network never retransmits a
/// hello dropped by a partition. A leader may lack a quorum for this long, even after a successful
/// write, and expires no leases meanwhile.
const HANDSHAKE: Duration = Duration::from_secs(6);

/// Twice the longest TTL (2 s), plus two possible elections and one leader tick.
const LEASE_EXPIRY: Duration = Duration::from_secs(6);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until all members and watchers converge. Returns the final revision.
///
/// # Errors
/// Fails on timeout or if members diverge.
pub(crate) async fn wait(ctx: ClientContext, clients: Vec<JoinHandle<()>>) -> Result<i64, String> {
    let connected = Instant::now() + HANDSHAKE;
    within(RECOVERY, "no write succeeded", write_with_retry(&ctx, "recovered")).await?;
    ctx.stopping.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.map_err(|error| error.to_string())?;
    }
    let limit = connected.saturating_duration_since(Instant::now()) + LEASE_EXPIRY;
    within(limit, "leases did not expire", wait_no_leases(&ctx)).await?;
    let written = within(RECOVERY, "final write failed", write_with_retry(&ctx, "last")).await?;
    loop {
        let last =
            within(RECOVERY, "members did not catch up", wait_members(&ctx, written)).await?;
        check_hashes(&ctx, last).await?;
        within(RECOVERY, "proposals did not drain", wait_no_proposals(&ctx)).await?;
        within(RECOVERY, "watchers did not catch up", wait_watchers(&ctx, written, last)).await?;
        // A write whose client timed out or cancelled it may have been applied meanwhile.
        let seen = ctx.history.lock().watchers.iter().map(|w| w.next - 1).fold(last, i64::max);
        if seen == last {
            return Ok(last);
        }
        within(RECOVERY, "members did not reach watched revision", wait_members(&ctx, seen))
            .await?;
    }
}

async fn within<T>(
    limit: Duration,
    message: &str,
    future: impl Future<Output = T>,
) -> Result<T, String> {
    timeout(limit, future).await.map_err(|_| format!("{message} within {limit:?}"))
}

/// Writes a key covered by every watcher, retrying across members until one succeeds.
async fn write_with_retry(ctx: &ClientContext, value: &str) -> i64 {
    for attempt in 0u64.. {
        let operation = Operation::Put(put("b", format!("{value}-{attempt}"), 0));
        let member = usize::try_from(attempt).unwrap() % MEMBERS;
        if let Ok(revision) = ctx.write(member, operation).await {
            return revision;
        }
        sleep(POLL_INTERVAL).await;
    }
    unreachable!("retries are unbounded")
}

/// Returns the summaries of all non-witness members.
async fn summaries(ctx: &ClientContext, revision: i64) -> Option<Vec<Summary>> {
    let mut summaries = Vec::new();
    for member in (0..MEMBERS).filter(|member| ctx.roles[*member] != Role::Witness) {
        match ctx.call(member, Request::Summary(revision)).await {
            Ok(Reply::Summary(summary)) => summaries.push(summary),
            Ok(_) | Err(_) => return None,
        }
    }
    Some(summaries)
}

async fn wait_no_leases(ctx: &ClientContext) {
    loop {
        let summaries = summaries(ctx, 1 << 40).await;
        if summaries.is_some_and(|all| all.iter().all(|summary| summary.leases == 0)) {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until no proposal is pending, which shows that cancelled calls leak no waiters.
async fn wait_no_proposals(ctx: &ClientContext) {
    while !summaries(ctx, 1 << 40).await.is_some_and(|all| all.iter().all(|s| s.proposals == 0)) {
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_members(ctx: &ClientContext, revision: i64) -> i64 {
    loop {
        if let Some(all) = summaries(ctx, 1 << 40).await
            && all.iter().all(|summary| summary.revision == all[0].revision)
            && all[0].revision >= revision
        {
            return all[0].revision;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn check_hashes(ctx: &ClientContext, revision: i64) -> Result<(), String> {
    let all = summaries(ctx, revision).await.ok_or("a member is down")?;
    if all.iter().any(|summary| summary.dangling_versions > 0) {
        return Err(format!("the index has versions without a revision: {all:?}"));
    }
    let differs = all.iter().any(|summary| summary.hash.is_none() || summary.hash != all[0].hash);
    if differs { Err(format!("members diverge at {revision}: {all:?}")) } else { Ok(()) }
}

async fn wait_watchers(ctx: &ClientContext, written: i64, last: i64) {
    let caught_up = || {
        let data = ctx.history.lock();
        data.watchers[0].next > last && data.watchers.iter().all(|w| w.next > written)
    };
    while !caught_up() {
        sleep(POLL_INTERVAL).await;
    }
}
