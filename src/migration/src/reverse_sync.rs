//! Reverse sync: keeps the source in sync after cutover. Each local revision becomes one
//! transaction on the source, and so gets the same revision number.

mod batch_size;
mod oversized;
mod txns;

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

pub(super) use batch_size::{CHAIN_MAX, ROUND_MAX};
pub(super) use txns::{mod_revision_is, to_i64};

use self::batch_size::Pacer;
use super::{
    error::MigrationError,
    sync::{SyncTask, leases},
};
use orrery_proto::{
    connect::Stage,
    etcdserverpb::{CompactionRequest, TxnResponse},
};
use orrery_requests::Freshness;
use orrery_source_client::Link;
use orrery_state_machine::View;
use orrery_storage::{no_yield_if, off_thread};
use orrery_types::{LeaseId, Revision};

/// Time for which revisions are batched into a round, unless it fills sooner. A round's fixed cost
/// on the source, an fsync per member, equals that of about 10 revisions.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// Interval between polls of the source, and timeout of each wait for a new revision.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The outcome of a round.
#[derive(Default)]
struct RoundResult {
    /// Number of revisions created on the source.
    applied: usize,
    lacks_lease: bool,
    /// Set if a request exceeded the source's limits.
    too_large: Option<orrery_source_client::Error>,
}

/// Replicates local revisions to the source after the cutover.
#[derive(Clone, Copy)]
pub(crate) struct ReverseSync<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn reverse(&self) -> ReverseSync<'_> {
        ReverseSync { task: self }
    }
}

