//! The leader's sync task for the source being migrated. Each task lasts for one migration epoch.

pub(crate) mod compare;
pub(crate) mod copy;
pub(crate) mod follow;
pub(crate) mod identity;
pub(crate) mod in_flight;
pub(crate) mod leases;
pub(crate) mod limits;
pub(crate) mod login;
pub(crate) mod records;
pub(crate) mod users;

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};
use tracing::{info, warn};

use super::{Parts, error::Trouble, monitor::direct_renewals::Renewals};
use crate::{
    auth,
    migration::Rejection as Refused,
    node::{Error, Freshness},
    source_client::{Link, Source},
    state_machine::{Rejection, View},
};
use base::{
    panics::contain,
    proto::{
        command::command::Operation,
        connect::{self, ConnectionRemove, Mirror, Recognised, Stage, Standby, mirror::Change},
    },
    sync::watch,
    types::Revision,
};
use limits::Limits;

/// Minimum delay before failed work is retried.
const RETRY: Duration = Duration::from_millis(200);

/// Retry delay for errors that are unlikely to clear soon, where a retry makes the source resend
/// its snapshot or history.
const RETRY_COSTLY: Duration = Duration::from_secs(10);

/// Minimum retry delay after divergence, since each recheck costs two hashes.
const RETRY_APART: Duration = Duration::from_secs(1);

/// Rows of an incomplete copy that are deleted per command.
const DISCARDED_ROWS: u32 = 5000;

/// Keeps the local cluster and the source in sync. Cheap to clone.
#[derive(Clone)]
pub(super) struct Duty {
    pub(super) parts: Arc<Parts>,
    /// The standby state at the start of the epoch or of this leadership.
    pub(super) begun: Standby,
    pub(super) source: Source,
    /// The configuration that `source` was built from.
    pub(super) given: Arc<connect::Source>,
    pub(super) progress: watch::Sender<Progress>,
    pub(super) locks: Arc<Locks>,
}

/// Locks for state that both background work and admin requests modify.
#[derive(Default)]
pub(super) struct Locks {
    pub(super) notes: Mutex<()>,
    pub(super) users: Mutex<()>,
}

/// Resumes the leader's clock when following stops.
struct Following<'a>(&'a Parts);

impl Drop for Following<'_> {
    fn drop(&mut self) {
        self.0.raft.clock().suspend(false);
    }
}

/// Sync state observed by this leader; not replicated.
#[derive(Clone, Default)]
pub(super) struct Progress {
    pub(super) trouble: String,
    /// The source's revision at recent polls, oldest first.
    pub(super) looks: VecDeque<(Instant, i64)>,
    /// The last revision verified as equal, and when, in Unix seconds.
    pub(super) compared: (i64, i64),
    /// Progress of the current snapshot copy.
    pub(super) received_bytes: u64,
    pub(super) copied_bytes: u64,
    /// Snapshots copied since the standby was last caught up.
    pub(super) copies: u32,
    /// The last local revision synced to the source; `None` while uncertain.
    pub(super) replayed: Option<i64>,
    /// The last revision confirmed on the source, which need not be compared again.
    pub(super) confirmed: i64,
    /// Like `confirmed`, but retained after the source falls out of sync.
    pub(super) common: i64,
    /// Message fragments describing changes made directly on the source since cutover; see
    /// `foreign.rs`.
    pub(super) foreign: Option<String>,
    pub(super) foreign_users: Option<String>,
    pub(super) is_examined: bool,
    pub(super) renewals: Renewals,
    pub(super) limits: Limits,
    /// The compact revision and auth state last pushed to the source.
    pub(super) floor_there: i64,
    pub(super) users_there: Option<auth::table::State>,
    /// Whether the operator's rebuild binary is running, and its last error.
    pub(super) is_rebuilding: bool,
    pub(super) not_rebuilt: Option<String>,
}

impl Progress {
    /// Returns the source's revision at the latest poll that is at least `age` old.
    pub(super) fn revision_ago(&self, time: Duration) -> Option<i64> {
        self.looks.iter().rfind(|(at, _)| at.elapsed() >= time).map(|(_, revision)| *revision)
    }
}

impl Duty {
    /// Runs until dropped or until the source is disconnected.
    pub(super) async fn run(self) {
        while let Err(panic) = contain(self.work()).await {
            self.note(panic.into()).await;
            sleep(RETRY_COSTLY).await;
        }
    }

    async fn work(&self) {
        fail::fail_point!("standby-job");
        match self.begun.stage() {
            Stage::Leaving => {
                while let Err(trouble) = self.leave().await {
                    self.note(trouble).await;
                    sleep(RETRY).await;
                }
            }
            stage if stage.follows() => {
                let _following = Following(&self.parts);
                self.again_and_again(|| self.follow()).await;
            }
            _ if self.has_prefix() => self.again_and_again(|| self.keep_beside()).await,
            _ => {
                let replay = self.again_and_again(|| self.replay());
                tokio::join!(replay, self.hold_leases(), self.keep_rebuilding());
            }
        }
    }

