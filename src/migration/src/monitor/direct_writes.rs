//! Detection of direct writes before cutover: source revisions that bypassed the standby.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::timeout;

use super::report::ConflictMonitor;
use crate::{error::MigrationError, sync::follow::POLL_HISTORY};
use orrery_proto::{mvccpb::KeyValue, peer::Forwarded};
use orrery_requests::{Freshness, peer_rpc::request};
use orrery_state_machine::View;
use orrery_storage::off_thread;
use orrery_tables::{
    membership::Role,
    mvcc::{self, Change},
};
use orrery_types::{KeyRange, MemberId, Revision};

/// Bytes of history per read.
const READ_BYTES: usize = 4 << 20;

/// Maximum time that a cutover waits for the observation period to reach `--quiet-for`.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(60);

/// Maximum number of keys listed in a message.
const LISTED_KEYS_MAX: usize = 3;

/// Each Kubernetes API server keeps a key with its address under this prefix.
const API_SERVERS: &[u8] = b"/registry/masterleases/";

/// The requests that members have forwarded to the source.
pub(crate) struct ForwardedRequests {
    pub(crate) revisions: HashSet<i64>,
    /// The name of a member that did not respond, if any.
    pub(crate) unreachable: Option<String>,
    /// Whether clients have recently written unmigrated keys.
    pub(crate) forwards: bool,
    /// The leases that members have renewed on the source.
    pub(crate) renewed: HashSet<i64>,
}

/// Summary of the revisions written directly to the source.
#[derive(Default)]
struct DirectWrites {
    revisions: usize,
    /// Number of revisions by their first key.
    keys: BTreeMap<Bytes, usize>,
}

