//! Reverse sync: keeps the source in sync after cutover. Each local revision becomes one
//! transaction on the source, and so gets the same revision number.

mod batch_size;
mod oversized;
mod txns;

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

pub(super) use batch_size::{CHAIN_MAX, ROUND_MAX};
pub(super) use txns::{changed_at, count_of};

use self::batch_size::Pace;
use super::{
    error::Trouble,
    sync::{Duty, leases},
};
use crate::{
    node::Freshness,
    source_client::{self, Link},
    state_machine::View,
    storage::{ahead_if, off_thread},
};
use base::{
    proto::{
        connect::Stage,
        etcdserverpb::{CompactionRequest, TxnResponse},
    },
    types::{LeaseId, Revision},
};

/// Time for which revisions are batched into a round, unless it fills sooner. A round's fixed cost
/// on the source, an fsync per member, equals that of about 10 revisions.
const GATHERING: Duration = Duration::from_millis(50);

/// Interval between polls of the source, and timeout of each wait for a new revision.
const LOOK: Duration = Duration::from_millis(500);

/// The outcome of a round.
#[derive(Default)]
struct Sent {
    /// Number of revisions created on the source.
    made: usize,
    lacks_lease: bool,
    /// Set if a request exceeded the source's limits.
    too_much: Option<source_client::Error>,
}

impl Duty {
    pub(super) async fn replay(&self) -> Result<Infallible, Trouble> {
        let id = self.parts.connections.borrow().standby.cluster_id;
        let link = self.source.link_preferring(id).await?;
        let there = link.head().await?;
        // Read after the source's revision: another leader may have synced more than is applied
        // locally.
        let (view, standby) = self.now(Freshness::Linearizable).await?;
        check_level(&view, there.revision)?;
        drop(view);
        if !link.is_verified() || there.revision != standby.moved_at {
            Box::pin(self.verify_replayed(&link, &there, &standby)).await?;
        }
        self.progress.send_modify(|it| (it.foreign, it.is_examined) = (None, false));
        self.note_replayed(there.revision);
        self.untroubled();
        tokio::select! {
            ended = self.repeat(&link, there.revision) => ended,
            ended = self.keep_pushing(&link) => ended,
            ended = self.keep_comparing(&link) => ended,
            ended = self.keep_noting(&link) => ended,
        }
    }

    /// Sends all revisions after `done` to the source.
    async fn repeat(&self, link: &Link, mut done: i64) -> Result<Infallible, Trouble> {
        let (mut pace, mut begun) = (Pace::default(), Instant::now());
        loop {
            if self.reach(done + 1, LOOK).await.is_err() {
                continue;
            }
            // Do not batch under a write fence: no more revisions come, and writes are waiting.
            if self.parts.connections.borrow().standby.stage() == Stage::Moved {
                let left = GATHERING.saturating_sub(begun.elapsed());
                let _ = self.reach(done + count_of(pace.round), left).await;
            }
            begun = Instant::now();
            let (view, _) = self.now(Freshness::Any).await?;
            check_level(&view, done)?;
            let round =
                off_thread(move || ahead_if(true, || txns::after(&view, done, pace))).await?;
            self.fence_unanswered(link, &round.deleted, done).await?;
            let asked = round.chains.len();
            let calls = round
                .chains
                .into_iter()
                .map(|chain| async move { Ok((link.call(chain.txn).await?, chain.last)) });
            let sent = Sent::of(join_all(calls).await, done)?;
            done += count_of(sent.made);
            match sent.too_much {
                Some(_) if asked == 1 => {
                    self.grant_named(link, round.leases).await?;
                    Box::pin(self.repeat_oversized(link, done + 1)).await?;
                    (done, pace) = (done + 1, Pace::default());
                }
                Some(_) => pace.refused(asked),
                None if sent.lacks_lease => self.grant_named(link, round.leases).await?,
                None => pace.answered(asked, sent.made),
            }
            self.note_replayed(done);
        }
    }

    fn note_replayed(&self, revision: i64) {
        self.progress.send_modify(|now| {
            (now.replayed, now.confirmed, now.common) = (Some(revision), revision, revision)
        });
    }

    async fn grant_named(&self, link: &Link, ids: BTreeSet<LeaseId>) -> Result<(), Trouble> {
        let (view, _) = self.now(Freshness::Any).await?;
        let mut named = Vec::new();
        for id in ids {
            named
                .push((id.get(), view.lease(id)?.map_or(leases::ENDED_TTL_SECS, |it| it.ttl_secs)));
        }
        Ok(leases::grant(link, named).await?)
    }

