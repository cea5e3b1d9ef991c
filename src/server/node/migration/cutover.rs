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

use self::fences::Fences;
use super::{
    Parts,
    error::Trouble,
    sync::{Duty, compare::Verdict},
};
use crate::{node::Freshness, source_client::Link};
use base::proto::{
    command::command::Operation,
    connect::{Stage, StageSet},
    peer::Passed,
};

/// Maximum time for which writes are paused. Well below their request timeout.
const FENCE_MAX: Duration = Duration::from_secs(4);

/// Timeout for a member to drain its forwarded writes.
const DRAIN_MAX: Duration = Duration::from_millis(1500);

/// Timeout for the following side to catch up before a cutover or rollback.
pub(super) const CATCH_UP_MAX: Duration = Duration::from_secs(10);

/// While the source lags, a rollback alternates short fences with brief gaps. A gap admits the
/// waiting writes but few others, since clients catching up would undo the source's progress.
const SHORT_FENCE: Duration = Duration::from_millis(500);
const BETWEEN_FENCES: Duration = Duration::from_millis(50);

/// Attempts at a comparison, which a concurrent compaction can make inconclusive.
const COMPARISONS_MAX: usize = 3;

/// Retry delay while a lease is expiring on the source.
const SETTLING: Duration = Duration::from_millis(10);

/// The result of a completed cutover or rollback.
pub(super) struct Switched {
    /// The last revision written by the previous side.
    pub(super) revision: i64,
    pub(super) waited: Duration,
}

impl Parts {
    pub(super) async fn set_stage(&self, set: StageSet) -> Result<(), Trouble> {
        self.proposer.command(Operation::StageSet(set)).await?;
        Ok(())
    }

    /// Aborts any cutover or rollback in progress. The caller must hold the stage lock.
    pub(super) async fn lift_fence(&self) -> Result<(), Trouble> {
        let standby = self.connections.borrow().standby.clone();
        if let Some(to) = standby.stage().unfenced() {
            let set = StageSet { version: standby.version, to: to.into(), ..Default::default() };
            self.set_stage(set).await?;
            warn!(name = standby.name, "aborted cutover or rollback; lifted write fence");
        }
        Ok(())
    }
}

impl Duty {
    /// Runs the slow checks for a cutover. Returns the revision up to which direct writes are ruled
    /// out.
    pub(super) async fn check_cutover(&self, link: &Link, quiet: Duration) -> Result<i64, Trouble> {
        let there = link.head().await?;
        self.reach_term(&there).await?;
        self.reach(there.revision, CATCH_UP_MAX).await?;
        self.require_same(link).await?;
        if self.has_same_users(link).await? != Some(true) {
            self.copy_users(link).await?;
        }
        self.refuse_large_values().await?;
        let after = self.revision_ago(quiet).await?;
        let last = self.head();
        let known =
            self.passed(Passed { version: 0, after, wants_renewals: false }, DRAIN_MAX).await;
        let leases = link.leases().await?.into_iter().collect();
        self.refuse_compacted(after, &known, quiet).await?;
        self.refuse_strangers((after, last), known, leases).await?;
        self.refuse_renewals(link, quiet).await?;
        Ok(last)
    }

    /// Performs the cutover. `checked` is the result of [`SyncTask::check_cutover`].
    pub(super) async fn cut_over(&self, link: &Link, checked: i64) -> Result<Switched, Trouble> {
        let level = |version| async move {
            let known = self
                .passed(Passed { version, after: checked, wants_renewals: false }, DRAIN_MAX)
                .await;
            let (last, leases) = loop {
                let before = link.head().await?.revision;
                let leases = self.find_last_leases(link, known.silent.is_none()).await?;
                let (last, users) = tokio::join!(link.head(), self.has_same_users(link));
                if users? == Some(false) {
                    return Err(Trouble::UsersChange);
                }
                let last = last?;
                self.check_term(&last)?;
                match (last.revision, leases) {
                    (last, Some(leases)) if last == before || self.has_prefix() => {
                        break (last, leases);
                    }
                    _ => sleep(SETTLING).await,
                }
            };
            self.reach(last, FENCE_MAX).await?;
            self.refuse_strangers((checked, last), known, leases.ids.clone()).await?;
            self.take_leases(leases).await?;
            Ok(last)
        };
        self.switch((Stage::Fenced, Stage::Moved), FENCE_MAX, level).await
    }

