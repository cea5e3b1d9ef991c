//! The same leases on both sides. Only the side that takes the writes lets them end; no lease ends
//! earlier than its holder was told, and a switch may give it more time.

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

/// Calls about single leases that are under way at once.
const CALLS_AT_ONCE: usize = 64;

/// Leases in one command.
const LEASES_AT_ONCE: usize = 10_000;

/// Time between two rounds of renewals; the shortest lease has two seconds.
const HOLD_TURN: Duration = Duration::from_millis(300);

/// How long a fence asks for the time that leases have left. The others get their full time.
const ASKING_MAX: Duration = Duration::from_millis(250);

/// A lease with less than this many seconds could end at the source before it is held there.
const ENDING_SECS: i64 = 3;

/// Seconds of a lease that has ended here, while the source still needs it for earlier revisions.
pub(crate) const ENDED_TTL_SECS: i64 = 60;

/// What the source says of leases, in any order. One that it does not have has no granted time.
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

/// Grants leases by their ids and seconds, unless the source has them.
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

/// The source's leases at one moment, to be taken over.
pub(crate) struct Found {
    pub(crate) ids: HashSet<i64>,
    put: Vec<MirroredLease>,
    gone: Vec<i64>,
}

impl Duty {
    /// The granted seconds of the leases here.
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
        // An id may have been granted again, for longer.
        let longer = observed.iter().filter(|(time, _)| time.granted_ttl > ttls[&time.id]);
        let longer = longer.map(|(time, _)| full(time.id, time.granted_ttl)).collect();
        self.mirror_leases(longer, Vec::new()).await
    }

    /// The times of leases at the source, each with whether it has been renewed since the last
    /// look.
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

    /// Drops the remaining times that a cutover has left in the table. A standby does not learn of
    /// renewals, so in a failover every lease gets its full time.
    pub(crate) async fn restore_full_times(&self) -> Result<(), Trouble> {
        let leases = self.now(Freshness::Any).await?.0.leases()?;
        let shortened = leases.iter().filter(|lease| lease.remaining_secs.is_some());
        let put = shortened.map(|lease| full(lease.id.get(), lease.ttl_secs)).collect();
        self.mirror_leases(put, Vec::new()).await
    }

    /// Refuses a rollback after which a lease would end early: its id was granted again for longer,
    /// and the source has the earlier one. One without keys is replaced there.
    pub(crate) async fn refuse_shorter_leases(&self, link: &Link) -> Result<(), Trouble> {
        let ttls = self.leases_here(Freshness::Any).await?;
        let there: Vec<_> =
            times(link, stream::iter(ttls.clone().into_keys()).boxed()).try_collect().await?;
        for LeaseTimeToLiveResponse { id, granted_ttl, .. } in there {
            if (1..ttls[&id]).contains(&granted_ttl) && !revoke_if_unused(link, id).await? {
                return Err(Trouble::Hindered(format!(
                    "lease {id:016x} has {} s here and {granted_ttl} s at the source, and could end \
                     early; revoke it, or use --force",
                    ttls[&id]
                )));
            }
        }
        Ok(())
    }

    /// What differs, and the leases that were here before.
    async fn find_leases(&self, link: &Link) -> Result<(Found, HashMap<i64, i64>), Trouble> {
        // First, so that a lease that is granted through a member meanwhile is not taken for gone.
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

    /// The same behind a fence, for all leases, with the time that they have left if
    /// `none_is_renewed`. `None` if one is ending right now.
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

    /// Keeps the source's leases from ending by themselves, which would make revisions there that
    /// are none of ours. Errors are those of the replay, which tells them.
    pub(crate) async fn hold_leases(&self) {
        let mut due = HashMap::new();
        loop {
            if self.hold_once(&mut due).await.is_err() {
                // It may be another etcd by the time it answers.
                due.clear();
            }
            sleep(HOLD_TURN).await;
        }
    }

    /// `due`: when each lease is to be renewed, which is after a quarter of its time.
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
        // The source has promised a forgotten client more time. The next renewal makes up for one
        // that fails.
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

    /// Grants at the source what it lacks of our leases, and revokes those of `there` that have
    /// ended here and have lost their keys there.
    pub(crate) async fn push_leases(&self, link: &Link, there: Vec<i64>) -> Result<(), Trouble> {
        // After the source's list: if this epoch still lasts, no client has granted one of those.
        let mut here = self.leases_here(Freshness::Linearizable).await?;
        let gone: Vec<i64> = there.into_iter().filter(|id| here.remove(id).is_none()).collect();
        grant(link, here.into_iter().collect()).await?;
        if gone.is_empty() {
            return Ok(());
        }
        // No revision that is still to be repeated may name them.
        self.until_replayed(self.head(), HOLD_TURN).await?;
        let revoke = |id| async move { revoke_if_unused(link, id).await.map(drop) };
        Ok(stream::iter(gone).map(Ok).try_for_each_concurrent(CALLS_AT_ONCE, revoke).await?)
    }
}

/// Whether a lease is gone from the source afterwards. It stays if it has keys.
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
