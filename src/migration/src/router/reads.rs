//! Reads on a standby. All are served locally. A read that must be fresh first fetches the source's
//! revision, much as a follower fetches a read index.

use futures::future::BoxFuture;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout_at},
};

use super::{MigrationRouter, RETRY, check_follows, lock, rejected};
use orrery_proto::connect::Stage;
use orrery_requests::{Error, Freshness, ReadView, StalenessBound, read::coalesce};
use orrery_tables::migration::Rejection as StandbyError;
use orrery_types::Revision;

/// Maximum reads queued for the next batch. Further reads block.
pub(super) const QUEUE_MAX: usize = 4096;

pub(super) type Waiter = oneshot::Sender<Result<i64, Error>>;

impl MigrationRouter {
    /// Checks that there is data to serve.
    ///
    /// # Errors
    /// Fails during the standby's initial copy, and like [`MigrationRouter::check_protected`].
    pub fn check_readable(&self) -> Result<(), Error> {
        match self.stage() {
            Stage::Copying => Err(rejected(StandbyError::Copying)),
            _ => self.check_protected(),
        }
    }

    /// Takes a view that meets `freshness` locally and returns one that also meets it relative to
    /// the source.
    ///
    /// # Errors
    /// Fails if the source is unreachable or its revision is not mirrored in time.
    pub fn refresh(
        &self,
        read: ReadView,
        freshness: Freshness,
    ) -> BoxFuture<'_, Result<ReadView, Error>> {
        // Boxed because the future is large and rarely used.
        Box::pin(self.catch_up(read, freshness))
    }

    async fn catch_up(&self, read: ReadView, freshness: Freshness) -> Result<ReadView, Error> {
        self.check_protected()?;
        // Use the view's stage: a later cutover may have added revisions that the view lacks.
        let standby = read.view.standby()?;
        if !standby.stage().is_following() {
            return Ok(read);
        }
        let arrived = Instant::now();
        let revision = read.view.keys().revision().get();
        let cached = lock(&self.0.source_rev).filter(|(_, cached)| *cached <= revision);
        let staleness = cached.map(|(sent, _)| arrived.saturating_duration_since(sent));
        let is_fresh = match freshness {
            Freshness::Any | Freshness::AtLeast(_) => standby.stage() != Stage::Copying,
            Freshness::Within(StalenessBound { time: Some(time), .. }) => {
                staleness.is_some_and(|age| age <= time)
            }
            Freshness::Within(_) | Freshness::Linearizable => false,
        };
        if is_fresh {
            return Ok(ReadView { view: read.view, staleness });
        }
        drop(read);
        check_follows(&standby)?;
        let wait = async {
            let (tx, rx) = oneshot::channel();
            self.0.reads_tx.send(tx).await.map_err(|_| Error::Stopped)?;
            let revision = Revision::from_wire(rx.await.map_err(|_| Error::Stopped)??);
            let freshness = revision.map_or(Freshness::Any, Freshness::AtLeast);
            self.deps().reader.wait_fresh(freshness, None).await.map_err(|_| Error::Timeout)
        };
        tokio::select! {
            result = wait => result?,
            () = self.wait_for(|s| s.epoch > standby.epoch) => {}
        }
        let view = self.deps().reader.view(Freshness::Any).await?;
        Ok(ReadView { view, staleness: Some(std::time::Duration::ZERO) })
    }

    pub(super) async fn run_read_batcher(self, rx: mpsc::Receiver<Waiter>) {
        let round = |waiters: Vec<Waiter>| async {
            let revision = self.source_revision().await;
            // The reader may be gone.
            waiters.into_iter().for_each(|waiter| drop(waiter.send(revision.clone())));
        };
        coalesce::run(rx, QUEUE_MAX, round).await;
    }

    /// Fetches the source's revision, retrying until the request deadline.
    async fn source_revision(&self) -> Result<i64, Error> {
        let deadline = self.deadline();
        let mut last_err = Error::Timeout;
        loop {
            let sent = Instant::now();
            let head = async { Ok(self.source_link().await?.head().await?) };
            match timeout_at(deadline, head).await {
                Ok(Ok(head)) => {
                    let mut cached = lock(&self.0.source_rev);
                    *cached = cached.max(Some((sent, head.revision)));
                    return Ok(head.revision);
                }
                Ok(Err(error)) if sent + RETRY < deadline => last_err = error,
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(last_err),
            }
            sleep(RETRY).await;
        }
    }
}
