//! Verification that a new link leads to the same history as the local data.
//!
//! A restored, wiped or cloned etcd keeps its cluster ID, so the data itself is compared. Nothing
//! is copied, written, compacted or renewed through a link until it is verified. If verification is
//! inconclusive, the result is [`MigrationError::Diverged`] and both sides keep their data.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};

use super::{Duty, compare::Verdict};
use crate::{
    etcd_format::{Overlap, Received},
    node::{
        Freshness,
        migration::{cutover::CATCH_UP_MAX, error::Trouble},
    },
    source_client::Link,
    storage::off_thread,
};
use base::proto::{
    connect::{Stage, Standby},
    etcdserverpb::ResponseHeader,
};

/// Time that writes and renewals wait for a full comparison when the latest revisions match and
/// nothing else is suspect. On timeout, the comparison is repeated in the background.
const WHOLE_COMPARISON_WAIT: Duration = Duration::from_secs(1);

const POLL: Duration = Duration::from_millis(20);

const RESTORED: &str = "it has been restored, or has lost its data";

impl Duty {
    /// Waits for the sync task to verify a link, and returns it.
    pub(crate) async fn verified_link(&self) -> Result<Link, Trouble> {
        let found = async {
            loop {
                match self.source.current().filter(Link::is_verified) {
                    Some(link) => return link,
                    None => sleep(POLL).await,
                }
            }
        };
        timeout(CATCH_UP_MAX, found).await.map_err(|_| self.behind("the connection", CATCH_UP_MAX))
    }

    /// Verifies a followed source that has reached `local_rev`, the standby's last revision. If the
    /// source has compacted that revision, the link stays unverified and
    /// [`SyncTask::verify_snapshot`] decides.
    pub(crate) async fn verify_followed(
        &self,
        link: &Link,
        there: &ResponseHeader,
        standby: &Standby,
        ours: i64,
    ) -> Result<(), Trouble> {
        let is_doubted = self.is_doubted(there, standby, ours)?;
        if standby.stage() != Stage::Copying && !is_trusting() {
            let has_new_log = self.has_new_log(link).await? == Some(true);
            let verdict = match self.has_prefix() && self.is_rolling_back_at(link, ours).await? {
                true => Verdict::Same,
                false => self.compare_at(link, ours, is_doubted || has_new_log).await?,
            };
            match verdict {
                Verdict::Unknown if is_doubted => return Err(apart("it is another cluster")),
                Verdict::Unknown => return Ok(()),
                Verdict::Same
                    if (has_new_log || is_doubted) && self.has_older_users(link).await? =>
                {
                    return Err(apart(format!("{RESTORED}, and has older users and roles")));
                }
                Verdict::Same => {}
            }
        }
        self.accept(link, there, is_doubted).await
    }

    /// Verifies the source after cutover, for reverse sync.
    pub(crate) async fn verify_replayed(
        &self,
        link: &Link,
        there: &ResponseHeader,
        standby: &Standby,
    ) -> Result<(), Trouble> {
        let is_doubted = self.is_doubted(there, standby, there.revision)?;
        // Revision 1 proves nothing, since every empty cluster has it.
        if there.revision == 1 && standby.moved_at > 1 {
            return Err(apart("it is empty"));
        }
        let has_new_log = self.has_new_log(link).await? == Some(true);
        if self.compare_at(link, there.revision, is_doubted || has_new_log).await?
            == Verdict::Unknown
        {
            return Err(Trouble::Uncompared);
        }
        self.progress.send_modify(|it| (it.common, it.users_there) = (there.revision, None));
        if has_new_log || is_doubted {
            self.change_notes(|notes| notes.users = None).await?;
        }
        self.note_unanswered(there.revision).await?;
        self.accept(link, there, is_doubted).await
    }

    /// Rejects a snapshot that may lack writes that this standby has.
    pub(crate) async fn verify_snapshot(
        &self,
        link: &Link,
        file: &Arc<Received>,
    ) -> Result<(), Trouble> {
        let (view, standby) = self.now(Freshness::Linearizable).await?;
        if standby.stage() == Stage::Copying || is_trusting() {
            return Ok(());
        }
        let (ours, floor, file) = (view.keys().revision().get(), file.floor, file.clone());
        let shared_after = if self.has_prefix() { standby.moved_at } else { 0 };
        let overlap = off_thread(move || file.overlap(view.keys(), shared_after)).await?;
        match (overlap, self.has_new_log(link).await?) {
            (Overlap::Bumped, _) | (_, Some(true)) => return Err(apart(RESTORED)),
            (Overlap::Conflict(key), _) => {
                return Err(apart(format!("it has another history of {}", key.escape_ascii())));
            }
            _ if link.is_verified() => return Ok(()),
            (Overlap::Complete, _) | (Overlap::Consistent, Some(false)) => {}
            // At most one revision, a deletion, was compacted away.
            (Overlap::Nothing, Some(false)) if floor <= ours + 1 => {}
            _ => {
                return Err(apart(format!(
                    "it has compacted revision {ours}, so a common history cannot be verified"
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
    fn is_doubted(
        &self,
        there: &ResponseHeader,
        standby: &Standby,
        shared: i64,
    ) -> Result<bool, Trouble> {
        let connected =
            self.parts.connections.borrow().named(&standby.name).map(|it| it.cluster_id);
        let is_other = there.cluster_id != standby.cluster_id;
        if is_other
            && shared == 1
            && (connected != Some(there.cluster_id) || standby.copy.is_some())
        {
            return Err(apart("it is another cluster"));
        }
        Ok(is_other || !standby.apart.is_empty())
    }

    /// Compares both sides at revision `at` without modifying either.
    async fn compare_at(&self, link: &Link, at: i64, is_doubted: bool) -> Result<Verdict, Trouble> {
        let whole = Box::pin(async {
            match self.compare(link, Some(at)).await? {
                // Hashes are comparable only if compactions match, so compare the keys.
                Verdict::Unknown => self.compare_keys(link, at).await,
                Verdict::Same => Ok(Verdict::Same),
            }
        });
        if is_doubted || !self.has_same_last_writes(link, at).await? {
            return whole.await;
        }
        timeout(WHOLE_COMPARISON_WAIT, whole).await.unwrap_or(Ok(Verdict::Same))
    }

    async fn accept(
        &self,
        link: &Link,
        there: &ResponseHeader,
        was_doubted: bool,
    ) -> Result<(), Trouble> {
        if was_doubted {
            self.recognised(there.cluster_id).await?;
        }
        link.set_verified();
        self.note_position(link).await
    }
}

fn apart(why: impl Into<String>) -> Trouble {
    Trouble::Apart(why.into())
}

/// Test failpoint; always false in a release build.
fn is_trusting() -> bool {
    fail::fail_point!("source-unproved", |_| true);
    false
}
