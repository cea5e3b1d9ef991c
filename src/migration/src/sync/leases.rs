//! Lease sync between the local cluster and the source. Only the side that accepts writes expires
//! leases. A lease never expires before the TTL reported to its holder, but a cutover or rollback
//! may extend it.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use futures::{
    StreamExt, TryStreamExt,
    future::join_all,
    stream::{self, BoxStream},
};
use tokio::time::{Instant, sleep, timeout};

use super::{Result, SyncTask};
use crate::error::MigrationError;
use orrery_proto::{
    EtcdError,
    connect::{MirroredLease, MirroredLeases, mirror::Change},
    etcdserverpb::{
        LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    },
};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_types::LeaseId;

/// Maximum concurrent per-lease RPCs.
const CONCURRENCY: usize = 64;

/// Maximum leases per command.
const BATCH_LEASES: usize = 10_000;

/// Interval between renewal rounds on the source. The minimum lease TTL is 2 s.
const HOLD_INTERVAL: Duration = Duration::from_millis(300);

/// Time spent querying remaining TTLs under the write fence. Leases not reached get their full TTL.
const QUERY_TIME_MAX: Duration = Duration::from_millis(250);

/// A lease with less time left could expire on the source before the leader starts renewing it.
const EXPIRING_SECS: i64 = 3;

/// TTL for a lease that has expired locally but that the source needs for earlier revisions.
pub(crate) const EXPIRED_TTL_SECS: i64 = 60;

/// Queries the source for the TTLs of `ids`, in any order. A missing lease has a granted TTL of 0.
pub(crate) fn fetch_ttls<'a>(
    link: &'a Link,
    ids: BoxStream<'a, i64>,
) -> BoxStream<'a, Result<LeaseTimeToLiveResponse, orrery_source_client::Error>> {
    let query = move |id| async move {
        let resp = link.call(LeaseTimeToLiveRequest { id, keys: false }).await?;
        Ok(LeaseTimeToLiveResponse { id, ..resp })
    };
    ids.map(query).buffer_unordered(CONCURRENCY).boxed()
}

/// Grants `(id, ttl)` leases on the source, skipping those that exist.
pub(crate) async fn grant(
    link: &Link,
    leases: Vec<(i64, i64)>,
) -> Result<(), orrery_source_client::Error> {
    let grant = |(id, ttl)| async move {
        match link.call(LeaseGrantRequest { id, ttl }).await {
            Err(error) if !error.is(EtcdError::LeaseExists) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    };
    stream::iter(leases).map(Ok).try_for_each_concurrent(CONCURRENCY, grant).await
}

/// The source's lease IDs, and the changes that make the local leases match.
pub(crate) struct LeaseDiff {
    pub(crate) ids: HashSet<i64>,
    put: Vec<MirroredLease>,
    gone: Vec<i64>,
}

/// Keeps the leases of both sides equal.
#[derive(Clone, Copy)]
pub(crate) struct LeaseSync<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn lease_sync(&self) -> LeaseSync<'_> {
        LeaseSync { task: self }
    }
}

