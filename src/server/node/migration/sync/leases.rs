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

use super::Duty;
use crate::{
    node::{Freshness, migration::error::Trouble},
    source_client::{self, Link},
};
use base::{
    proto::{
        connect::{MirroredLease, MirroredLeases, mirror::Change},
        etcdserverpb::{
            LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
        },
    },
    types::LeaseId,
};

/// Maximum concurrent per-lease RPCs.
const CALLS_AT_ONCE: usize = 64;

/// Maximum leases per command.
const LEASES_AT_ONCE: usize = 10_000;

/// Interval between renewal rounds on the source. The minimum lease TTL is 2 s.
const HOLD_TURN: Duration = Duration::from_millis(300);

/// Time spent querying remaining TTLs under the write fence. Leases not reached get their full TTL.
const ASKING_MAX: Duration = Duration::from_millis(250);

/// A lease with less time left could expire on the source before the leader starts renewing it.
const ENDING_SECS: i64 = 3;

/// TTL for a lease that has expired locally but that the source needs for earlier revisions.
pub(crate) const ENDED_TTL_SECS: i64 = 60;

/// Queries the source for the TTLs of `ids`, in any order. A missing lease has a granted TTL of 0.
pub(crate) fn times<'a>(
    link: &'a Link,
    ids: BoxStream<'a, i64>,
) -> BoxStream<'a, Result<LeaseTimeToLiveResponse, source_client::Error>> {
    let ask = move |id| async move {
        let time = link.call(LeaseTimeToLiveRequest { id, keys: false }).await?;
        Ok(LeaseTimeToLiveResponse { id, ..time })
    };
    ids.map(ask).buffer_unordered(CALLS_AT_ONCE).boxed()
}