impl ReverseSync<'_> {
    pub(super) async fn reverse_sync(&self) -> Result<Infallible, MigrationError> {
        let id = self.task.deps.connections.borrow().standby.cluster_id;
        let link = self.task.source.link_preferring(id).await?;
        let header = link.head().await?;
        // Read after the source's revision: another leader may have synced more than is applied
        // locally.
        let (view, standby) = self.task.state(Freshness::Linearizable).await?;
        check_syncable(&view, header.revision)?;
        drop(view);
        if !link.is_verified() || header.revision != standby.moved_at {
            Box::pin(self.task.verifier().verify_after_cutover(&link, &header, &standby)).await?;
        }
        self.task.progress.send_modify(|p| (p.late.writes, p.late.is_checked) = (None, false));
        self.record_synced(header.revision);
        self.task.clear_error();
        tokio::select! {
            result = self.sync_loop(&link, header.revision) => result,
            result = self.push_loop(&link) => result,
            result = self.task.comparer().compare_loop(&link) => result,
            result = self.task.recorder().position_loop(&link) => result,
        }
    }

    /// Sends all revisions after `done` to the source.
    async fn sync_loop(&self, link: &Link, mut done: i64) -> Result<Infallible, MigrationError> {
        let mut pacer = Pacer::default();
        let mut start = Instant::now();
        loop {
            if self.task.wait_revision(done + 1, POLL_INTERVAL).await.is_err() {
                continue;
            }
            // Do not batch under a write fence: no more revisions come, and writes are waiting.
            if self.task.deps.connections.borrow().standby.stage() == Stage::Moved {
                let left = BATCH_DELAY.saturating_sub(start.elapsed());
                let _ = self.task.wait_revision(done + to_i64(pacer.round), left).await;
            }
            start = Instant::now();
            let (view, _) = self.task.state(Freshness::Any).await?;
            check_syncable(&view, done)?;
            let build = move || no_yield_if(true, || txns::next_round(&view, done, pacer));
            let round = off_thread(build).await?;
            self.fence_in_doubt(link, &round.deleted, done).await?;
            let sent = round.chains.len();
            let calls = round
                .chains
                .into_iter()
                .map(|chain| async move { Ok((link.call(chain.txn).await?, chain.last)) });
            let result = RoundResult::new(join_all(calls).await, done)?;
            done += to_i64(result.applied);
            match result.too_large {
                Some(_) if sent == 1 => {
                    self.grant_leases(link, round.leases).await?;
                    Box::pin(self.sync_oversized(link, done + 1)).await?;
                    (done, pacer) = (done + 1, Pacer::default());
                }
                Some(_) => pacer.on_too_large(sent),
                None if result.lacks_lease => self.grant_leases(link, round.leases).await?,
                None => pacer.on_round(sent, result.applied),
            }
            self.record_synced(done);
        }
    }

    fn record_synced(&self, revision: i64) {
        self.task.progress.send_modify(|p| {
            (p.reverse.synced, p.reverse.confirmed, p.reverse.common) =
                (Some(revision), revision, revision)
        });
    }

    async fn grant_leases(
        &self,
        link: &Link,
        ids: BTreeSet<LeaseId>,
    ) -> Result<(), MigrationError> {
        let (view, _) = self.task.state(Freshness::Any).await?;
        let mut grants = Vec::new();
        for id in ids {
            let ttl = view.lease(id)?.map_or(leases::EXPIRED_TTL_SECS, |l| l.ttl_secs);
            grants.push((id.get(), ttl));
        }
        Ok(leases::grant(link, grants).await?)
    }

    /// Pushes compactions and users to the source, and checks that it has no revisions of its own.
    async fn push_loop(&self, link: &Link) -> Result<Infallible, MigrationError> {
        loop {
            link.check_usable()?;
            let at = Instant::now();
            let revision = link.head().await?.revision;
            self.task.follower().record_poll(at, revision);
            let (view, _) = self.task.state(Freshness::Linearizable).await?;
            check_syncable(&view, revision)?;
            drop(view);
            // Never compact beyond the synced revision, which would hide direct writes.
            let confirmed = self.task.progress.borrow().reverse.confirmed;
            self.push_compaction(link, confirmed).await?;
            // Not fatal for revision sync. A rollback retries and reports the error.
            if let Err(err) = self.task.user_sync().push_users(link, false).await {
                debug!(trouble = %err, "failed to push users to source cluster");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Compacts the source to the local compact revision, unless that is above `revision`.
    pub(super) async fn push_compaction(
        self,
        link: &Link,
        revision: i64,
    ) -> Result<(), MigrationError> {
        let compact =
            self.task.state(Freshness::Any).await?.0.keys().compact_rev().map_or(0, Revision::get);
        if compact <= self.task.progress.borrow().reverse.pushed_compact || compact > revision {
            return Ok(());
        }
        match link.call(CompactionRequest { revision: compact, physical: false }).await {
            Err(error) if !error.is_compacted() => return Err(error.into()),
            Ok(_) | Err(_) => {
                self.task.progress.send_modify(|p| p.reverse.pushed_compact = compact)
            }
        }
        Ok(())
    }

    /// Waits until `revision` is synced to the source.
    pub(super) async fn wait_synced(
        self,
        revision: i64,
        limit: Duration,
    ) -> Result<(), MigrationError> {
        let mut progress = self.task.progress.subscribe();
        let synced =
            async { progress.wait_for(|p| p.reverse.synced >= Some(revision)).await.is_ok() };
        timeout(limit, synced).await.map(drop).map_err(|_| self.task.lag_error("the source", limit))
    }
}

/// Checks that a source at `revision` can be caught up from the local history.
fn check_syncable(view: &View, revision: i64) -> Result<(), MigrationError> {
    let head = view.keys().revision().get();
    let compact = view.keys().compact_rev().map_or(0, Revision::get);
    if revision > head {
        return Err(diverged_at(head + 1));
    }
    if revision < compact {
        let msg = format!("it is at revision {revision}, and later ones are compacted here");
        return Err(MigrationError::Diverged(msg));
    }
    Ok(())
}

fn diverged_at(from: i64) -> MigrationError {
    MigrationError::Diverged(format!(
        "it has revisions of its own, from {from} on at the latest: a client has written there, \
         or a lease has expired there"
    ))
}

impl RoundResult {
    /// Summarizes a round that started after revision `before`. Each response is paired with the
    /// last revision of its chain.
    fn new(
        responses: Vec<Result<(TxnResponse, i64), orrery_source_client::Error>>,
        before: i64,
    ) -> Result<RoundResult, MigrationError> {
        let mut result = RoundResult::default();
        let mut newest = before;
        for resp in responses {
            match resp {
                Err(error) if error.is_lease_not_found() => result.lacks_lease = true,
                Err(error) if error.exceeds_limits() => result.too_large = Some(error),
                Err(error) => return Err(error.into()),
                Ok((resp, last)) => {
                    let actual = resp.header.unwrap_or_default().revision;
                    match txns::applied_revision(&resp, last) {
                        Some(due) if due != actual => return Err(diverged_at(due)),
                        Some(_) => result.applied += 1,
                        None => {}
                    }
                    newest = newest.max(actual);
                }
            }
        }
        // A previous leader's round may have got there first, so force a comparison.
        let is_stuck = result.applied == 0 && !result.lacks_lease && result.too_large.is_none();
        if is_stuck || newest != before + to_i64(result.applied) {
            return Err(MigrationError::Inconclusive);
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::etcdserverpb::ResponseHeader;

    /// Evaluates a round after revision 10. Each pair is the revision that a chain created, if any,
    /// and the revision in its response header.
    fn evaluate(responses: &[(Option<i64>, i64)]) -> Result<usize, MigrationError> {
        let resp = |&(applied, revision): &(Option<i64>, i64)| {
            let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
            let resp = TxnResponse { header, succeeded: applied.is_some(), ..Default::default() };
            Ok((resp, applied.unwrap_or(99)))
        };
        RoundResult::new(responses.iter().map(resp).collect(), 10).map(|result| result.applied)
    }

    #[test]
    fn round_must_account_for_all_new_revisions() {
        assert!(matches!(evaluate(&[(Some(12), 12), (None, 10), (Some(11), 11)]), Ok(2)));
        let result = evaluate(&[(Some(11), 11), (Some(12), 13)]);
        assert!(matches!(result, Err(MigrationError::Diverged(_))));
        assert!(matches!(evaluate(&[(Some(12), 12)]), Err(MigrationError::Inconclusive)));
        let result = evaluate(&[(Some(11), 11), (None, 12)]);
        assert!(matches!(result, Err(MigrationError::Inconclusive)));
        assert!(matches!(evaluate(&[(None, 10)]), Err(MigrationError::Inconclusive)));
    }
}
