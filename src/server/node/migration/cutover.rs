//! Changing the side that takes the writes.
//!
//! All that takes long is checked first. Then comes the fence: writes wait until both sides have
//! the same last revision and leases, and one command changes sides. If anything fails behind the
//! fence, it is lifted, by this leader or the next, and writes go where they went before.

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

/// How long writes may wait. Well below the time after which they would fail.
const FENCE_MAX: Duration = Duration::from_secs(4);

/// How long a member may take to end the writes that it has passed on.
const DRAIN_MAX: Duration = Duration::from_millis(1500);

/// How long the side that follows may take to catch up before a switch.
pub(super) const CATCH_UP_MAX: Duration = Duration::from_secs(10);

/// How long a rollback lets writes wait for a source that is behind, and then lets them go on
/// before it tries again. That is enough for those that have waited, and for few others: clients
/// that make up for lost time would undo what the source has gained.
const SHORT_FENCE: Duration = Duration::from_millis(500);
const BETWEEN_FENCES: Duration = Duration::from_millis(50);

/// Comparisons that may come to no verdict: a compaction has come in between.
const COMPARISONS_MAX: usize = 3;

/// Pause while a lease is ending at the source.
const SETTLING: Duration = Duration::from_millis(10);

/// A switch that has happened.
pub(super) struct Switched {
    /// The last revision that the other side has made.
    pub(super) revision: i64,
    pub(super) waited: Duration,
}

impl Parts {
    pub(super) async fn set_stage(&self, set: StageSet) -> Result<(), Trouble> {
        self.proposer.command(Operation::StageSet(set)).await?;
        Ok(())
    }

    /// Gives a switch up, if one is under way. Only for whoever holds the lock for switching.
    pub(super) async fn lift_fence(&self) -> Result<(), Trouble> {
        let standby = self.connections.borrow().standby.clone();
        if let Some(to) = standby.stage().unfenced() {
            let set = StageSet { version: standby.version, to: to.into(), ..Default::default() };
            self.set_stage(set).await?;
            warn!(name = standby.name, "gave up a switch; writes go where they went before");
        }
        Ok(())
    }
}

impl Duty {
    /// Whether a cutover could happen now. Returns the last revision that is known to have come
    /// through this cluster.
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

    /// `checked` is what [`Duty::check_cutover`] has returned.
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

    /// Whether a rollback could happen now.
    pub(super) async fn check_rollback(&self, link: &Link, force: bool) -> Result<(), Trouble> {
        self.until_replayed(self.head(), CATCH_UP_MAX).await?;
        if !force {
            self.refuse_shorter_leases(link).await?;
        }
        self.require_same(link).await?;
        // Last, since `force` passes over its refusal.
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

    /// `catching_up` is how long the source may take for the revisions that it lacks.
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
            // A holder may have been told the full time just before the fence.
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

    /// `level` is given the version of the fence, and returns the last revision of both sides. A
    /// fence that is left is lifted by whoever keeps the posts.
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
            Stage::Moved => info!(name, revision, ?waited, "took over from a connected cluster"),
            _ => info!(name, revision, ?waited, "gave the writes back to a connected cluster"),
        }
        Ok(Switched { revision, waited })
    }
}