/// Grants `(id, ttl)` leases on the source, skipping those that exist.
pub(crate) async fn grant(
    link: &Link,
    leases: Vec<(i64, i64)>,
) -> Result<(), source_client::Error> {
    let grant = |(id, ttl)| async move {
        match link.call(LeaseGrantRequest { id, ttl }).await {
            Err(error) if !error.says("lease already exists") => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    };
    stream::iter(leases).map(Ok).try_for_each_concurrent(CALLS_AT_ONCE, grant).await
}

/// The source's lease IDs, and the changes that make the local leases match.
pub(crate) struct Found {
    pub(crate) ids: HashSet<i64>,
    put: Vec<MirroredLease>,
    gone: Vec<i64>,
}

impl Duty {
    /// Returns the granted TTL of each local lease.
    pub(crate) async fn leases_here(
        &self,
        freshness: Freshness,
    ) -> Result<HashMap<i64, i64>, Trouble> {
        let leases = self.now(freshness).await?.0.leases()?;
        Ok(leases.into_iter().map(|lease| (lease.id.get(), lease.ttl_secs)).collect())
    }

    pub(crate) async fn pull_leases(&self, link: &Link) -> Result<(), Trouble> {
        let (found, mut ttls) = self.find_leases(link).await?;
        self.renewals(|seen| seen.retain(|id| found.ids.contains(id)));
        ttls.retain(|id, _| found.ids.contains(id));
        self.take_leases(found).await?;
        let observed = self.observe(link, stream::iter(ttls.clone().into_keys()).boxed()).await?;
        self.renewals(|seen| seen.note_sample());
        // An ID may have been granted again with a longer TTL.
        let longer = observed.iter().filter(|(time, _)| time.granted_ttl > ttls[&time.id]);
        let longer = longer.map(|(time, _)| full(time.id, time.granted_ttl)).collect();
        self.mirror_leases(longer, Vec::new()).await
    }

    /// Queries the source for the TTLs of `ids`, and flags each lease that was renewed since the
    /// last poll.
    pub(crate) async fn observe(
        &self,
        link: &Link,
        ids: BoxStream<'_, i64>,
    ) -> Result<Vec<(LeaseTimeToLiveResponse, bool)>, source_client::Error> {
        let ask = |id| async move {
            let (asked, time) =
                (Instant::now(), link.call(LeaseTimeToLiveRequest { id, keys: false }).await?);
            let time = LeaseTimeToLiveResponse { id, ..time };
            let is_renewed = self.renewals(|seen| seen.observe(asked, &time));
            Ok((time, is_renewed))
        };
        ids.map(ask).buffer_unordered(CALLS_AT_ONCE).boxed().try_collect().await
    }

    /// Clears the remaining TTLs that a cutover left in the lease table. A standby does not see
    /// renewals, so every lease must get its full TTL on failover.
    pub(crate) async fn restore_full_times(&self) -> Result<(), Trouble> {
        let leases = self.now(Freshness::Any).await?.0.leases()?;
        let shortened = leases.iter().filter(|lease| lease.remaining_secs.is_some());
        let put = shortened.map(|lease| full(lease.id.get(), lease.ttl_secs)).collect();
        self.mirror_leases(put, Vec::new()).await
    }

    /// Rejects a rollback that would expire a lease early, because its ID was granted again with a
    /// longer TTL while the source still has the old lease. A lease without keys is replaced
    /// instead.
    pub(crate) async fn refuse_shorter_leases(&self, link: &Link) -> Result<(), Trouble> {
        let ttls = self.leases_here(Freshness::Any).await?;
        let there: Vec<_> =
            times(link, stream::iter(ttls.clone().into_keys()).boxed()).try_collect().await?;
        for LeaseTimeToLiveResponse { id, granted_ttl, .. } in there {
            if (1..ttls[&id]).contains(&granted_ttl) && !revoke_if_unused(link, id).await? {
                return Err(Trouble::Hindered(format!(
                    "lease {id:016x} has {} s here and {granted_ttl} s at the source, and could \
                     expire early; revoke it, or use --force",
                    ttls[&id]
                )));
            }
        }
        Ok(())
    }

    /// Returns the difference from the source, and the TTLs of the local leases.
    async fn find_leases(&self, link: &Link) -> Result<(Found, HashMap<i64, i64>), Trouble> {
        // Read local leases first, so that a concurrent grant is not mistaken for a revoked lease.
        let here = self.leases_here(Freshness::Any).await?;
        link.head().await?;
        let ids: HashSet<i64> = link.leases().await?.into_iter().collect();
        let new: Vec<i64> = ids.iter().copied().filter(|id| !here.contains_key(id)).collect();
        let new: Vec<_> = times(link, stream::iter(new).boxed()).try_collect().await?;
        let new = new.into_iter().filter(|time| time.granted_ttl > 0);
        let put = new.map(|time| full(time.id, time.granted_ttl)).collect();
        let gone = here.keys().copied().filter(|id| !ids.contains(id)).collect();
        Ok((Found { ids, put, gone }, here))
    }

    /// Like `diff_leases`, for use under the write fence. Includes all leases, with their remaining
    /// TTLs if `no_renewals`. Returns `None` if a lease is expiring at this moment.
    pub(crate) async fn find_last_leases(
        &self,
        link: &Link,
        none_is_renewed: bool,
    ) -> Result<Option<Found>, Trouble> {
        let (mut found, mut ttls) = self.find_leases(link).await?;
        ttls.retain(|id, _| found.ids.contains(id));
        ttls.extend(found.put.iter().map(|lease| (lease.id, lease.ttl_secs)));
        let mut all: HashMap<_, _> =
            ttls.into_iter().map(|(id, ttl)| (id, full(id, ttl))).collect();
        let ids: Vec<i64> = all.keys().copied().collect();
        let asked = times(link, stream::iter(ids).take_until(sleep(ASKING_MAX)).boxed());
        let mut ending = Vec::new();
        for time in asked.try_collect::<Vec<_>>().await? {
            let mut lease = full(time.id, time.granted_ttl);
            if time.ttl < ENDING_SECS {
                ending.push(time.id);
            } else if none_is_renewed {
                // The source rounds down.
                lease.remaining_secs = time.ttl + 1;
            }
            all.insert(time.id, lease);
        }
        found.put = all.into_values().collect();
        ending.iter().for_each(|id| self.parts.passage.note_renewed(*id));
        Ok((!link.renew(ending).await?.contains(&0)).then_some(found))
    }

    pub(crate) async fn take_leases(&self, found: Found) -> Result<(), Trouble> {
        self.mirror_leases(found.put, found.gone).await
    }

    pub(crate) async fn mirror_leases(
        &self,
        put: Vec<MirroredLease>,
        gone: Vec<i64>,
    ) -> Result<(), Trouble> {
        let (mut put, mut gone) = (put.chunks(LEASES_AT_ONCE), gone.chunks(LEASES_AT_ONCE));
        loop {
            let put = put.next().unwrap_or_default().to_vec();
            let gone = gone.next().unwrap_or_default().to_vec();
            if put.is_empty() && gone.is_empty() {
                return Ok(());
            }
            self.mirror(Change::Leases(MirroredLeases { put, gone })).await?;
        }
    }

    /// Keeps renewing the source's leases, since an expiry would create a revision that exists only
    /// there. Errors are ignored because the reverse sync hits and reports the same ones.
    pub(crate) async fn hold_leases(&self) {
        let mut due = HashMap::new();
        loop {
            if self.hold_once(&mut due).await.is_err() {
                // A different etcd may be at the address after reconnecting.
                due.clear();
            }
            sleep(HOLD_TURN).await;
        }
    }

    /// Runs one renewal round. `due` holds each lease's next renewal time, a quarter of its TTL
    /// after the last.
    async fn hold_once(&self, due: &mut HashMap<i64, Instant>) -> Result<(), Trouble> {
        let link = self.verified_link().await?;
        let (now, there) = (Instant::now(), link.leases().await?);
        *due = there.iter().map(|id| (*id, due.get(id).copied().unwrap_or(now))).collect();
        let ids: Vec<i64> = there.iter().copied().filter(|id| due[id] <= now).collect();
        let asked = stream::iter(ids.clone()).take_until(sleep(ASKING_MAX / 2)).boxed();
        let observed = self.observe(&link, asked).await?;
        self.renewals(|seen| {
            seen.retain(|id| due.contains_key(id));
            ids.iter().for_each(|id| seen.renewing(*id, None));
        });
        for (id, ttl) in ids.clone().into_iter().zip(link.renew(ids).await?) {
            self.renewals(|seen| seen.renewing(id, Some(ttl)));
            due.insert(id, now + Duration::from_secs(ttl.unsigned_abs()) / 4);
        }
        // A client that still uses the source has renewed these leases, so renew them locally too.
        // The next round makes up for a failure.
        let renewed = observed
            .into_iter()
            .filter_map(|(time, is_renewed)| LeaseId::from_wire(time.id).filter(|_| is_renewed));
        let renewals: Vec<_> = renewed.map(|id| self.parts.passage.keep_alive(id)).collect();
        let _ = timeout(HOLD_TURN, join_all(renewals)).await;
        if self.progress.borrow().replayed.is_some() {
            self.push_leases(&link, there).await?;
        }
        Ok(())
    }

    /// Grants the local leases that the source lacks. Revokes the leases in `remote` that are gone
    /// locally and no longer have keys on the source.
    pub(crate) async fn push_leases(&self, link: &Link, there: Vec<i64>) -> Result<(), Trouble> {
        // Read after the source's list: if the epoch is unchanged, no client granted any of those
        // leases.
        let mut here = self.leases_here(Freshness::Linearizable).await?;
        let gone: Vec<i64> = there.into_iter().filter(|id| here.remove(id).is_none()).collect();
        grant(link, here.into_iter().collect()).await?;
        if gone.is_empty() {
            return Ok(());
        }
        // Revisions that are not yet synced may still refer to these leases.
        self.until_replayed(self.head(), HOLD_TURN).await?;
        let revoke = |id| async move { revoke_if_unused(link, id).await.map(drop) };
        Ok(stream::iter(gone).map(Ok).try_for_each_concurrent(CALLS_AT_ONCE, revoke).await?)
    }
}

/// Revokes a lease on the source unless it has keys. Returns whether the lease is gone.
async fn revoke_if_unused(link: &Link, id: i64) -> Result<bool, source_client::Error> {
    if !link.call(LeaseTimeToLiveRequest { id, keys: true }).await?.keys.is_empty() {
        return Ok(false);
    }
    match link.call(LeaseRevokeRequest { id }).await {
        Err(error) if !error.lacks_lease() => Err(error),
        Ok(_) | Err(_) => Ok(true),
    }
}

fn full(id: i64, ttl_secs: i64) -> MirroredLease {
    MirroredLease { id, ttl_secs, remaining_secs: 0 }
}
