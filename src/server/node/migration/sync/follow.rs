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

use super::{Duty, leases, rest};
use crate::{
    node::{Freshness, migration::error::Trouble},
    source_client::{self, Events, Link},
};
use base::{
    proto::{
        connect::{MirroredLease, MirroredRevision, Stage, mirror::Change},
        etcdserverpb::WatchResponse,
    },
    types::{LeaseId, Revision},
};

/// Interval between polls of the source.
const LOOK: Duration = Duration::from_millis(500);

/// Retention of polled source revisions.
pub(crate) const LOOKS_KEPT: Duration = Duration::from_secs(3600);

/// Revisions per proposal batch.
const REVISIONS_AT_ONCE: usize = 256;

/// Number of watch responses to read ahead, each up to 2 MB.
const RESPONSES_AT_ONCE: usize = 64;

/// Maximum size of a revision in one command. A larger one is copied through a snapshot.
const REVISION_BYTES_MAX: usize = 32 << 20;

/// Consecutive snapshot copies after which the source is assumed to compact faster than it can be
/// copied.
pub(crate) const COPIES_MAX: u32 = 3;

/// Delay before each copy beyond `COPIES_MAX`.
const COPY_RETRY: Duration = Duration::from_secs(10);

/// Reassembles revisions from possibly fragmented watch responses.
#[derive(Default)]
struct Revisions {
    complete: Vec<MirroredRevision>,
    /// The last revision, if more fragments of it may follow.
    open: Option<MirroredRevision>,
}

impl Duty {
    pub(crate) async fn follow(&self) -> Result<Infallible, Trouble> {
        let (view, standby) = self.now(Freshness::Linearizable).await?;
        let link = self.source.link_preferring(standby.cluster_id).await?;
        let (ours, there) = (view.keys().revision().get(), link.head().await?);
        drop(view);
        if there.revision < ours {
            let theirs = there.revision;
            return Err(Trouble::Apart(format!(
                "its revision has gone back from {ours} to {theirs}"
            )));
        }
        if !link.is_verified() {
            if there.revision > ours {
                self.parts.raft.clock().suspend(true);
            }
            Box::pin(self.verify_followed(&link, &there, &standby, ours)).await?;
        }
        self.reach_term(&there).await?;
        let mut needs_copy =
            standby.stage() == Stage::Copying || standby.copy.is_some() || !link.is_verified();
        loop {
            if needs_copy {
                self.parts.raft.clock().suspend(true);
                Box::pin(self.copy(&link)).await?;
            }
            let Err(trouble) = tokio::select! {
                ended = self.tail(&link) => ended,
                ended = self.keep_looking(&link) => ended,
                ended = self.keep_pulling(&link) => ended,
                ended = self.keep_comparing(&link) => ended,
                ended = self.keep_noting(&link) => ended,
                ended = self.scan_limits() => ended,
            };
            needs_copy = matches!(trouble, Trouble::Gap);
            if !needs_copy {
                return Err(trouble);
            }
            if self.progress.borrow().copies >= COPIES_MAX {
                sleep(COPY_RETRY).await;
            }
        }
    }

    async fn tail(&self, link: &Link) -> Result<Infallible, Trouble> {
        let mut last = self.head();
        let mut events = link.watch(source_client::everything(last + 1)).await?;
        let mut revisions = Revisions::default();
        loop {
            revisions.read(&mut events).await?;
            let mut complete = std::mem::take(&mut revisions.complete);
            // etcd 3.4 silently skips a deletion at its compact revision.
            if complete.first().is_some_and(|first| first.revision > last + 1) {
                return Err(Trouble::Gap);
            }
            if self.has_prefix() {
                narrow(&mut complete, &self.begun.prefix, &mut last);
            }
            last = complete.last().map_or(last, |newest| newest.revision);
            self.note_limits(&complete);
            let deleted = complete.iter().flat_map(|it| &it.changes).filter(|kv| kv.version == 0);
            let deleted = deleted.map(|kv| kv.key.clone()).collect();
            self.fence_unanswered(link, &deleted, last).await?;
            let fitting = complete.iter().take_while(|revision| fits(revision)).count();
            let has_gap = complete.drain(fitting..).next().is_some();
            self.add_leases(link, &mut complete).await?;
            let mut changes = complete.into_iter().map(Change::Revision).peekable();
            while changes.peek().is_some() {
                self.mirror_in_order(changes.by_ref().take(REVISIONS_AT_ONCE).collect()).await?;
            }
            if has_gap {
                return Err(Trouble::Gap);
            }
        }
    }