impl LeaseSync<'_> {
    /// Returns the granted TTL of each local lease.
    pub(crate) async fn local_leases(self, freshness: Freshness) -> Result<HashMap<i64, i64>> {
        let leases = self.task.state(freshness).await?.0.leases()?;
        Ok(leases.into_iter().map(|lease| (lease.id.get(), lease.ttl_secs)).collect())
    }

    pub(crate) async fn pull_leases(self, link: &Link) -> Result<()> {
        let (diff, mut ttls) = self.diff_leases(link).await?;
        self.task.conflict_monitor().renewals(|tracker| tracker.retain(|id| diff.ids.contains(id)));
        ttls.retain(|id, _| diff.ids.contains(id));
        self.apply_leases(diff).await?;
        let observed = self.observe(link, stream::iter(ttls.clone().into_keys()).boxed()).await?;
        self.task.conflict_monitor().renewals(|tracker| tracker.record_sample());
        // An ID may have been granted again with a longer TTL.
        let longer = observed.iter().filter(|(resp, _)| resp.granted_ttl > ttls[&resp.id]);
        let longer = longer.map(|(resp, _)| full_ttl(resp.id, resp.granted_ttl)).collect();
        self.mirror_leases(longer, Vec::new()).await
    }

    /// Queries the source for the TTLs of `ids`, and flags each lease that was renewed since the
    /// last poll.
    pub(crate) async fn observe(
        self,
        link: &Link,
        ids: BoxStream<'_, i64>,
    ) -> Result<Vec<(LeaseTimeToLiveResponse, bool)>, orrery_source_client::Error> {
        let query = |id| async move {
            let sent = Instant::now();
            let resp = link.call(LeaseTimeToLiveRequest { id, keys: false }).await?;
            let resp = LeaseTimeToLiveResponse { id, ..resp };
            let is_renewed =
                self.task.conflict_monitor().renewals(|tracker| tracker.observe(sent, &resp));
            Ok((resp, is_renewed))
        };
        ids.map(query).buffer_unordered(CONCURRENCY).boxed().try_collect().await
    }

    /// Clears the remaining TTLs that a cutover left in the lease table. A standby does not see
    /// renewals, so every lease must get its full TTL on failover.
    pub(crate) async fn reset_ttls(self) -> Result<()> {
        let leases = self.task.state(Freshness::Any).await?.0.leases()?;
        let shortened = leases.iter().filter(|lease| lease.remaining_secs.is_some());
        let put = shortened.map(|lease| full_ttl(lease.id.get(), lease.ttl_secs)).collect();
        self.mirror_leases(put, Vec::new()).await
    }

    /// Rejects a rollback that would expire a lease early, because its ID was granted again with a
    /// longer TTL while the source still has the old lease. A lease without keys is replaced
    /// instead.
    pub(crate) async fn check_lease_ttls(self, link: &Link) -> Result<()> {
        let ttls = self.local_leases(Freshness::Any).await?;
        let remote: Vec<_> =
            fetch_ttls(link, stream::iter(ttls.clone().into_keys()).boxed()).try_collect().await?;
        for LeaseTimeToLiveResponse { id, granted_ttl, .. } in remote {
            if (1..ttls[&id]).contains(&granted_ttl) && !revoke_if_unused(link, id).await? {
                return Err(MigrationError::Blocked(format!(
                    "lease {id:016x} has {} s here and {granted_ttl} s at the source, and could \
                     expire early; revoke it, or use --force",
                    ttls[&id]
                )));
            }
        }
        Ok(())
    }

    /// Returns the difference from the source, and the TTLs of the local leases.
    async fn diff_leases(self, link: &Link) -> Result<(LeaseDiff, HashMap<i64, i64>)> {
        // Read local leases first, so that a concurrent grant is not mistaken for a revoked lease.
        let local = self.local_leases(Freshness::Any).await?;
        link.head().await?;
        let ids: HashSet<i64> = link.leases().await?.into_iter().collect();
        let new: Vec<i64> = ids.iter().copied().filter(|id| !local.contains_key(id)).collect();
        let new: Vec<_> = fetch_ttls(link, stream::iter(new).boxed()).try_collect().await?;
        let new = new.into_iter().filter(|resp| resp.granted_ttl > 0);
        let put = new.map(|resp| full_ttl(resp.id, resp.granted_ttl)).collect();
        let gone = local.keys().copied().filter(|id| !ids.contains(id)).collect();
        Ok((LeaseDiff { ids, put, gone }, local))
    }

    /// Like `diff_leases`, for use under the write fence. Includes all leases, with their remaining
    /// TTLs if `no_renewals`. Returns `None` if a lease is expiring at this moment.
    pub(crate) async fn diff_final_leases(
        self,
        link: &Link,
        no_renewals: bool,
    ) -> Result<Option<LeaseDiff>> {
        let (mut diff, mut ttls) = self.diff_leases(link).await?;
        ttls.retain(|id, _| diff.ids.contains(id));
        ttls.extend(diff.put.iter().map(|lease| (lease.id, lease.ttl_secs)));
        let mut all: HashMap<_, _> =
            ttls.into_iter().map(|(id, ttl)| (id, full_ttl(id, ttl))).collect();
        let ids: Vec<i64> = all.keys().copied().collect();
        let responses =
            fetch_ttls(link, stream::iter(ids).take_until(sleep(QUERY_TIME_MAX)).boxed());
        let mut expiring = Vec::new();
        for resp in responses.try_collect::<Vec<_>>().await? {
            let mut lease = full_ttl(resp.id, resp.granted_ttl);
            if resp.ttl < EXPIRING_SECS {
                expiring.push(resp.id);
            } else if no_renewals {
                // The source rounds down.
                lease.remaining_secs = resp.ttl + 1;
            }
            all.insert(resp.id, lease);
        }
        diff.put = all.into_values().collect();
        expiring.iter().for_each(|id| self.task.deps.router.record_renewal(*id));
        Ok((!link.renew(expiring).await?.contains(&0)).then_some(diff))
    }

    pub(crate) async fn apply_leases(self, diff: LeaseDiff) -> Result<()> {
        self.mirror_leases(diff.put, diff.gone).await
    }

    pub(crate) async fn mirror_leases(self, put: Vec<MirroredLease>, gone: Vec<i64>) -> Result<()> {
        let mut put = put.chunks(BATCH_LEASES);
        let mut gone = gone.chunks(BATCH_LEASES);
        loop {
            let put = put.next().unwrap_or_default().to_vec();
            let gone = gone.next().unwrap_or_default().to_vec();
            if put.is_empty() && gone.is_empty() {
                return Ok(());
            }
            self.task.mirror(Change::Leases(MirroredLeases { put, gone })).await?;
        }
    }

    /// Keeps renewing the source's leases, since an expiry would create a revision that exists only
    /// there. Errors are ignored because the reverse sync hits and reports the same ones.
    pub(crate) async fn hold_leases(self) {
        let mut due = HashMap::new();
        loop {
            if self.hold_once(&mut due).await.is_err() {
                // A different etcd may be at the address after reconnecting.
                due.clear();
            }
            sleep(HOLD_INTERVAL).await;
        }
    }

    /// Runs one renewal round. `due` holds each lease's next renewal time, a quarter of its TTL
    /// after the last.
    async fn hold_once(self, due: &mut HashMap<i64, Instant>) -> Result<()> {
        let link = self.task.verifier().verified_link().await?;
        let now = Instant::now();
        let remote = link.leases().await?;
        *due = remote.iter().map(|id| (*id, due.get(id).copied().unwrap_or(now))).collect();
        let ids: Vec<i64> = remote.iter().copied().filter(|id| due[id] <= now).collect();
        let batch = stream::iter(ids.clone()).take_until(sleep(QUERY_TIME_MAX / 2)).boxed();
        let observed = self.observe(&link, batch).await?;
        self.task.conflict_monitor().renewals(|tracker| {
            tracker.retain(|id| due.contains_key(id));
            ids.iter().for_each(|id| tracker.record_own(*id, None));
        });
        for (id, ttl) in ids.clone().into_iter().zip(link.renew(ids).await?) {
            self.task.conflict_monitor().renewals(|tracker| tracker.record_own(id, Some(ttl)));
            due.insert(id, now + Duration::from_secs(ttl.unsigned_abs()) / 4);
        }
        // A client that still uses the source has renewed these leases, so renew them locally too.
        // The next round makes up for a failure.
        let renewed = observed
            .into_iter()
            .filter_map(|(resp, is_renewed)| LeaseId::from_wire(resp.id).filter(|_| is_renewed));
        let renewals: Vec<_> = renewed.map(|id| self.task.deps.router.keep_alive(id)).collect();
        let _ = timeout(HOLD_INTERVAL, join_all(renewals)).await;
        if self.task.progress.borrow().reverse.synced.is_some() {
            self.push_leases(&link, remote).await?;
        }
        Ok(())
    }

    /// Grants the local leases that the source lacks. Revokes the leases in `remote` that are gone
    /// locally and no longer have keys on the source.
    pub(crate) async fn push_leases(self, link: &Link, remote: Vec<i64>) -> Result<()> {
        // Read after the source's list: if the epoch is unchanged, no client granted any of those
        // leases.
        let mut local = self.local_leases(Freshness::Linearizable).await?;
        let gone: Vec<i64> = remote.into_iter().filter(|id| local.remove(id).is_none()).collect();
        grant(link, local.into_iter().collect()).await?;
        if gone.is_empty() {
            return Ok(());
        }
        // Revisions that are not yet synced may still refer to these leases.
        self.task.reverse().wait_synced(self.task.head(), HOLD_INTERVAL).await?;
        let revoke = |id| async move { revoke_if_unused(link, id).await.map(drop) };
        Ok(stream::iter(gone).map(Ok).try_for_each_concurrent(CONCURRENCY, revoke).await?)
    }
}

/// Revokes a lease on the source unless it has keys. Returns whether the lease is gone.
async fn revoke_if_unused(link: &Link, id: i64) -> Result<bool, orrery_source_client::Error> {
    if !link.call(LeaseTimeToLiveRequest { id, keys: true }).await?.keys.is_empty() {
        return Ok(false);
    }
    match link.call(LeaseRevokeRequest { id }).await {
        Err(error) if !error.is_lease_not_found() => Err(error),
        Ok(_) | Err(_) => Ok(true),
    }
}

fn full_ttl(id: i64, ttl_secs: i64) -> MirroredLease {
    MirroredLease { id, ttl_secs, remaining_secs: 0 }
}
