//! Reads at a standby. All are answered from here; those that must be fresh first ask the source
//! for its revision, as a follower asks its leader.

use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout_at},
};

use super::{Passage, RETRY, check_follows, lock, refused};
use crate::{
    migration::Rejection as Refused,
    node::{Bound, Error, Fresh, Freshness, read::coalesce},
};
use base::{proto::connect::Stage, types::Revision};

/// Reads that wait for the next round. Further ones wait for a place in the queue.
pub(super) const QUEUE_MAX: usize = 4096;

pub(super) type Waiting = oneshot::Sender<Result<i64, Error>>;

impl Passage {
    /// Refuses while a standby has nothing to show.
    ///
    /// # Errors
    /// It is still taking its first copy.
    pub fn check_readable(&self) -> Result<(), Error> {
        if self.stage() == Stage::Copying { Err(refused(Refused::Copying)) } else { Ok(()) }
    }

    /// Makes a view that is fresh in this cluster as fresh with regard to the source.
    ///
    /// # Errors
    /// The source can't be asked, or its revision does not arrive in time.
    pub async fn freshen(&self, fresh: Fresh, freshness: Freshness) -> Result<Fresh, Error> {
        if self.stage() == Stage::Watched {
            return Ok(fresh);
        }
        // Boxed: it is large and rare.
        Box::pin(self.catch_up(fresh, freshness)).await
    }

    async fn catch_up(&self, fresh: Fresh, freshness: Freshness) -> Result<Fresh, Error> {
        // That of the view: a cutover that has come since may have brought revisions that it lacks.
        let standby = fresh.view.standby()?;
        if !standby.stage().follows() {
            return Ok(fresh);
        }
        let (arrived, revision) = (Instant::now(), fresh.view.keys().revision().get());
        let seen = lock(&self.0.seen).filter(|(_, seen)| *seen <= revision);
        let staleness = seen.map(|(asked, _)| arrived.saturating_duration_since(asked));
        let is_fresh = match freshness {
            Freshness::Any | Freshness::AtLeast(_) => standby.stage() != Stage::Copying,
            Freshness::Within(Bound { time: Some(time), .. }) => {
                staleness.is_some_and(|it| it <= time)
            }
            Freshness::Within(_) | Freshness::Linearizable => false,
        };
        if is_fresh {
            return Ok(Fresh { view: fresh.view, staleness });
        }
        drop(fresh);
        check_follows(&standby)?;
        let reached = async {
            let (sender, answer) = oneshot::channel();
            self.0.rounds.send(sender).await.map_err(|_| Error::Stopped)?;
            let revision = Revision::from_wire(answer.await.map_err(|_| Error::Stopped)??);
            let freshness = revision.map_or(Freshness::Any, Freshness::AtLeast);
            self.parts().reader.reach(freshness, None).await.map_err(|_| Error::Timeout)
        };
        tokio::select! {
            reached = reached => reached?,
            () = self.until(|now| now.epoch > standby.epoch) => {}
        }
        let view = self.parts().reader.view(Freshness::Any).await?;
        Ok(Fresh { view, staleness: Some(std::time::Duration::ZERO) })
    }

    pub(super) async fn make_rounds(self, inbox: mpsc::Receiver<Waiting>) {
        let round = |waiting: Vec<Waiting>| async {
            let revision = self.revision_there().await;
            // A reader that has given up needs no answer.
            waiting.into_iter().for_each(|waiter| drop(waiter.send(revision.clone())));
        };
        coalesce::share(inbox, QUEUE_MAX, round).await;
    }

    /// Asks until the source answers, or there is no time left.
    async fn revision_there(&self) -> Result<i64, Error> {
        let (deadline, mut failure) = (self.deadline(), Error::Timeout);
        loop {
            let asked = Instant::now();
            let head = async { Ok(self.source_link().await?.head().await?) };
            match timeout_at(deadline, head).await {
                Ok(Ok(head)) => {
                    let mut seen = lock(&self.0.seen);
                    *seen = seen.max(Some((asked, head.revision)));
                    return Ok(head.revision);
                }
                Ok(Err(error)) if asked + RETRY < deadline => failure = error,
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(failure),
            }
            sleep(RETRY).await;
        }
    }
}