    /// Attaches leases to the revisions that use them. A key copied without its lease would never
    /// expire if the source were lost.
    async fn add_leases(
        &self,
        link: &Link,
        revisions: &mut [MirroredRevision],
    ) -> Result<(), Trouble> {
        let named = |revision: &MirroredRevision| -> HashSet<LeaseId> {
            revision.changes.iter().filter_map(|kv| LeaseId::from_wire(kv.lease)).collect()
        };
        let ids: HashSet<LeaseId> = revisions.iter().flat_map(named).collect();
        if ids.is_empty() {
            return Ok(());
        }
        let (view, _) = self.now(Freshness::Any).await?;
        let (mut ttls, mut unknown) = (HashMap::new(), Vec::new());
        for id in ids {
            match view.lease(id)? {
                Some(lease) => drop(ttls.insert(id.get(), lease.ttl_secs)),
                None => unknown.push(id.get()),
            }
        }
        let asked = leases::times(link, stream::iter(unknown).boxed());
        let asked: Vec<_> = asked.try_collect().await?;
        ttls.extend(asked.into_iter().map(|time| (time.id, time.granted_ttl)));
        for revision in revisions {
            let lease = |id: LeaseId| {
                // If the lease has since expired on the source, its keys are about to be deleted.
                let ttl_secs = ttls.get(&id.get()).copied().unwrap_or_default();
                MirroredLease { id: id.get(), ttl_secs, remaining_secs: 0 }
            };
            revision.leases = named(revision).into_iter().map(lease).collect();
        }
        Ok(())
    }

    /// Polls the source's revision and mirrors its compact revision. Also detects a link that has
    /// failed silently.
    async fn keep_looking(&self, link: &Link) -> Result<Infallible, Trouble> {
        loop {
            link.check_usable()?;
            let (at, there) = (Instant::now(), link.head().await?);
            let revision = there.revision;
            self.note_look(at, revision);
            self.reach_term(&there).await?;
            let floor = self.now(Freshness::Any).await?.0.keys().floor();
            let floor = floor.map_or(0, Revision::get).max(self.notes().fence_floor).max(1);
            let floor = link.floor_above(floor).await?;
            if let Some(floor) = floor.filter(|floor| *floor <= self.head()) {
                self.mirror(Change::Floor(floor)).await?;
            }
            let before = self.head();
            if before >= revision {
                self.parts.raft.clock().suspend(false);
            }
            sleep(LOOK).await;
            // The watch may have skipped a deletion at the compact revision, with no later revision
            // to reveal the gap.
            if floor == Some(before + 1) && self.reach(before + 1, LOOK * 10).await.is_err() {
                return Err(Trouble::Gap);
            }
            self.parts.raft.clock().suspend(self.head() < revision);
            if self.head() >= revision {
                self.untroubled();
                self.progress.send_modify(|progress| progress.copies = 0);
            }
        }
    }

    pub(crate) fn note_look(&self, at: Instant, revision: i64) {
        self.progress.send_modify(|progress| {
            progress.looks.push_back((at, revision));
            while progress.looks.get(1).is_some_and(|(at, _)| at.elapsed() > LOOKS_KEPT) {
                progress.looks.pop_front();
            }
        });
    }

