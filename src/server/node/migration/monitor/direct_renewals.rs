//! Detection of clients that renew leases directly on the source. Renewals create no revisions and
//! show only as an increase in remaining TTL.

use std::{collections::HashMap, time::Duration};

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use super::late_writes::{NAMED_MAX, named};
use crate::{
    node::{
        Freshness,
        migration::{error::Trouble, sync::Duty},
    },
    source_client::Link,
};
use base::{
    proto::{etcdserverpb::LeaseTimeToLiveResponse, peer::Passed},
    types::LeaseId,
};

/// Smaller increases may be due to clock drift.
const MARGIN: Duration = Duration::from_millis(250);

/// Sampling time needed to detect a renewal, given that the source reports whole seconds.
const WINDOW: Duration = Duration::from_secs(3);

/// Samples further apart count as a gap, which happens with many leases or under load.
const GAP: Duration = Duration::from_secs(1);

/// Timeout for a member to report the renewals that it forwarded.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// TTLs are clamped to this to avoid overflowing an [`Instant`].
const SECS_MAX: i64 = 1 << 33;

/// Observed expiry times of the source's leases.
#[derive(Clone, Default)]
pub(crate) struct Renewals {
    /// The source's Raft term. A new leader extends all leases, which is not a renewal.
    term: u64,
    /// Latest possible expiry of each lease, absent a renewal.
    deadlines: HashMap<i64, Instant>,
    /// Time of the last detected renewal of each lease.
    noticed: HashMap<i64, Instant>,
    /// Times of the first and last full sample since the last gap.
    sampled: Option<(Instant, Instant)>,
}

impl Renewals {
    /// Records a just-received response to a request sent at `sent`. Returns whether it reveals a
    /// renewal.
    pub(crate) fn observe(&mut self, asked: Instant, time: &LeaseTimeToLiveResponse) -> bool {
        let term = time.header.unwrap_or_default().raft_term;
        if std::mem::replace(&mut self.term, term) != term {
            self.deadlines.clear();
        }
        if !(0..=time.granted_ttl).contains(&time.ttl) {
            return false;
        }
        // The source rounds down.
        let (earliest, latest) =
            (after(asked, time.ttl), after(Instant::now(), time.ttl.saturating_add(1)));
        let deadline = self.deadlines.entry(time.id).or_insert(latest);
        let is_renewed = earliest > *deadline + MARGIN;
        *deadline = if is_renewed { latest } else { latest.min(*deadline) };
        self.noticed.extend(is_renewed.then(|| (time.id, Instant::now())));
        is_renewed
    }

    /// Records that all leases have just been sampled.
    pub(crate) fn note_sample(&mut self) {
        let (now, continued) = (Instant::now(), self.sampled.filter(|it| it.1.elapsed() <= GAP));
        self.sampled = Some((continued.map_or(now, |(first, _)| first), now));
    }

    /// Returns whether sampling has been continuous for long enough to detect a renewing client.
    fn is_current(&self) -> bool {
        self.sampled.is_some_and(|(first, last)| last.elapsed() <= GAP && last - first >= WINDOW)
    }

    /// Records a renewal by this leader: `ttl` is `None` before the request, and the new TTL after
    /// it.
    pub(crate) fn renewing(&mut self, id: i64, ttl: Option<i64>) {
        self.deadlines.remove(&id);
        self.deadlines.extend(ttl.map(|ttl| (id, after(Instant::now(), ttl))));
    }

    /// Drops the leases that no longer exist.
    pub(crate) fn retain(&mut self, exists: impl Fn(&i64) -> bool) {
        self.deadlines.retain(|id, _| exists(id));
        self.noticed.retain(|id, _| exists(id));
    }

    /// Returns the leases renewed within the last `period`.
    pub(crate) fn within(&self, time: Duration) -> Vec<i64> {
        self.noticed.iter().filter(|(_, at)| at.elapsed() < time).map(|(id, _)| *id).collect()
    }
}

fn after(start: Instant, secs: i64) -> Instant {
    start + Duration::from_secs(secs.clamp(0, SECS_MAX).unsigned_abs())
}

impl Duty {
    /// Calls `f` on the renewal tracker without notifying progress watchers.
    pub(crate) fn renewals<T: Default>(&self, work: impl FnOnce(&mut Renewals) -> T) -> T {
        let mut done = T::default();
        self.progress.send_if_modified(|progress| {
            done = work(&mut progress.renewals);
            false
        });
        done
    }

    /// Fails if a lease with keys was renewed directly on the source within `quiet`.
    pub(crate) async fn refuse_renewals(
        &self,
        link: &Link,
        quiet: Duration,
    ) -> Result<(), Trouble> {
        if quiet.is_zero() {
            return Ok(());
        }
        let begun = Instant::now();
        if !self.renewals(|seen| seen.is_current()) {
            let all = stream::iter(link.leases().await?);
            if !self.observe(link, all.clone().boxed()).await?.is_empty() {
                sleep(WINDOW.min(quiet)).await;
                self.observe(link, all.boxed()).await?;
            }
        }
        let mut ids = self.renewals(|seen| seen.within(quiet + begun.elapsed()));
        if ids.is_empty() {
            return Ok(());
        }
        let asked = Passed { version: 0, after: i64::MAX, wants_renewals: true };
        let known = self.passed(asked, ANSWER_TIMEOUT).await;
        ids.retain(|id| known.renewed.as_ref().is_some_and(|ours| !ours.contains(id)));
        match (self.renewals_sentence(ids).await?, known.silent) {
            (None, _) => Ok(()),
            (Some(_), Some(member)) => Err(Trouble::Silent(member)),
            (Some(sentence), None) => Err(Trouble::Strangers(sentence)),
        }
    }

    /// Returns a message that identifies leases by their keys, or `None` if they have no local
    /// keys.
    pub(crate) async fn renewals_sentence(&self, ids: Vec<i64>) -> Result<Option<String>, Trouble> {
        let (view, mut keys) = (self.parts.reader.view(Freshness::Any).await?, Vec::new());
        for id in ids.into_iter().filter_map(LeaseId::from_wire) {
            if keys.len() <= NAMED_MAX {
                keys.extend(view.lease_keys(id)?.into_iter().next());
            }
        }
        keys.sort();
        let name = &self.begun.name;
        Ok((!keys.is_empty())
            .then(|| format!("clients renew leases at {name} directly, those of {}", named(&keys))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::proto::etcdserverpb::ResponseHeader;

    #[tokio::test(start_paused = true)]
    async fn samples_are_not_relied_on_during_a_gap_or_soon_after_it() {
        let (mut seen, mut found) = (Renewals::default(), Vec::new());
        for pause in [1, 1, 1, 1, 5, 1, 1, 1, 1] {
            seen.note_sample();
            sleep(Duration::from_secs(pause)).await;
            found.push(seen.is_current());
        }
        assert_eq!(found, [false, false, false, true, false, false, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_time_that_rises_within_one_term_is_a_renewal() {
        let (mut seen, mut found) = (Renewals::default(), Vec::new());
        for (raft_term, ttl) in [(1, 9), (1, 8), (1, 7), (2, 9), (2, 8), (2, 9), (2, 8)] {
            let header = Some(ResponseHeader { raft_term, ..ResponseHeader::default() });
            let time =
                LeaseTimeToLiveResponse { header, id: 1, ttl, granted_ttl: 10, keys: vec![] };
            found.push(seen.observe(Instant::now(), &time));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(found, [false, false, false, false, false, true, false]);
        assert_eq!([1, 3].map(|secs| seen.within(Duration::from_secs(secs)).len()), [0, 1]);
    }
}
