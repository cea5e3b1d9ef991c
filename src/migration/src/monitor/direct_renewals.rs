//! Detection of clients that renew leases directly on the source. Renewals create no revisions and
//! show only as an increase in remaining TTL.

use std::{collections::HashMap, time::Duration};

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::late_writes::{LISTED_KEYS_MAX, format_keys};
use super::report::ConflictMonitor;
use crate::error::MigrationError;
use orrery_proto::{etcdserverpb::LeaseTimeToLiveResponse, peer::Forwarded};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_types::LeaseId;

/// Smaller increases may be due to clock drift.
const MARGIN: Duration = Duration::from_millis(250);

/// Sampling time needed to detect a renewal, given that the source reports whole seconds.
const WINDOW: Duration = Duration::from_secs(3);

/// Samples further apart count as a gap, which happens with many leases or under load.
const GAP: Duration = Duration::from_secs(1);

/// Timeout for a member to report the renewals that it forwarded.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// TTLs are clamped to this to avoid overflowing an [`Instant`].
const SECS_MAX: i64 = 1 << 33;

/// Observed expiry times of the source's leases.
#[derive(Clone, Default)]
pub(crate) struct RenewalTracker {
    /// The source's Raft term. A new leader extends all leases, which is not a renewal.
    term: u64,
    /// Latest possible expiry of each lease, absent a renewal.
    deadlines: HashMap<i64, Instant>,
    /// Time of the last detected renewal of each lease.
    renewed: HashMap<i64, Instant>,
    /// Times of the first and last full sample since the last gap.
    sampled: Option<(Instant, Instant)>,
}

impl RenewalTracker {
    /// Records a just-received response to a request sent at `sent`. Returns whether it reveals a
    /// renewal.
    pub(crate) fn observe(&mut self, sent: Instant, resp: &LeaseTimeToLiveResponse) -> bool {
        let term = resp.header.unwrap_or_default().raft_term;
        if std::mem::replace(&mut self.term, term) != term {
            self.deadlines.clear();
        }
        if !(0..=resp.granted_ttl).contains(&resp.ttl) {
            return false;
        }
        // The source rounds down.
        let earliest = after(sent, resp.ttl);
        let latest = after(Instant::now(), resp.ttl.saturating_add(1));
        let deadline = self.deadlines.entry(resp.id).or_insert(latest);
        let is_renewed = earliest > *deadline + MARGIN;
        *deadline = if is_renewed { latest } else { latest.min(*deadline) };
        self.renewed.extend(is_renewed.then(|| (resp.id, Instant::now())));
        is_renewed
    }

    /// Records that all leases have just been sampled.
    pub(crate) fn record_sample(&mut self) {
        let now = Instant::now();
        let continued = self.sampled.filter(|s| s.1.elapsed() <= GAP);
        self.sampled = Some((continued.map_or(now, |(first, _)| first), now));
    }

    /// Returns whether sampling has been continuous for long enough to detect a renewing client.
    fn is_current(&self) -> bool {
        self.sampled.is_some_and(|(first, last)| last.elapsed() <= GAP && last - first >= WINDOW)
    }

    /// Records a renewal by this leader: `ttl` is `None` before the request, and the new TTL after
    /// it.
    pub(crate) fn record_own(&mut self, id: i64, ttl: Option<i64>) {
        self.deadlines.remove(&id);
        self.deadlines.extend(ttl.map(|ttl| (id, after(Instant::now(), ttl))));
    }

    /// Drops the leases that no longer exist.
    pub(crate) fn retain(&mut self, exists: impl Fn(&i64) -> bool) {
        self.deadlines.retain(|id, _| exists(id));
        self.renewed.retain(|id, _| exists(id));
    }

    /// Returns the leases renewed within the last `period`.
    pub(crate) fn renewed_within(&self, period: Duration) -> Vec<i64> {
        self.renewed.iter().filter(|(_, at)| at.elapsed() < period).map(|(id, _)| *id).collect()
    }
}

