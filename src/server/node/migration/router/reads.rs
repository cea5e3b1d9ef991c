//! Reads on a standby. All are served locally. A read that must be fresh first fetches the source's
//! revision, much as a follower fetches a read index.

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

/// Maximum reads queued for the next batch. Further reads block.
pub(super) const QUEUE_MAX: usize = 4096;

pub(super) type Waiting = oneshot::Sender<Result<i64, Error>>;

impl Passage {
    /// Checks that there is data to serve.
    ///
    /// # Errors
    /// Fails during the standby's initial copy.
    pub fn check_readable(&self) -> Result<(), Error> {
        if self.stage() == Stage::Copying { Err(refused(Refused::Copying)) } else { Ok(()) }
    }

    /// Takes a view that meets `freshness` locally and returns one that also meets it relative to
    /// the source.
    ///
    /// # Errors
    /// Fails if the source is unreachable or its revision is not mirrored in time.
    pub async fn freshen(&self, fresh: Fresh, freshness: Freshness) -> Result<Fresh, Error> {
        if self.stage() == Stage::Watched {
            return Ok(fresh);
        }
        // Boxed because the future is large and rarely used.
        Box::pin(self.catch_up(fresh, freshness)).await
    }

    async fn catch_up(&self, fresh: Fresh, freshness: Freshness) -> Result<Fresh, Error> {
        // Use the view's stage: a later cutover may have added revisions that the view lacks.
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
            // The reader may be gone.
            waiting.into_iter().for_each(|waiter| drop(waiter.send(revision.clone())));
        };
        coalesce::share(inbox, QUEUE_MAX, round).await;
    }

    /// Fetches the source's revision, retrying until the request deadline.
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