    async fn keep_pulling(&self, link: &Link) -> Result<Infallible, Trouble> {
        self.restore_full_times().await?;
        loop {
            // Excluded from pacing, since it is slow only when it downloads a snapshot.
            self.pull_users(link).await?;
            let begun = Instant::now();
            self.pull_leases(link).await?;
            rest(begun, LOOK).await;
        }
    }
}

impl Revisions {
    /// Waits for a response, then also consumes those that are ready.
    async fn read(&mut self, events: &mut Events) -> Result<(), Trouble> {
        self.add(events.next().await?)?;
        for _ in 1..RESPONSES_AT_ONCE {
            let Some(response) = events.next().now_or_never() else { break };
            self.add(response?)?;
        }
        Ok(())
    }

    fn add(&mut self, response: WatchResponse) -> Result<(), Trouble> {
        if response.compact_revision != 0 {
            return Err(Trouble::Gap);
        }
        for kv in response.events.iter().filter_map(|event| event.kv.clone()) {
            self.complete.extend(self.open.take_if(|open| open.revision != kv.mod_revision));
            let open = self.open.get_or_insert_default();
            open.revision = kv.mod_revision;
            open.changes.push(kv);
        }
        self.complete.extend(self.open.take_if(|_| !response.fragment));
        Ok(())
    }
}

/// Retains only changes under `prefix`, but always keeps the latest revision because reads wait for
/// it. `last` tracks the last retained revision.
fn narrow(revisions: &mut Vec<MirroredRevision>, prefix: &str, last: &mut i64) {
    let newest = revisions.last().map(|it| it.revision);
    revisions.retain_mut(|next| {
        next.changes.retain(|kv| kv.key.starts_with(prefix.as_bytes()));
        let is_left = !next.changes.is_empty() || Some(next.revision) == newest;
        if is_left {
            (next.skipped, *last) = (next.revision - *last - 1, next.revision);
        }
        is_left
    });
}

/// Returns whether a revision can be proposed as one command. etcd accepts some transactions that
/// modify a key twice, which a command cannot do.
fn fits(revision: &MirroredRevision) -> bool {
    let mut keys = HashSet::new();
    revision.encoded_len() <= REVISION_BYTES_MAX
        && revision.changes.iter().all(|kv| keys.insert(&kv.key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::proto::{
        SharedEvent,
        mvccpb::{Event, KeyValue},
    };

    fn response(revisions: &[i64], fragment: bool) -> WatchResponse {
        let event = |mod_revision: &i64| {
            let kv =
                KeyValue { key: "k".into(), mod_revision: *mod_revision, ..Default::default() };
            SharedEvent::new(Event { kv: Some(kv), ..Event::default() })
        };
        WatchResponse {
            events: revisions.iter().map(event).collect(),
            fragment,
            ..Default::default()
        }
    }

    #[test]
    fn a_revision_is_complete_only_when_no_fragment_of_it_can_follow() {
        let mut revisions = Revisions::default();
        let mut complete_after = |events: &[i64], fragment| -> Vec<(i64, usize)> {
            revisions.add(response(events, fragment)).unwrap();
            revisions.complete.drain(..).map(|it| (it.revision, it.changes.len())).collect()
        };
        assert_eq!(complete_after(&[2, 3, 3], false), [(2, 1), (3, 2)]);
        assert_eq!(complete_after(&[4, 5], true), [(4, 1)]);
        assert_eq!(complete_after(&[5], true), []);
        assert_eq!(complete_after(&[5, 6], false), [(5, 3), (6, 1)]);
    }

    #[test]
    fn a_revision_that_changes_a_key_twice_is_no_command() {
        let mut revisions = Revisions::default();
        revisions.add(response(&[2, 3, 3], false)).unwrap();
        assert_eq!(revisions.complete.iter().map(fits).collect::<Vec<_>>(), [true, false]);
    }
}
