//! Final phase of a run: faults have stopped, and the cluster must converge.

use std::{sync::atomic::Ordering, time::Duration};

use base::proto::command::command::Operation;
use server::node::Role;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    clients::{Shared, put},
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
const LEASES_GONE: Duration = Duration::from_secs(6);

const POLL: Duration = Duration::from_millis(20);

/// Waits until all members and watchers converge. Returns the final revision.
///
/// # Errors
/// Fails on timeout or if members diverge.
pub(crate) async fn wait(shared: Shared, work: Vec<JoinHandle<()>>) -> Result<i64, String> {
    let connected = Instant::now() + HANDSHAKE;
    bounded(RECOVERY, "no write succeeded", write_somewhere(&shared, "recovered")).await?;
    shared.finishing.store(true, Ordering::Relaxed);
    for client in work {
        client.await.map_err(|error| error.to_string())?;
    }
    let limit = connected.saturating_duration_since(Instant::now()) + LEASES_GONE;
    bounded(limit, "leases did not expire", leases_gone(&shared)).await?;
    let written =
        bounded(RECOVERY, "final write failed", write_somewhere(&shared, "last")).await?;
    loop {
        let last = bounded(RECOVERY, "members did not catch up", all_at(&shared, written)).await?;
        check_hashes(&shared, last).await?;
        bounded(RECOVERY, "proposals did not drain", no_proposals(&shared)).await?;
        bounded(RECOVERY, "watchers did not catch up", watchers_at(&shared, written, last)).await?;
        // A write whose client timed out or cancelled it may have been applied meanwhile.
        let seen = shared.history.book().watchers.iter().map(|it| it.next - 1).fold(last, i64::max);
        if seen == last {
            return Ok(last);
        }
        bounded(RECOVERY, "members did not reach watched revision", all_at(&shared, seen))
            .await?;
    }
}

async fn bounded<T>(
    limit: Duration,
    complaint: &str,
    wait: impl Future<Output = T>,
) -> Result<T, String> {
    timeout(limit, wait).await.map_err(|_| format!("{complaint} within {limit:?}"))
}

/// Writes a key covered by every watcher, retrying across members until one succeeds.
async fn write_somewhere(shared: &Shared, value: &str) -> i64 {
    for attempt in 0u64.. {
        let operation = Operation::Put(put("b", format!("{value}-{attempt}"), 0));
        let member = usize::try_from(attempt).unwrap() % MEMBERS;
        if let Ok(revision) = shared.write(member, operation).await {
            return revision;
        }
        sleep(POLL).await;
    }
    unreachable!("retries are unbounded")
}

/// Returns the summaries of all non-witness members.
async fn summaries(shared: &Shared, revision: i64) -> Option<Vec<Summary>> {
    let mut summaries = Vec::new();
    for member in (0..MEMBERS).filter(|member| shared.roles[*member] != Role::Witness) {
        match shared.call(member, Request::Summary(revision)).await {
            Ok(Reply::Summary(summary)) => summaries.push(summary),
            Ok(_) | Err(_) => return None,
        }
    }
    Some(summaries)
}

async fn leases_gone(shared: &Shared) {
    loop {
        let summaries = summaries(shared, 1 << 40).await;
        if summaries.is_some_and(|all| all.iter().all(|summary| summary.leases == 0)) {
            return;
        }
        sleep(POLL).await;
    }
}

/// Waits until no proposal is pending, which shows that cancelled calls leak no waiters.
async fn no_proposals(shared: &Shared) {
    while !summaries(shared, 1 << 40)
        .await
        .is_some_and(|all| all.iter().all(|it| it.proposals == 0))
    {
        sleep(POLL).await;
    }
}

async fn all_at(shared: &Shared, revision: i64) -> i64 {
    loop {
        if let Some(all) = summaries(shared, 1 << 40).await
            && all.iter().all(|summary| summary.revision == all[0].revision)
            && all[0].revision >= revision
        {
            return all[0].revision;
        }
        sleep(POLL).await;
    }
}

async fn check_hashes(shared: &Shared, revision: i64) -> Result<(), String> {
    let all = summaries(shared, revision).await.ok_or("a member is down")?;
    let differs = all.iter().any(|summary| summary.hash.is_none() || summary.hash != all[0].hash);
    if differs { Err(format!("members diverge at {revision}: {all:?}")) } else { Ok(()) }
}

async fn watchers_at(shared: &Shared, written: i64, last: i64) {
    let seen = || {
        let book = shared.history.book();
        book.watchers[0].next > last && book.watchers.iter().all(|it| it.next > written)
    };
    while !seen() {
        sleep(POLL).await;
    }
}
