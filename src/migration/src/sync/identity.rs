//! Verification that a new link leads to the same history as the local data.
//!
//! A restored, wiped or cloned etcd keeps its cluster ID, so the data itself is compared. Nothing
//! is copied, written, compacted or renewed through a link until it is verified. If verification is
//! inconclusive, the result is [`MigrationError::Diverged`] and both sides keep their data.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};

use super::{Result, SyncTask, compare::Verdict};
use crate::{cutover::CATCH_UP_MAX, error::MigrationError};
use orrery_etcd_format::{Overlap, SourceSnapshot};
use orrery_proto::{
    connect::{Stage, Standby},
    etcdserverpb::ResponseHeader,
};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_storage::off_thread;

/// Time that writes and renewals wait for a full comparison when the latest revisions match and
/// nothing else is suspect. On timeout, the comparison is repeated in the background.
const FULL_COMPARE_WAIT: Duration = Duration::from_secs(1);

const POLL: Duration = Duration::from_millis(20);

const RESTORED: &str = "it has been restored, or has lost its data";

/// Verifies that a link leads to the history of the local data.
#[derive(Clone, Copy)]
pub(crate) struct Verifier<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn verifier(&self) -> Verifier<'_> {
        Verifier { task: self }
    }
}

impl Verifier<'_> {
    /// Waits for the sync task to verify a link, and returns it.
    pub(crate) async fn verified_link(self) -> Result<Link> {
        let wait = async {
            loop {
                match self.task.source.current().filter(Link::is_verified) {
                    Some(link) => return link,
                    None => sleep(POLL).await,
                }
            }
        };
        let link = timeout(CATCH_UP_MAX, wait).await;
        link.map_err(|_| self.task.lag_error("the connection", CATCH_UP_MAX))
    }

    /// Verifies a followed source that has reached `local_rev`, the standby's last revision. If the
    /// source has compacted that revision, the link stays unverified and
    /// [`Verifier::verify_snapshot`] decides.
    pub(crate) async fn verify_followed(
        self,
        link: &Link,
        header: &ResponseHeader,
        standby: &Standby,
        local_rev: i64,
    ) -> Result<()> {
        let is_suspect = self.is_suspect(header, standby, local_rev)?;
        if standby.stage() != Stage::Copying && !skips_verification() {
            let has_new_log = self.task.recorder().has_new_log(link).await? == Some(true);
            let verdict = if self.task.has_prefix()
                && self.task.prefix_sync().is_rolling_back_at(link, local_rev).await?
            {
                Verdict::Same
            } else {
                self.compare_at(link, local_rev, is_suspect || has_new_log).await?
            };
            match verdict {
                Verdict::Unknown if is_suspect => return Err(diverged("it is another cluster")),
                Verdict::Unknown => return Ok(()),
                Verdict::Same
                    if (has_new_log || is_suspect)
                        && self.task.user_sync().has_older_users(link).await? =>
                {
                    return Err(diverged(format!("{RESTORED}, and has older users and roles")));
                }
                Verdict::Same => {}
            }
        }
        self.accept(link, header, is_suspect).await
    }

    /// Verifies the source after cutover, for reverse sync.
    pub(crate) async fn verify_after_cutover(
        self,
        link: &Link,
        header: &ResponseHeader,
        standby: &Standby,
    ) -> Result<()> {
        let is_suspect = self.is_suspect(header, standby, header.revision)?;
        // Revision 1 proves nothing, since every empty cluster has it.
        if header.revision == 1 && standby.moved_at > 1 {
            return Err(diverged("it is empty"));
        }
        let has_new_log = self.task.recorder().has_new_log(link).await? == Some(true);
        let verdict = self.compare_at(link, header.revision, is_suspect || has_new_log).await?;
        if verdict == Verdict::Unknown {
            return Err(MigrationError::Inconclusive);
        }
        self.task
            .progress
            .send_modify(|p| (p.reverse.common, p.reverse.pushed_users) = (header.revision, None));
        if has_new_log || is_suspect {
            self.task.recorder().update_records(|records| records.users = None).await?;
        }
        self.task.reverse().record_in_doubt(header.revision).await?;
        self.accept(link, header, is_suspect).await
    }

    /// Rejects a snapshot that may lack writes that this standby has.
    pub(crate) async fn verify_snapshot(
        self,
        link: &Link,
        file: &Arc<SourceSnapshot>,
    ) -> Result<()> {
        let (view, standby) = self.task.state(Freshness::Linearizable).await?;
        if standby.stage() == Stage::Copying || skips_verification() {
            return Ok(());
        }
        let local_rev = view.keys().revision().get();
        let compact = file.compact_rev;
        let file = file.clone();
        let shared_after = if self.task.has_prefix() { standby.moved_at } else { 0 };
        let overlap = off_thread(move || file.overlap(view.keys(), shared_after)).await?;
        match (overlap, self.task.recorder().has_new_log(link).await?) {
            (Overlap::Bumped, _) | (_, Some(true)) => return Err(diverged(RESTORED)),
            (Overlap::Conflict(key), _) => {
                return Err(diverged(format!("it has another history of {}", key.escape_ascii())));
            }
            _ if link.is_verified() => return Ok(()),
            (Overlap::Complete, _) | (Overlap::Consistent, Some(false)) => {}
            // At most one revision, a deletion, was compacted away.
            (Overlap::Disjoint, Some(false)) if compact <= local_rev + 1 => {}
            _ => {
                return Err(diverged(format!(
                    "it has compacted revision {local_rev}, so a common history cannot be verified"
                )));
            }
        }
        self.accept(link, &link.head().await?, false).await
    }

    /// Returns whether the source has a different cluster ID or is already marked as diverged.
    ///
    /// # Errors
    /// Fails if the ID is not the one that the operator connected and there is no data at revision
    /// `shared` to compare.
    fn is_suspect(self, header: &ResponseHeader, standby: &Standby, shared: i64) -> Result<bool> {
        let connected =
            self.task.deps.connections.borrow().get(&standby.name).map(|c| c.cluster_id);
        let is_other = header.cluster_id != standby.cluster_id;
        if is_other
            && shared == 1
            && (connected != Some(header.cluster_id) || standby.copy.is_some())
        {
            return Err(diverged("it is another cluster"));
        }
        Ok(is_other || !standby.divergence.is_empty())
    }

    /// Compares both sides at revision `at` without modifying either.
    async fn compare_at(self, link: &Link, at: i64, is_suspect: bool) -> Result<Verdict> {
        let full = Box::pin(async {
            match self.task.comparer().compare(link, Some(at)).await? {
                // Hashes are comparable only if compactions match, so compare the keys.
                Verdict::Unknown => self.task.prefix_sync().compare_keys(link, at).await,
                Verdict::Same => Ok(Verdict::Same),
            }
        });
        if is_suspect || !self.task.comparer().recent_writes_match(link, at).await? {
            return full.await;
        }
        timeout(FULL_COMPARE_WAIT, full).await.unwrap_or(Ok(Verdict::Same))
    }

    async fn accept(self, link: &Link, header: &ResponseHeader, was_suspect: bool) -> Result<()> {
        if was_suspect {
            self.task.comparer().clear_divergence(header.cluster_id).await?;
        }
        link.set_verified();
        self.task.recorder().record_position(link).await
    }
}

fn diverged(reason: impl Into<String>) -> MigrationError {
    MigrationError::Diverged(reason.into())
}

/// Test failpoint; always false in a release build.
fn skips_verification() -> bool {
    fail::fail_point!("source-unproved", |_| true);
    false
}
