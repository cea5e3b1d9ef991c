//! Clients that renew leases at the source directly. They make no revisions, and show only by a
//! remaining time that has risen.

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

/// A rise by less may come from the rates of the two clocks.
const MARGIN: Duration = Duration::from_millis(250);

/// Time between two samples in which a renewal shows, although the source tells whole seconds.
const WINDOW: Duration = Duration::from_secs(3);

/// A longer time between two samples is a gap, as with many leases or on a busy machine.
const GAP: Duration = Duration::from_secs(1);

/// How long a member may take to say what it has renewed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Seconds that a lease is taken to have at most; more would overflow an [`Instant`].
const SECS_MAX: i64 = 1 << 33;

/// What has been seen of the source's leases.
#[derive(Clone, Default)]
pub(crate) struct Renewals {
    /// The source's: a new leader extends all leases.
    term: u64,
    /// By when each lease ends unless it is renewed.
    deadlines: HashMap<i64, Instant>,
    /// When a renewal of each was last noticed.
    noticed: HashMap<i64, Instant>,
    /// The first and the last sample of all leases since the last gap.
    sampled: Option<(Instant, Instant)>,
}

impl Renewals {
    /// Takes the answer, just received, to a question that was sent at `asked`. Returns whether it
    /// shows a renewal.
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

    /// All leases have just been observed.
    pub(crate) fn note_sample(&mut self) {
        let (now, continued) = (Instant::now(), self.sampled.filter(|it| it.1.elapsed() <= GAP));
        self.sampled = Some((continued.map_or(now, |(first, _)| first), now));
    }

    /// Whether a client that keeps renewing would have been noticed by now.
    fn is_current(&self) -> bool {
        self.sampled.is_some_and(|(first, last)| last.elapsed() <= GAP && last - first >= WINDOW)
    }

    /// This leader has just renewed a lease for so many seconds; `None` before it tries.
    pub(crate) fn renewing(&mut self, id: i64, ttl: Option<i64>) {
        self.deadlines.remove(&id);
        self.deadlines.extend(ttl.map(|ttl| (id, after(Instant::now(), ttl))));
    }

    /// Forgets the leases that are gone.
    pub(crate) fn retain(&mut self, exists: impl Fn(&i64) -> bool) {
        self.deadlines.retain(|id, _| exists(id));
        self.noticed.retain(|id, _| exists(id));
    }

    /// The leases that were renewed within a time.
    pub(crate) fn within(&self, time: Duration) -> Vec<i64> {
        self.noticed.iter().filter(|(_, at)| at.elapsed() < time).map(|(id, _)| *id).collect()
    }
}

fn after(start: Instant, secs: i64) -> Instant {
    start + Duration::from_secs(secs.clamp(0, SECS_MAX).unsigned_abs())
}

impl Duty {
    /// Works on what has been seen. Nothing waits for a change of that.
    pub(crate) fn renewals<T: Default>(&self, work: impl FnOnce(&mut Renewals) -> T) -> T {
        let mut done = T::default();
        self.progress.send_if_modified(|progress| {
            done = work(&mut progress.renewals);
            false
        });
        done
    }

    /// Refuses if a lease with keys was renewed within `quiet`, and not through this cluster.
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

    /// Names leases by their keys; `None` if they have none here.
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