impl ConflictMonitor<'_> {
    /// Returns the source's revision as of `age` ago, waiting until polling covers that period.
    pub(crate) async fn revision_ago(self, age: Duration) -> Result<i64, MigrationError> {
        let observed = self
            .task
            .progress
            .borrow()
            .polls
            .front()
            .map_or(Duration::ZERO, |(at, _)| at.elapsed());
        if age > POLL_HISTORY {
            return Err(MigrationError::QuietUnverified("it must be an hour at most".to_owned()));
        }
        if age > observed + QUIET_WAIT_MAX {
            let reason =
                format!("this leader has followed the source for only {} s", observed.as_secs());
            return Err(MigrationError::QuietUnverified(reason));
        }
        let mut progress = self.task.progress.subscribe();
        let wait = async {
            loop {
                if let Some(revision) = progress.borrow_and_update().revision_ago(age) {
                    return revision;
                }
                // Cannot fail: `self` owns the sender.
                let _ = progress.changed().await;
            }
        };
        let limit = age.min(QUIET_WAIT_MAX) + Duration::from_secs(5);
        timeout(limit, wait).await.map_err(|_| self.task.lag_error("this standby", limit))
    }

    /// Collects the forwarded requests from all members. Each drains its in-flight writes first.
    pub(crate) async fn drain_members(self, req: Forwarded, limit: Duration) -> ForwardedRequests {
        let members = self.task.deps.members.borrow().clone();
        let serves = |id: MemberId| members.role(id) != Role::Witness;
        let rows = members.rows.iter().filter(|row| row.incarnation.is_some());
        let rows: Vec<_> = rows.filter(|row| serves(MemberId(row.member.id))).collect();
        let call = |id| async move {
            if id == self.task.deps.identity.member {
                timeout(limit, self.task.deps.router.drain(req)).await.ok().flatten()
            } else {
                request::call(self.task.deps.raft.peers(), id, req, limit).await.ok()
            }
        };
        let calls: Vec<_> = rows.iter().map(|row| call(MemberId(row.member.id))).collect();
        let mut forwarded = ForwardedRequests {
            revisions: HashSet::new(),
            unreachable: None,
            forwards: false,
            renewed: HashSet::new(),
        };
        for (row, resp) in rows.iter().zip(join_all(calls).await) {
            match resp {
                Some(resp) => {
                    forwarded.revisions.extend(resp.revisions);
                    forwarded.forwards |= resp.forwards;
                    forwarded.renewed.extend(resp.renewed);
                }
                None => forwarded.unreachable = Some(row.member.name.clone()),
            }
        }
        forwarded
    }

    /// Fails if a revision after `after` was not forwarded and is already compacted. Skipped for a
    /// short `quiet`, which targets continuous writers that later revisions reveal anyway.
    pub(crate) async fn check_compacted(
        self,
        after: i64,
        forwarded: &ForwardedRequests,
        quiet: Duration,
    ) -> Result<(), MigrationError> {
        let compact =
            self.task.state(Freshness::Any).await?.0.keys().compact_rev().map_or(0, Revision::get);
        match (after + 1..=compact).find(|rev| !forwarded.revisions.contains(rev)) {
            Some(revision) if quiet > QUIET_WAIT_MAX => {
                Err(MigrationError::QuietUnverified(format!(
                    "revision {revision} did not come through this cluster, and has been compacted"
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Fails if a revision in `(after, last]` is neither forwarded nor a lease expiry. `leases` are
    /// the source's leases, listed after `last`.
    pub(crate) async fn check_direct_writes(
        self,
        (after, last): (i64, i64),
        forwarded: ForwardedRequests,
        leases: HashSet<i64>,
    ) -> Result<(), MigrationError> {
        let (view, _) = self.task.state(Freshness::Any).await?;
        let ForwardedRequests { revisions, unreachable, .. } = forwarded;
        let scan =
            off_thread(move || DirectWrites::find(&view, (after, last), &revisions, &leases));
        match (scan.await?, unreachable) {
            (DirectWrites { revisions: 0, .. }, _) => Ok(()),
            (_, Some(member)) => Err(MigrationError::MemberDown(member)),
            (writes, None) => {
                Err(MigrationError::DirectWrites(writes.describe(&self.task.standby.name)))
            }
        }
    }
}

impl DirectWrites {
    fn find(
        view: &View,
        (after, last): (i64, i64),
        forwarded: &HashSet<i64>,
        leases: &HashSet<i64>,
    ) -> Result<DirectWrites, mvcc::Error> {
        let mut writes = DirectWrites::default();
        let all = [KeyRange::From(Bytes::new())];
        let compact = view.keys().compact_rev().map_or(0, Revision::get);
        let mut from = Revision::from_wire(after.max(compact) + 1).expect("revision > 0");
        while from.get() <= last.min(view.keys().revision().get()) {
            let changes;
            (changes, from) = view.keys().history(&all, from, READ_BYTES)?;
            for change in changes {
                let revision = change.revision.get();
                if revision > last
                    || forwarded.contains(&revision)
                    || is_lease_expiry(view, &change, leases)?
                {
                    continue;
                }
                let first = change.events.first().and_then(|event| event.kv.as_ref());
                let key = first.map(|kv| kv.key.clone()).unwrap_or_default();
                *writes.keys.entry(key).or_default() += 1;
                writes.revisions += 1;
            }
        }
        Ok(writes)
    }

    /// Describes the writers by their keys, since etcd does not identify them.
    fn describe(&self, name: &str) -> String {
        let text = |key: &[u8]| key.escape_ascii().to_string();
        let servers = self.keys.keys().filter_map(|key| key.strip_prefix(API_SERVERS)).map(text);
        let writers = match servers.collect::<Vec<_>>().as_slice() {
            [] => "clients write".to_owned(),
            [one] => format!("the API server at {one} writes"),
            several => format!("the API servers at {} write", several.join(", ")),
        };
        let by_count: BTreeSet<_> = self.keys.iter().map(|(key, count)| (count, key)).collect();
        let keys: Vec<_> =
            by_count.iter().rev().take(LISTED_KEYS_MAX).map(|(_, key)| text(key)).collect();
        let more = if self.keys.len() > LISTED_KEYS_MAX { " and others" } else { "" };
        format!(
            "{writers} to {name} directly: {} of its latest revisions did not come through this \
             cluster, and changed {}{more}",
            self.revisions,
            keys.join(", ")
        )
    }
}

/// Returns whether `revision`, which the revocation of `lease` has returned, is that revocation. If
/// the lease had no keys, it is somebody else's write, which may be too large to read in full.
pub(crate) fn is_revocation(
    view: &View,
    revision: Revision,
    lease: i64,
) -> Result<bool, mvcc::Error> {
    let Some(first) = view.keys().first_change(revision)? else { return Ok(false) };
    Ok(lease_of_deleted(view, &first, revision)? == Some(lease))
}

/// Returns whether `change` only deletes keys whose lease no longer exists.
fn is_lease_expiry(
    view: &View,
    change: &Change,
    leases: &HashSet<i64>,
) -> Result<bool, mvcc::Error> {
    for kv in change.events.iter().filter_map(|event| event.kv.as_ref()) {
        if lease_of_deleted(view, kv, change.revision)?.is_none_or(|id| leases.contains(&id)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the lease that a key had, if its change `kv` at `revision` is a deletion.
fn lease_of_deleted(
    view: &View,
    kv: &KeyValue,
    revision: Revision,
) -> Result<Option<i64>, mvcc::Error> {
    if kv.version != 0 {
        return Ok(None);
    }
    let before = view.keys().prev_kv(&kv.key, revision)?;
    Ok(before.map(|before| before.lease).filter(|lease| *lease != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(keys: &[(&'static str, usize)], expected: &str) {
        let revisions = keys.iter().map(|(_, count)| count).sum();
        let keys = keys.iter().map(|(key, count)| (Bytes::from(*key), *count)).collect();
        assert_eq!(DirectWrites { revisions, keys }.describe("old"), expected);
    }

    #[test]
    fn identifies_writers_by_keys() {
        check(
            &[("a", 1), ("b", 7), ("c", 2), ("d\n", 3)],
            "clients write to old directly: 13 of its latest revisions did not come through this \
             cluster, and changed b, d\\n, c and others",
        );
        check(
            &[("/registry/masterleases/10.0.0.7", 1)],
            "the API server at 10.0.0.7 writes to old directly: 1 of its latest revisions did not \
             come through this cluster, and changed /registry/masterleases/10.0.0.7",
        );
    }
}
