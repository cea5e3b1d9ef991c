//! Following the source: revisions arrive through a watch on all keys, and all other state is
//! polled.

use std::{
    collections::{HashMap, HashSet},
    convert::Infallible,
    time::Duration,
};

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::time::{Instant, sleep};

use super::{Result, SyncTask, leases, pace};
use crate::error::MigrationError;
use orrery_proto::{
    connect::{MirroredLease, MirroredRevision, Stage, mirror::Change},
    etcdserverpb::WatchResponse,
};
use orrery_requests::Freshness;
use orrery_source_client::{Link, SourceWatch};
use orrery_types::{LeaseId, Revision};

/// Interval between polls of the source.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Retention of polled source revisions.
pub(crate) const POLL_HISTORY: Duration = Duration::from_secs(3600);

/// Revisions per proposal batch.
const BATCH_REVISIONS: usize = 256;

/// Number of watch responses to read ahead, each up to 2 MB.
const READ_AHEAD: usize = 64;

/// Maximum size of a revision in one command. A larger one is copied through a snapshot.
const REVISION_BYTES_MAX: usize = 32 << 20;

/// Consecutive snapshot copies after which the source is assumed to compact faster than it can be
/// copied.
pub(crate) const COPIES_MAX: u32 = 3;

/// Delay before each copy beyond `COPIES_MAX`.
const COPY_RETRY: Duration = Duration::from_secs(10);

/// Reassembles revisions from possibly fragmented watch responses.
#[derive(Default)]
struct RevisionAssembler {
    complete: Vec<MirroredRevision>,
    /// The last revision, if more fragments of it may follow.
    partial: Option<MirroredRevision>,
}

/// Replicates the source's revisions until the cutover.
#[derive(Clone, Copy)]
pub(crate) struct Follower<'a> {
    pub(crate) task: &'a SyncTask,
}

impl SyncTask {
    pub(crate) fn follower(&self) -> Follower<'_> {
        Follower { task: self }
    }
}

