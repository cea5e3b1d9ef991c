//! Cutover and rollback: moving writes between the source and this cluster.
//!
//! All slow checks run first, while writes continue. A write fence then pauses writes until both
//! sides have the same last revision and leases, and a single command changes sides. A rollback
//! takes the same steps through `Moved`, `FencedBack` and `Following`.
//!
//! For example, a cutover with two concurrent puts:
//!
//! ```text
//! stage      source  local
//! Following  100     100    check_cutover: hashes match, no direct writes up to 100
//! Following  101     100    put A is forwarded and waits for 101 to be mirrored
//! Fenced     101     100    the fence commits; put B arrives and waits
//! Fenced     101     101    A is acknowledged; its member drains and reports 101
//! Fenced     101     101    the source is stable at 101; its leases are copied
//! Moved      101     101    StageSet at revision 101 starts a new migration epoch
//! Moved      101     102    B is proposed locally and acknowledged
//! Moved      102     102    reverse sync writes B to the source
//! ```
//!
//! Had no member reported 101, it would count as a direct write: the cutover would fail, the stage
//! would return to `Following`, and B would be forwarded.
//!
//! # Invariants
//!
//! 1. A forwarded write is acknowledged only once it is applied locally, in the migration epoch in
//!    which it was forwarded. No acknowledged write is lost, even if a member fails to drain.
//! 2. A member forwards no new write to migrated keys once it has applied the fence.
//! 3. A cutover requires every source revision since the checks to be a forwarded write or a lease
//!    expiry. In a prefix migration, only revisions under the prefix count.
//! 4. Every `StageSet` carries the stage version that it expects, so a late command from an
//!    abandoned attempt is rejected.
//! 5. Sides change only if the local revision equals the source's last revision, no divergence is
//!    recorded and no copy is pending. The state machine checks this. In a prefix migration the
//!    side that takes over may be ahead.
//! 6. If a step fails or times out under the fence, this leader or the next lifts it, and writes
//!    resume on the original side.

mod fences;
pub(crate) mod term;

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use self::fences::FenceAttempts;
use super::{
    MigrationDeps,
    error::MigrationError,
    sync::{SyncTask, compare::Verdict},
};
use orrery_proto::{
    command::command::Operation,
    connect::{Stage, StageSet},
    peer::Forwarded,
};
use orrery_requests::Freshness;
use orrery_source_client::Link;

/// Maximum time for which writes are paused. Well below their request timeout.
const FENCE_MAX: Duration = Duration::from_secs(4);

/// Timeout for a member to drain its forwarded writes.
const DRAIN_MAX: Duration = Duration::from_millis(1500);

/// Timeout for the following side to catch up before a cutover or rollback.
pub(super) const CATCH_UP_MAX: Duration = Duration::from_secs(10);

/// While the source lags, a rollback alternates short fences with brief gaps. A gap admits the
/// waiting writes but few others, since clients catching up would undo the source's progress.
const SHORT_FENCE: Duration = Duration::from_millis(500);
const FENCE_GAP: Duration = Duration::from_millis(50);

/// Attempts at a comparison, which a concurrent compaction can make inconclusive.
const COMPARISONS_MAX: usize = 3;

/// Retry delay while a lease is expiring on the source.
const SETTLE_DELAY: Duration = Duration::from_millis(10);

/// The result of a completed cutover or rollback.
pub(super) struct CutoverResult {
    /// The last revision written by the previous side.
    pub(super) revision: i64,
    pub(super) waited: Duration,
}

impl MigrationDeps {
    pub(super) async fn set_stage(&self, set: StageSet) -> Result<(), MigrationError> {
        self.proposer.command(Operation::StageSet(set)).await?;
        Ok(())
    }

    /// Aborts any cutover or rollback in progress. The caller must hold the stage lock.
    pub(super) async fn lift_fence(&self) -> Result<(), MigrationError> {
        let standby = self.connections.borrow().standby.clone();
        if let Some(to) = standby.stage().unfenced() {
            let set = StageSet { version: standby.version, to: to.into(), ..Default::default() };
            self.set_stage(set).await?;
            warn!(name = standby.name, "aborted cutover or rollback; lifted write fence");
        }
        Ok(())
    }
}

/// Moves the writes from one side to the other.
#[derive(Clone, Copy)]
pub(crate) struct Cutover<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn cutover(&self) -> Cutover<'_> {
        Cutover { task: self }
    }
}