    /// Pushes compactions and users to the source, and checks that it has no revisions of its own.
    async fn keep_pushing(&self, link: &Link) -> Result<Infallible, Trouble> {
        loop {
            link.check_usable()?;
            let (at, revision) = (Instant::now(), link.head().await?.revision);
            self.note_look(at, revision);
            let (view, _) = self.now(Freshness::Linearizable).await?;
            check_level(&view, revision)?;
            drop(view);
            // Never compact beyond the synced revision, which would hide direct writes.
            let confirmed = self.progress.borrow().confirmed;
            self.push_floor(link, confirmed).await?;
            // Not fatal for revision sync. A rollback retries and reports the error.
            if let Err(trouble) = self.push_users(link, false).await {
                debug!(%trouble, "failed to push users to source cluster");
            }
            sleep(LOOK).await;
        }
    }

    /// Compacts the source to the local compact revision, unless that is above `revision`.
    pub(super) async fn push_floor(&self, link: &Link, revision: i64) -> Result<(), Trouble> {
        let floor = self.now(Freshness::Any).await?.0.keys().floor().map_or(0, Revision::get);
        if floor <= self.progress.borrow().floor_there || floor > revision {
            return Ok(());
        }
        match link.call(CompactionRequest { revision: floor, physical: false }).await {
            Err(error) if !error.is_compacted() => return Err(error.into()),
            Ok(_) | Err(_) => self.progress.send_modify(|progress| progress.floor_there = floor),
        }
        Ok(())
    }

    /// Waits until `revision` is synced to the source.
    pub(super) async fn until_replayed(
        &self,
        revision: i64,
        limit: Duration,
    ) -> Result<(), Trouble> {
        let mut progress = self.progress.subscribe();
        let replayed =
            async { progress.wait_for(|now| now.replayed >= Some(revision)).await.is_ok() };
        timeout(limit, replayed).await.map(drop).map_err(|_| self.behind("the source", limit))
    }
}

/// Checks that a source at `revision` can be caught up from the local history.
fn check_level(view: &View, revision: i64) -> Result<(), Trouble> {
    let (head, floor) =
        (view.keys().revision().get(), view.keys().floor().map_or(0, Revision::get));
    if revision > head {
        return Err(of_its_own(head + 1));
    }
    if revision < floor {
        let why = format!("it is at revision {revision}, and later ones are compacted here");
        return Err(Trouble::Apart(why));
    }
    Ok(())
}

fn of_its_own(from: i64) -> Trouble {
    Trouble::Apart(format!(
        "it has revisions of its own, from {from} on at the latest: a client has written there, \
         or a lease has expired there"
    ))
}

impl Sent {
    /// Summarizes a round that started after revision `before`. Each response is paired with the
    /// last revision of its chain.
    fn of(
        answers: Vec<Result<(TxnResponse, i64), source_client::Error>>,
        before: i64,
    ) -> Result<Sent, Trouble> {
        let (mut sent, mut newest) = (Sent::default(), before);
        for answer in answers {
            match answer {
                Err(error) if error.lacks_lease() => sent.lacks_lease = true,
                Err(error) if error.exceeds_limits() => {
                    sent.too_much = Some(error);
                }
                Err(error) => return Err(error.into()),
                Ok((answer, last)) => {
                    let there = answer.header.unwrap_or_default().revision;
                    match txns::made(&answer, last) {
                        Some(due) if due != there => return Err(of_its_own(due)),
                        Some(_) => sent.made += 1,
                        None => {}
                    }
                    newest = newest.max(there);
                }
            }
        }
        // A previous leader's round may have got there first, so force a comparison.
        let is_stuck = sent.made == 0 && !sent.lacks_lease && sent.too_much.is_none();
        if is_stuck || newest != before + count_of(sent.made) {
            return Err(Trouble::Uncompared);
        }
        Ok(sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::proto::etcdserverpb::ResponseHeader;

    /// Evaluates a round after revision 10. Each pair is the revision that a chain created, if any,
    /// and the revision in its response header.
    fn sent(answers: &[(Option<i64>, i64)]) -> Result<usize, Trouble> {
        let answer = |&(made, revision): &(Option<i64>, i64)| {
            let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
            let answer = TxnResponse { header, succeeded: made.is_some(), ..Default::default() };
            Ok((answer, made.unwrap_or(99)))
        };
        Sent::of(answers.iter().map(answer).collect(), 10).map(|sent| sent.made)
    }

    #[test]
    fn a_round_counts_only_if_it_has_made_all_that_is_new_at_the_source() {
        assert!(matches!(sent(&[(Some(12), 12), (None, 10), (Some(11), 11)]), Ok(2)));
        assert!(matches!(sent(&[(Some(11), 11), (Some(12), 13)]), Err(Trouble::Apart(_))));
        assert!(matches!(sent(&[(Some(12), 12)]), Err(Trouble::Uncompared)));
        assert!(matches!(sent(&[(Some(11), 11), (None, 12)]), Err(Trouble::Uncompared)));
        assert!(matches!(sent(&[(None, 10)]), Err(Trouble::Uncompared)));
    }
}