impl Follower<'_> {
    pub(crate) async fn follow(&self) -> Result<Infallible> {
        let (view, standby) = self.task.state(Freshness::Linearizable).await?;
        let link = self.task.source.link_preferring(standby.cluster_id).await?;
        let local_rev = view.keys().revision().get();
        let header = link.head().await?;
        drop(view);
        if header.revision < local_rev {
            let source_rev = header.revision;
            return Err(MigrationError::Diverged(format!(
                "its revision has gone back from {local_rev} to {source_rev}"
            )));
        }
        if !link.is_verified() {
            if header.revision > local_rev {
                self.task.deps.raft.clock().suspend(true);
            }
            Box::pin(self.task.verifier().verify_followed(&link, &header, &standby, local_rev))
                .await?;
        }
        self.task.cutover().reach_term(&header).await?;
        let mut needs_copy =
            standby.stage() == Stage::Copying || standby.copy.is_some() || !link.is_verified();
        loop {
            if needs_copy {
                self.task.deps.raft.clock().suspend(true);
                Box::pin(self.task.copier().copy(&link)).await?;
            }
            let Err(err) = tokio::select! {
                result = self.tail(&link) => result,
                result = self.poll_loop(&link) => result,
                result = self.pull_loop(&link) => result,
                result = self.task.comparer().compare_loop(&link) => result,
                result = self.task.recorder().position_loop(&link) => result,
                result = self.task.limit_check().scan_limits() => result,
            };
            needs_copy = matches!(err, MigrationError::Gap);
            if !needs_copy {
                return Err(err);
            }
            if self.task.progress.borrow().copy.attempts >= COPIES_MAX {
                sleep(COPY_RETRY).await;
            }
        }
    }

    async fn tail(&self, link: &Link) -> Result<Infallible> {
        let mut last = self.task.head();
        let mut events = link.watch(orrery_source_client::watch_all(last + 1)).await?;
        let mut revisions = RevisionAssembler::default();
        loop {
            revisions.read(&mut events).await?;
            let mut complete = std::mem::take(&mut revisions.complete);
            // etcd 3.4 silently skips a deletion at its compact revision.
            if complete.first().is_some_and(|first| first.revision > last + 1) {
                return Err(MigrationError::Gap);
            }
            if self.task.has_prefix() {
                retain_prefix(&mut complete, &self.task.standby.prefix, &mut last);
            }
            last = complete.last().map_or(last, |newest| newest.revision);
            self.task.limit_check().observe_limits(&complete);
            let deleted = complete.iter().flat_map(|rev| &rev.changes).filter(|kv| kv.version == 0);
            let deleted = deleted.map(|kv| kv.key.clone()).collect();
            self.task.reverse().fence_in_doubt(link, &deleted, last).await?;
            let fitting = complete.iter().take_while(|revision| fits_command(revision)).count();
            let has_gap = complete.drain(fitting..).next().is_some();
            self.add_leases(link, &mut complete).await?;
            let mut changes = complete.into_iter().map(Change::Revision).peekable();
            while changes.peek().is_some() {
                self.task.mirror_in_order(changes.by_ref().take(BATCH_REVISIONS).collect()).await?;
            }
            if has_gap {
                return Err(MigrationError::Gap);
            }
        }
    }

    /// Attaches leases to the revisions that use them. A key copied without its lease would never
    /// expire if the source were lost.
    async fn add_leases(&self, link: &Link, revisions: &mut [MirroredRevision]) -> Result<()> {
        let lease_ids = |revision: &MirroredRevision| -> HashSet<LeaseId> {
            revision.changes.iter().filter_map(|kv| LeaseId::from_wire(kv.lease)).collect()
        };
        let ids: HashSet<LeaseId> = revisions.iter().flat_map(lease_ids).collect();
        if ids.is_empty() {
            return Ok(());
        }
        let (view, _) = self.task.state(Freshness::Any).await?;
        let mut ttls = HashMap::new();
        let mut unknown = Vec::new();
        for id in ids {
            match view.lease(id)? {
                Some(lease) => drop(ttls.insert(id.get(), lease.ttl_secs)),
                None => unknown.push(id.get()),
            }
        }
        let fetched = leases::fetch_ttls(link, stream::iter(unknown).boxed());
        let fetched: Vec<_> = fetched.try_collect().await?;
        ttls.extend(fetched.into_iter().map(|resp| (resp.id, resp.granted_ttl)));
        for revision in revisions {
            let lease = |id: LeaseId| {
                // If the lease has since expired on the source, its keys are about to be deleted.
                let ttl_secs = ttls.get(&id.get()).copied().unwrap_or_default();
                MirroredLease { id: id.get(), ttl_secs, remaining_secs: 0 }
            };
            revision.leases = lease_ids(revision).into_iter().map(lease).collect();
        }
        Ok(())
    }

    /// Polls the source's revision and mirrors its compact revision. Also detects a link that has
    /// failed silently.
    async fn poll_loop(&self, link: &Link) -> Result<Infallible> {
        loop {
            link.check_usable()?;
            let at = Instant::now();
            let header = link.head().await?;
            let revision = header.revision;
            self.record_poll(at, revision);
            self.task.cutover().reach_term(&header).await?;
            let compact = self.task.state(Freshness::Any).await?.0.keys().compact_rev();
            let compact = compact
                .map_or(0, Revision::get)
                .max(self.task.recorder().records().fence_floor)
                .max(1);
            let compact = link.compact_rev_above(compact).await?;
            if let Some(compact) = compact.filter(|compact| *compact <= self.task.head()) {
                self.task.mirror(Change::Floor(compact)).await?;
            }
            let before = self.task.head();
            if before >= revision {
                self.task.deps.raft.clock().suspend(false);
            }
            sleep(POLL_INTERVAL).await;
            // The watch may have skipped a deletion at the compact revision, with no later revision
            // to reveal the gap.
            if compact == Some(before + 1)
                && self.task.wait_revision(before + 1, POLL_INTERVAL * 10).await.is_err()
            {
                return Err(MigrationError::Gap);
            }
            self.task.deps.raft.clock().suspend(self.task.head() < revision);
            if self.task.head() >= revision {
                self.task.clear_error();
                self.task.progress.send_modify(|progress| progress.copy.attempts = 0);
            }
        }
    }

    async fn pull_loop(&self, link: &Link) -> Result<Infallible> {
        self.task.lease_sync().reset_ttls().await?;
        loop {
            // Excluded from pacing, since it is slow only when it downloads a snapshot.
            self.task.user_sync().pull_users(link).await?;
            let start = Instant::now();
            self.task.lease_sync().pull_leases(link).await?;
            pace(start, POLL_INTERVAL).await;
        }
    }

    pub(crate) fn record_poll(self, at: Instant, revision: i64) {
        self.task.progress.send_modify(|progress| {
            progress.polls.push_back((at, revision));
            while progress.polls.get(1).is_some_and(|(at, _)| at.elapsed() > POLL_HISTORY) {
                progress.polls.pop_front();
            }
        });
    }
}