impl Cutover<'_> {
    /// Runs the slow checks for a cutover. Returns the revision up to which direct writes are ruled
    /// out.
    pub(super) async fn check_cutover(
        &self,
        link: &Link,
        quiet: Duration,
    ) -> Result<i64, MigrationError> {
        let header = link.head().await?;
        self.reach_term(&header).await?;
        self.task.wait_revision(header.revision, CATCH_UP_MAX).await?;
        self.verify_in_sync(link).await?;
        if self.task.user_sync().has_same_users(link).await? != Some(true) {
            self.task.user_sync().copy_users(link).await?;
        }
        self.task.limit_check().check_value_sizes().await?;
        let after = self.task.conflict_monitor().revision_ago(quiet).await?;
        let last = self.task.head();
        let req = Forwarded { version: 0, after, wants_renewals: false };
        let forwarded = self.task.conflict_monitor().drain_members(req, DRAIN_MAX).await;
        let leases = link.leases().await?.into_iter().collect();
        self.task.conflict_monitor().check_compacted(after, &forwarded, quiet).await?;
        self.task.conflict_monitor().check_direct_writes((after, last), forwarded, leases).await?;
        self.task.conflict_monitor().check_renewals(link, quiet).await?;
        Ok(last)
    }

    /// Performs the cutover. `checked` is the result of [`Cutover::check_cutover`].
    pub(super) async fn cut_over(
        &self,
        link: &Link,
        checked: i64,
    ) -> Result<CutoverResult, MigrationError> {
        let sync = |version| async move {
            let req = Forwarded { version, after: checked, wants_renewals: false };
            let forwarded = self.task.conflict_monitor().drain_members(req, DRAIN_MAX).await;
            let (last, leases) = loop {
                let before = link.head().await?.revision;
                let leases = self
                    .task
                    .lease_sync()
                    .diff_final_leases(link, forwarded.unreachable.is_none())
                    .await?;
                let (last, users) =
                    tokio::join!(link.head(), self.task.user_sync().has_same_users(link));
                if users? == Some(false) {
                    return Err(MigrationError::UsersChanging);
                }
                let last = last?;
                self.check_term(&last)?;
                match (last.revision, leases) {
                    (last, Some(leases)) if last == before || self.task.has_prefix() => {
                        break (last, leases);
                    }
                    _ => sleep(SETTLE_DELAY).await,
                }
            };
            self.task.wait_revision(last, FENCE_MAX).await?;
            self.task
                .conflict_monitor()
                .check_direct_writes((checked, last), forwarded, leases.ids.clone())
                .await?;
            self.task.lease_sync().apply_leases(leases).await?;
            Ok(last)
        };
        self.with_fence((Stage::Fenced, Stage::Moved), FENCE_MAX, sync).await
    }

    /// Runs the slow checks for a rollback.
    pub(super) async fn check_rollback(
        &self,
        link: &Link,
        force: bool,
    ) -> Result<(), MigrationError> {
        self.task.reverse().wait_synced(self.task.head(), CATCH_UP_MAX).await?;
        if !force {
            self.task.lease_sync().check_lease_ttls(link).await?;
        }
        self.verify_in_sync(link).await?;
        // Must be last, because the caller ignores its conflict error under `force`.
        self.task.user_sync().push_users(link, false).await
    }

    pub(super) async fn roll_back(&self, link: &Link) -> Result<CutoverResult, MigrationError> {
        let mut attempts = FenceAttempts::default();
        loop {
            match self.try_roll_back(link, SHORT_FENCE).await {
                Err(MigrationError::Behind(..)) => {}
                result => return result,
            }
            let lag = self.task.head() - self.task.progress.borrow().reverse.confirmed;
            self.task.deps.lift_fence().await?;
            sleep(FENCE_GAP).await;
            if !attempts.should_retry(lag) {
                return self.try_roll_back(link, FENCE_MAX).await;
            }
        }
    }

    /// Attempts a rollback, giving the source `catch_up` to receive its missing revisions.
    async fn try_roll_back(
        &self,
        link: &Link,
        catch_up: Duration,
    ) -> Result<CutoverResult, MigrationError> {
        let sync = |_| async move {
            let (view, _) = self.task.state(Freshness::Any).await?;
            let last = view.keys().revision().get();
            let users = view.auth()?;
            drop(view);
            if !self.task.user_sync().is_auth_pushed(users) {
                return Err(MigrationError::UsersChanging);
            }
            self.task.reverse().wait_synced(last, catch_up).await?;
            link.head().await?;
            let remote = link.leases().await?;
            // A client may have been granted a full TTL just before the fence.
            link.renew(remote.clone()).await?;
            self.task.lease_sync().push_leases(link, remote).await?;
            self.task.reverse().push_compaction(link, last).await?;
            if link.head().await?.revision == last {
                Ok(last)
            } else {
                Err(MigrationError::Inconclusive)
            }
        };
        self.with_fence((Stage::FencedBack, Stage::Following), FENCE_MAX, sync).await
    }

    async fn verify_in_sync(&self, link: &Link) -> Result<(), MigrationError> {
        for _ in 0..COMPARISONS_MAX {
            if !self.task.standby.stage().is_following() {
                let confirmed = self.task.progress.borrow().reverse.confirmed;
                self.task.reverse().push_compaction(link, confirmed).await?;
            }
            if self.task.comparer().compare(link, None).await? == Verdict::Same {
                return Ok(());
            }
        }
        Err(MigrationError::Inconclusive)
    }

    /// Raises `fence`, runs `sync` and moves to stage `to`. `sync` receives the fence's stage
    /// version and returns the last revision of both sides. On failure, the supervisor lifts the
    /// fence.
    pub(super) async fn with_fence<F: Future<Output = Result<i64, MigrationError>>>(
        self,
        (fence, to): (Stage, Stage),
        limit: Duration,
        sync: impl FnOnce(u64) -> F,
    ) -> Result<CutoverResult, MigrationError> {
        let start = Instant::now();
        let version = self.task.state(Freshness::Any).await?.1.version;
        self.task
            .deps
            .set_stage(StageSet { version, to: fence.into(), ..Default::default() })
            .await?;
        let version = self.task.state(Freshness::Any).await?.1.version;
        let revision = timeout(limit, Box::pin(sync(version))).await;
        let revision = revision.map_err(|_| MigrationError::FenceTimeout(limit))??;
        let set = StageSet { version, to: to.into(), revision, leaves_raised: false };
        self.task.deps.set_stage(set).await?;
        let name = &self.task.standby.name;
        let waited = start.elapsed();
        match to {
            Stage::Moved => info!(name, revision, ?waited, "cut over from source cluster"),
            _ => info!(name, revision, ?waited, "rolled back to source cluster"),
        }
        Ok(CutoverResult { revision, waited })
    }
}