fn after(start: Instant, secs: i64) -> Instant {
    start + Duration::from_secs(secs.clamp(0, SECS_MAX).unsigned_abs())
}

impl ConflictMonitor<'_> {
    /// Calls `f` on the renewal tracker without notifying progress watchers.
    pub(crate) fn renewals<T: Default>(self, f: impl FnOnce(&mut RenewalTracker) -> T) -> T {
        let mut result = T::default();
        self.task.progress.send_if_modified(|progress| {
            result = f(&mut progress.follow.renewals);
            false
        });
        result
    }

    /// Fails if a lease with keys was renewed directly on the source within `quiet`.
    pub(crate) async fn check_renewals(
        self,
        link: &Link,
        quiet: Duration,
    ) -> Result<(), MigrationError> {
        if quiet.is_zero() {
            return Ok(());
        }
        let start = Instant::now();
        if !self.renewals(|t| t.is_current()) {
            let all = stream::iter(link.leases().await?);
            if !self.task.lease_sync().observe(link, all.clone().boxed()).await?.is_empty() {
                sleep(WINDOW.min(quiet)).await;
                self.task.lease_sync().observe(link, all.boxed()).await?;
            }
        }
        let mut ids = self.renewals(|t| t.renewed_within(quiet + start.elapsed()));
        if ids.is_empty() {
            return Ok(());
        }
        let req = Forwarded { version: 0, after: i64::MAX, wants_renewals: true };
        let forwarded = self.drain_members(req, RPC_TIMEOUT).await;
        ids.retain(|id| !forwarded.renewed.contains(id));
        match (self.describe_renewals(ids).await?, forwarded.unreachable) {
            (None, _) => Ok(()),
            (Some(_), Some(member)) => Err(MigrationError::MemberDown(member)),
            (Some(msg), None) => Err(MigrationError::DirectWrites(msg)),
        }
    }

    /// Returns a message that identifies leases by their keys, or `None` if they have no local
    /// keys.
    pub(crate) async fn describe_renewals(
        self,
        ids: Vec<i64>,
    ) -> Result<Option<String>, MigrationError> {
        let view = self.task.deps.reader.view(Freshness::Any).await?;
        let mut keys = Vec::new();
        for id in ids.into_iter().filter_map(LeaseId::from_wire) {
            if keys.len() <= LISTED_KEYS_MAX {
                keys.extend(view.lease_keys(id)?.into_iter().next());
            }
        }
        keys.sort();
        let name = &self.task.standby.name;
        Ok((!keys.is_empty()).then(|| {
            format!("clients renew leases at {name} directly, those of {}", format_keys(&keys))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::etcdserverpb::ResponseHeader;

    #[tokio::test(start_paused = true)]
    async fn distrusts_samples_during_and_after_gap() {
        let (mut tracker, mut results) = (RenewalTracker::default(), Vec::new());
        for pause in [1, 1, 1, 1, 5, 1, 1, 1, 1] {
            tracker.record_sample();
            sleep(Duration::from_secs(pause)).await;
            results.push(tracker.is_current());
        }
        assert_eq!(results, [false, false, false, true, false, false, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn detects_renewal_only_within_one_term() {
        let (mut tracker, mut results) = (RenewalTracker::default(), Vec::new());
        for (raft_term, ttl) in [(1, 9), (1, 8), (1, 7), (2, 9), (2, 8), (2, 9), (2, 8)] {
            let header = Some(ResponseHeader { raft_term, ..ResponseHeader::default() });
            let resp =
                LeaseTimeToLiveResponse { header, id: 1, ttl, granted_ttl: 10, keys: vec![] };
            results.push(tracker.observe(Instant::now(), &resp));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(results, [false, false, false, false, false, true, false]);
        let renewed = [1, 3].map(|secs| tracker.renewed_within(Duration::from_secs(secs)).len());
        assert_eq!(renewed, [0, 1]);
    }
}