    async fn again_and_again<F>(&self, work: impl Fn() -> F)
    where
        F: Future<Output = Result<Infallible, Trouble>>,
    {
        loop {
            let (begun, was_apart) = (Instant::now(), self.is_apart());
            let Err(trouble) = Box::pin(work()).await;
            let pause = match trouble {
                Trouble::Apart(_) => RETRY_APART,
                Trouble::Alarm | Trouble::Disk(_) | Trouble::Snapshot(_) => RETRY_COSTLY,
                _ => RETRY,
            };
            // After a cutover or rollback, the next task reuses the link.
            if self.parts.connections.borrow().standby.epoch == self.begun.epoch
                && !matches!(trouble, Trouble::Connection(Refused::Changed))
            {
                self.note(trouble).await;
            }
            if was_apart && pause == RETRY_APART {
                rest(begun, pause).await;
            } else {
                sleep(pause).await;
            }
        }
    }

    fn is_apart(&self) -> bool {
        !self.parts.connections.borrow().standby.apart.is_empty()
    }

    /// Records an error, logging it if it is new. Only the first cause of divergence is persisted,
    /// since later ones follow from it. If persisting fails, the divergence is detected again.
    async fn note(&self, trouble: Trouble) {
        let (name, text) = (&self.begun.name, trouble.to_string());
        self.parts.raft.clock().suspend(self.begun.stage().follows());
        // Force a new link, which will be verified again.
        self.source.current().iter().for_each(Link::give_up);
        if matches!(trouble, Trouble::Apart(_))
            && !self.begun.stage().follows()
            && !self.has_prefix()
        {
            self.examine().await;
        }
        self.progress.send_modify(|progress| {
            if progress.trouble != text {
                warn!(name, reason = text, "source cluster is out of sync");
            }
            progress.trouble.clone_from(&text);
            (progress.replayed, progress.floor_there) = (None, 0);
            if !matches!(trouble, Trouble::Source(_)) {
                progress.confirmed = 0;
            }
        });
        if matches!(trouble, Trouble::Apart(_)) && !self.is_apart() {
            let found = Recognised { apart: text, cluster_id: 0, notes: None };
            let _alone = self.locks.notes.lock().await;
            let _ = self.mirror(Change::Recognised(found)).await;
        }
    }

    /// Clears the recorded error.
    pub(super) fn untroubled(&self) {
        self.progress.send_if_modified(|progress| {
            let had_trouble = !std::mem::take(&mut progress.trouble).is_empty();
            if had_trouble {
                info!(name = self.begun.name, "source cluster is in sync again");
            }
            had_trouble
        });
    }

    async fn leave(&self) -> Result<(), Trouble> {
        while self.now(Freshness::Any).await?.1.copy.is_some() {
            self.mirror(Change::Discard(DISCARDED_ROWS)).await?;
        }
        let remove = ConnectionRemove { name: self.begun.name.clone() };
        self.parts.proposer.command(Operation::ConnectionRemove(remove)).await?;
        Ok(())
    }

    /// Returns a local view and its standby state. Fails if the epoch has changed.
    pub(super) async fn now(&self, freshness: Freshness) -> Result<(View, Standby), Trouble> {
        let view = self.parts.reader.view(freshness).await?;
        let standby = view.standby()?;
        if standby.epoch != self.begun.epoch {
            return Err(Refused::Changed.into());
        }
        Ok((view, standby))
    }

    pub(super) fn head(&self) -> i64 {
        self.parts.hub.head().get()
    }

    /// Waits until the local cluster reaches `revision`.
    pub(super) async fn reach(&self, revision: i64, limit: Duration) -> Result<(), Trouble> {
        let freshness = Revision::from_wire(revision).map_or(Freshness::Any, Freshness::AtLeast);
        let reached = async {
            loop {
                match self.parts.reader.reach(freshness, None).await {
                    Err(Error::SessionNotAvailable { .. }) => {}
                    reached => return reached,
                }
            }
        };
        Ok(timeout(limit, reached).await.map_err(|_| self.behind("this standby", limit))??)
    }

    pub(super) fn behind(&self, who: &'static str, limit: Duration) -> Trouble {
        let why = match self.progress.borrow().trouble.as_str() {
            "" => String::new(),
            trouble => format!(": {trouble}"),
        };
        Trouble::Behind(who, limit, why)
    }

    pub(super) async fn mirror(&self, change: Change) -> Result<(), Error> {
        let mirror = Box::new(Mirror { epoch: self.begun.epoch, change: Some(change) });
        self.parts.proposer.command(Operation::Mirror(mirror)).await.map(drop)
    }

    /// Concurrently proposes changes that each depend on the previous one. They usually enter the
    /// log in order; any that do not are rejected and proposed again.
    pub(super) async fn mirror_in_order(&self, changes: Vec<Change>) -> Result<(), Trouble> {
        self.parts.space.admit(changes.iter().map(|it| it.encoded_len() as u64).sum()).await?;
        let outcomes = join_all(changes.iter().map(|change| self.mirror(change.clone()))).await;
        for (change, outcome) in changes.into_iter().zip(outcomes) {
            match outcome {
                Err(Error::Rejected(Rejection::Connection(Refused::OutOfTurn))) => {
                    self.mirror(change).await?;
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }
}

/// Sleeps between runs of periodic work: at least `min`, and long enough to keep the work at or
/// below 1/20 of the time.
pub(super) async fn rest(begun: Instant, least: Duration) {
    sleep(least.max(begun.elapsed() * 19)).await;
}