    /// Runs the slow checks for a rollback.
    pub(super) async fn check_rollback(&self, link: &Link, force: bool) -> Result<(), Trouble> {
        self.until_replayed(self.head(), CATCH_UP_MAX).await?;
        if !force {
            self.refuse_shorter_leases(link).await?;
        }
        self.require_same(link).await?;
        // Must be last, because the caller ignores its conflict error under `force`.
        self.push_users(link, false).await
    }

    pub(super) async fn roll_back(&self, link: &Link) -> Result<Switched, Trouble> {
        let mut fences = Fences::default();
        loop {
            match self.roll_back_within(link, SHORT_FENCE).await {
                Err(Trouble::Behind(..)) => {}
                done => return done,
            }
            let lag = self.head() - self.progress.borrow().confirmed;
            self.parts.lift_fence().await?;
            sleep(BETWEEN_FENCES).await;
            if !fences.go_on(lag) {
                return self.roll_back_within(link, FENCE_MAX).await;
            }
        }
    }

    /// Attempts a rollback, giving the source `catch_up` to receive its missing revisions.
    async fn roll_back_within(
        &self,
        link: &Link,
        catching_up: Duration,
    ) -> Result<Switched, Trouble> {
        let level = |_| async move {
            let (view, _) = self.now(Freshness::Any).await?;
            let (last, users) = (view.keys().revision().get(), view.auth()?);
            drop(view);
            if !self.are_pushed(users) {
                return Err(Trouble::UsersChange);
            }
            self.until_replayed(last, catching_up).await?;
            link.head().await?;
            let there = link.leases().await?;
            // A client may have been granted a full TTL just before the fence.
            link.renew(there.clone()).await?;
            self.push_leases(link, there).await?;
            self.push_floor(link, last).await?;
            match link.head().await?.revision == last {
                true => Ok(last),
                false => Err(Trouble::Uncompared),
            }
        };
        self.switch((Stage::FencedBack, Stage::Following), FENCE_MAX, level).await
    }

    async fn require_same(&self, link: &Link) -> Result<(), Trouble> {
        for _ in 0..COMPARISONS_MAX {
            if !self.begun.stage().follows() {
                let confirmed = self.progress.borrow().confirmed;
                self.push_floor(link, confirmed).await?;
            }
            if self.compare(link, None).await? == Verdict::Same {
                return Ok(());
            }
        }
        Err(Trouble::Uncompared)
    }

    /// Raises `fence`, runs `sync` and moves to stage `to`. `sync` receives the fence's stage
    /// version and returns the last revision of both sides. On failure, the supervisor lifts the
    /// fence.
    pub(super) async fn switch<F: Future<Output = Result<i64, Trouble>>>(
        &self,
        (fence, to): (Stage, Stage),
        limit: Duration,
        level: impl FnOnce(u64) -> F,
    ) -> Result<Switched, Trouble> {
        let begun = Instant::now();
        let version = self.now(Freshness::Any).await?.1.version;
        self.parts.set_stage(StageSet { version, to: fence.into(), ..Default::default() }).await?;
        let version = self.now(Freshness::Any).await?.1.version;
        let revision = timeout(limit, Box::pin(level(version))).await;
        let revision = revision.map_err(|_| Trouble::Slow(limit))??;
        let set = StageSet { version, to: to.into(), revision, leaves_raised: false };
        self.parts.set_stage(set).await?;
        let (name, waited) = (&self.begun.name, begun.elapsed());
        match to {
            Stage::Moved => info!(name, revision, ?waited, "cut over from source cluster"),
            _ => info!(name, revision, ?waited, "rolled back to source cluster"),
        }
        Ok(Switched { revision, waited })
    }
}