impl RevisionAssembler {
    /// Waits for a response, then also consumes those that are ready.
    async fn read(&mut self, events: &mut SourceWatch) -> Result<()> {
        self.add(events.next().await?)?;
        for _ in 1..READ_AHEAD {
            let Some(response) = events.next().now_or_never() else { break };
            self.add(response?)?;
        }
        Ok(())
    }

    fn add(&mut self, response: WatchResponse) -> Result<()> {
        if response.compact_revision != 0 {
            return Err(MigrationError::Gap);
        }
        for kv in response.events.iter().filter_map(|event| event.kv.clone()) {
            self.complete.extend(self.partial.take_if(|rev| rev.revision != kv.mod_revision));
            let partial = self.partial.get_or_insert_default();
            partial.revision = kv.mod_revision;
            partial.changes.push(kv);
        }
        self.complete.extend(self.partial.take_if(|_| !response.fragment));
        Ok(())
    }
}

/// Retains only changes under `prefix`, but always keeps the latest revision because reads wait for
/// it. `last` tracks the last retained revision.
fn retain_prefix(revisions: &mut Vec<MirroredRevision>, prefix: &str, last: &mut i64) {
    let newest = revisions.last().map(|rev| rev.revision);
    revisions.retain_mut(|next| {
        next.changes.retain(|kv| kv.key.starts_with(prefix.as_bytes()));
        let keep = !next.changes.is_empty() || Some(next.revision) == newest;
        if keep {
            (next.skipped, *last) = (next.revision - *last - 1, next.revision);
        }
        keep
    });
}

/// Returns whether a revision can be proposed as one command. etcd accepts some transactions that
/// modify a key twice, which a command cannot do.
fn fits_command(revision: &MirroredRevision) -> bool {
    let mut keys = HashSet::new();
    revision.encoded_len() <= REVISION_BYTES_MAX
        && revision.changes.iter().all(|kv| keys.insert(&kv.key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::{
        SharedEvent,
        mvccpb::{Event, KeyValue},
    };

    fn response(revisions: &[i64], fragment: bool) -> WatchResponse {
        let event = |&mod_revision: &i64| {
            let kv = KeyValue { key: "k".into(), mod_revision, ..Default::default() };
            SharedEvent::new(Event { kv: Some(kv), ..Event::default() })
        };
        let events = revisions.iter().map(event).collect();
        WatchResponse { events, fragment, ..Default::default() }
    }

    #[test]
    fn reassembles_fragmented_revisions() {
        let mut revisions = RevisionAssembler::default();
        let mut complete_after = |events: &[i64], fragment| -> Vec<(i64, usize)> {
            revisions.add(response(events, fragment)).unwrap();
            revisions.complete.drain(..).map(|rev| (rev.revision, rev.changes.len())).collect()
        };
        assert_eq!(complete_after(&[2, 3, 3], false), [(2, 1), (3, 2)]);
        assert_eq!(complete_after(&[4, 5], true), [(4, 1)]);
        assert_eq!(complete_after(&[5], true), []);
        assert_eq!(complete_after(&[5, 6], false), [(5, 3), (6, 1)]);
    }

    #[test]
    fn revision_with_duplicate_key_does_not_fit() {
        let mut revisions = RevisionAssembler::default();
        revisions.add(response(&[2, 3, 3], false)).unwrap();
        assert_eq!(revisions.complete.iter().map(fits_command).collect::<Vec<_>>(), [true, false]);
    }
}
