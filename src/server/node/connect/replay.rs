//! Keeping the source in step after a cutover: each revision here is one transaction there, and so
//! gets the same number.

mod txns;

use std::{convert::Infallible, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::{compare::Verdict, duty::Duty, leases, trouble::Trouble};
use crate::{
    node::Freshness,
    source::{self, Link},
    state_machine::View,
    storage::{ahead_if, off_thread},
};
use base::{
    proto::etcdserverpb::{CompactionRequest, TxnResponse},
    types::{LeaseId, Revision},
};

/// Transactions that are under way at once, at most.
const WINDOW_MAX: usize = 128;

/// Time between two looks at the source, and how long the replay waits for a revision at a time.
const LOOK: Duration = Duration::from_millis(500);

/// What became of transactions that were sent together.
struct Sent {
    /// So many of them, from the first on, have made their revisions.
    done: usize,
    lacks_lease: bool,
}

impl Duty {
    pub(super) async fn replay(&self) -> Result<Infallible, Trouble> {
        let link = self.source.link().await?;
        let there = link.head().await?;
        // After the source's revision: another leader may have repeated more than is applied here.
        let (view, standby) = self.now(Freshness::Linearizable).await?;
        check_level(&view, there.revision)?;
        drop(view);
        let is_doubted = !standby.apart.is_empty() || there.cluster_id != standby.cluster_id;
        let is_known =
            [standby.moved_at, self.progress.borrow().confirmed].contains(&there.revision);
        if is_doubted || !is_known {
            self.push_floor(&link, there.revision).await?;
            if self.compare(&link, Some(there.revision)).await? == Verdict::Unknown {
                return Err(Trouble::Uncompared);
            }
        }
        if is_doubted {
            self.recognised(there.cluster_id).await?;
        }
        self.note_replayed(there.revision);
        self.untroubled();
        tokio::select! {
            ended = self.repeat(&link, there.revision) => ended,
            ended = self.keep_pushing(&link) => ended,
            ended = self.keep_comparing(&link) => ended,
        }
    }

    /// Repeats all revisions after `done`.
    async fn repeat(&self, link: &Link, mut done: i64) -> Result<Infallible, Trouble> {
        let mut window = 1;
        loop {
            if self.reach(done + 1, LOOK).await.is_err() {
                continue;
            }
            let (view, _) = self.now(Freshness::Any).await?;
            check_level(&view, done)?;
            let next =
                off_thread(move || ahead_if(true, || txns::after(&view, done, window))).await?;
            let answers = join_all(next.txns.into_iter().map(|txn| link.call(txn))).await;
            let sent = Sent::of(answers, done)?;
            if sent.lacks_lease {
                self.grant_named(link, next.leases).await?;
            }
            done += i64::try_from(sent.done).expect("a window is small");
            // The source takes them in any order, and refuses those that come too early.
            window = (sent.done * 2).clamp(1, WINDOW_MAX);
            self.note_replayed(done);
        }
    }

    fn note_replayed(&self, revision: i64) {
        self.progress.send_modify(|now| (now.replayed, now.confirmed) = (Some(revision), revision));
    }

    async fn grant_named(&self, link: &Link, ids: Vec<LeaseId>) -> Result<(), Trouble> {
        let (view, _) = self.now(Freshness::Any).await?;
        let mut named = Vec::new();
        for id in ids {
            named
                .push((id.get(), view.lease(id)?.map_or(leases::ENDED_TTL_SECS, |it| it.ttl_secs)));
        }
        Ok(leases::grant(link, named).await?)
    }

    /// Gives the source what is no revision, and looks whether it has made some of its own.
    async fn keep_pushing(&self, link: &Link) -> Result<Infallible, Trouble> {
        loop {
            let (at, revision) = (Instant::now(), link.head().await?.revision);
            self.note_look(at, revision);
            let (view, _) = self.now(Freshness::Linearizable).await?;
            check_level(&view, revision)?;
            drop(view);
            self.push_floor(link, revision).await?;
            // Revisions go on without them. A rollback tries again, and tells why not.
            if let Err(trouble) = self.push_users(link).await {
                debug!(%trouble, "cannot give a connected cluster the users");
            }
            sleep(LOOK).await;
        }
    }

    /// Compacts the source where this cluster is compacted, if its revision is that far.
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

    /// Waits until the source has a revision of ours.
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

/// A source at this revision can be given what it lacks.
fn check_level(view: &View, revision: i64) -> Result<(), Trouble> {
    let (head, floor) =
        (view.keys().revision().get(), view.keys().floor().map_or(0, Revision::get));
    if revision > head {
        return Err(of_its_own(head + 1));
    }
    if revision < floor {
        let why = format!("it is at revision {revision}, and what it lacks is compacted here");
        return Err(Trouble::Apart(why));
    }
    Ok(())
}

fn of_its_own(from: i64) -> Trouble {
    Trouble::Apart(format!(
        "it has revisions of its own, from {from} on at the latest: a client has written there, \
         or a lease has ended there"
    ))
}

impl Sent {
    /// `before` is the revision that the first transaction follows.
    fn of(answers: Vec<Result<TxnResponse, source::Error>>, before: i64) -> Result<Sent, Trouble> {
        let mut done = 0;
        for (answer, revision) in answers.into_iter().zip(before + 1..) {
            let answer = match answer {
                Err(error) if error.says("lease not found") => {
                    return Ok(Sent { done, lacks_lease: true });
                }
                Err(error) if error.says("too many operations") || error.says("large") => {
                    return Err(Trouble::Apart(format!("it refuses revision {revision}: {error}")));
                }
                answer => answer?,
            };
            let made = answer.header.unwrap_or_default().revision;
            match answer.succeeded {
                true if made == revision => done += 1,
                true => return Err(of_its_own(revision)),
                // Nothing was to come before it. An earlier leader's may have, so that is compared.
                false if done == 0 => return Err(Trouble::Uncompared),
                false => break,
            }
        }
        Ok(Sent { done, lacks_lease: false })
    }
}
