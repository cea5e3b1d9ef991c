//! Detection of direct writes before cutover: source revisions that bypassed the standby.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::timeout;

use crate::{
    membership::Role,
    mvcc::{self, Change},
    node::{
        Freshness,
        migration::{
            error::Trouble,
            sync::{Duty, follow::LOOKS_KEPT},
        },
        peer_rpc::request,
    },
    state_machine::View,
    storage::off_thread,
};
use base::{
    proto::peer::Passed,
    types::{KeyRange, MemberId, Revision},
};

/// Bytes of history per read.
const READ_BYTES: usize = 4 << 20;

/// Maximum time that a cutover waits for the observation period to reach `--quiet-for`.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(60);

/// Maximum number of keys listed in a message.
const NAMED_MAX: usize = 3;

/// Each Kubernetes API server keeps a key with its address under this prefix.
const API_SERVERS: &[u8] = b"/registry/masterleases/";

/// The requests that members have forwarded to the source.
pub(crate) struct Known {
    pub(crate) revisions: HashSet<i64>,
    /// The name of a member that did not respond, if any.
    pub(crate) silent: Option<String>,
    /// Whether clients have recently written unmigrated keys.
    pub(crate) forwards: bool,
    /// Leases renewed through members; `None` if any responding member cannot report them.
    pub(crate) renewed: Option<HashSet<i64>>,
}

/// Summary of the revisions written directly to the source.
#[derive(Default)]
struct Strangers {
    revisions: usize,
    /// Number of revisions by their first key.
    keys: BTreeMap<Bytes, usize>,
}

impl Duty {
    /// Returns the source's revision as of `age` ago, waiting until polling covers that period.
    pub(crate) async fn revision_ago(&self, time: Duration) -> Result<i64, Trouble> {
        let observed =
            self.progress.borrow().looks.front().map_or(Duration::ZERO, |(at, _)| at.elapsed());
        if time > LOOKS_KEPT {
            return Err(Trouble::Unobserved("it must be an hour at most".to_owned()));
        }
        if time > observed + QUIET_WAIT_MAX {
            let why =
                format!("this leader has followed the source for only {} s", observed.as_secs());
            return Err(Trouble::Unobserved(why));
        }
        let mut progress = self.progress.subscribe();
        let found = async {
            loop {
                if let Some(revision) = progress.borrow_and_update().revision_ago(time) {
                    return revision;
                }
                // Cannot fail: `self` owns the sender.
                let _ = progress.changed().await;
            }
        };
        let limit = time.min(QUIET_WAIT_MAX) + Duration::from_secs(5);
        timeout(limit, found).await.map_err(|_| self.behind("this standby", limit))
    }

    /// Collects the forwarded requests from all members. Each drains its in-flight writes first.
    pub(crate) async fn passed(&self, asked: Passed, limit: Duration) -> Known {
        let members = self.parts.members.borrow().clone();
        let serves = |id: MemberId| members.role(id) != Role::Witness;
        let rows = members.rows.iter().filter(|row| row.incarnation.is_some());
        let rows: Vec<_> = rows.filter(|row| serves(MemberId(row.member.id))).collect();
        let ask = |id| async move {
            match id == self.parts.identity.member {
                true => timeout(limit, self.parts.passage.passed(asked)).await.ok().flatten(),
                false => request::ask(self.parts.raft.peers(), id, asked, limit).await.ok(),
            }
        };
        let asking: Vec<_> = rows.iter().map(|row| ask(MemberId(row.member.id))).collect();
        let mut known = Known {
            revisions: HashSet::new(),
            silent: None,
            forwards: false,
            renewed: Some(HashSet::new()),
        };
        for (row, answer) in rows.iter().zip(join_all(asking).await) {
            match answer {
                Some(answer) => {
                    known.revisions.extend(answer.revisions);
                    known.forwards |= answer.forwards;
                    known.renewed.take_if(|_| !answer.tells_renewals);
                    known.renewed.iter_mut().for_each(|all| all.extend(&answer.renewed));
                }
                None => known.silent = Some(row.member.name.clone()),
            }
        }
        known
    }

    /// Fails if a revision after `after` was not forwarded and is already compacted. Skipped for a
    /// short `quiet`, which targets continuous writers that later revisions reveal anyway.
    pub(crate) async fn refuse_compacted(
        &self,
        after: i64,
        known: &Known,
        quiet: Duration,
    ) -> Result<(), Trouble> {
        let floor = self.now(Freshness::Any).await?.0.keys().floor().map_or(0, Revision::get);
        match (after + 1..=floor).find(|it| !known.revisions.contains(it)) {
            Some(revision) if quiet > QUIET_WAIT_MAX => Err(Trouble::Unobserved(format!(
                "revision {revision} did not come through this cluster, and has been compacted"
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// Fails if a revision in `(after, last]` is neither forwarded nor a lease expiry. `leases` are
    /// the source's leases, listed after `last`.
    pub(crate) async fn refuse_strangers(
        &self,
        (after, last): (i64, i64),
        known: Known,
        leases: HashSet<i64>,
    ) -> Result<(), Trouble> {
        let (view, _) = self.now(Freshness::Any).await?;
        let Known { revisions, silent, .. } = known;
        let found = off_thread(move || Strangers::find(&view, (after, last), &revisions, &leases));
        match (found.await?, silent) {
            (Strangers { revisions: 0, .. }, _) => Ok(()),
            (_, Some(member)) => Err(Trouble::Silent(member)),
            (strangers, None) => Err(Trouble::Strangers(strangers.sentence(&self.begun.name))),
        }
    }
}

impl Strangers {
    fn find(
        view: &View,
        (after, last): (i64, i64),
        known: &HashSet<i64>,
        leases: &HashSet<i64>,
    ) -> Result<Strangers, mvcc::Error> {
        let (mut strangers, all) = (Strangers::default(), [KeyRange::From(Bytes::new())]);
        let floor = view.keys().floor().map_or(0, Revision::get);
        let mut from = Revision::from_wire(after.max(floor) + 1).expect("revision > 0");
        while from.get() <= last.min(view.keys().revision().get()) {
            let changes;
            (changes, from) = view.keys().history(&all, from, READ_BYTES)?;
            for change in changes {
                let revision = change.revision.get();
                if revision > last
                    || known.contains(&revision)
                    || ends_lease(view, &change, leases)?
                {
                    continue;
                }
                let first = change.events.first().and_then(|event| event.kv.as_ref());
                *strangers
                    .keys
                    .entry(first.map(|kv| kv.key.clone()).unwrap_or_default())
                    .or_default() += 1;
                strangers.revisions += 1;
            }
        }
        Ok(strangers)
    }

    /// Describes the writers by their keys, since etcd does not identify them.
    fn sentence(&self, name: &str) -> String {
        let text = |key: &[u8]| key.escape_ascii().to_string();
        let servers = self.keys.keys().filter_map(|key| key.strip_prefix(API_SERVERS)).map(text);
        let who = match servers.collect::<Vec<_>>().as_slice() {
            [] => "clients write".to_owned(),
            [one] => format!("the API server at {one} writes"),
            several => format!("the API servers at {} write", several.join(", ")),
        };
        let by_count: BTreeSet<_> = self.keys.iter().map(|(key, count)| (count, key)).collect();
        let keys: Vec<_> =
            by_count.iter().rev().take(NAMED_MAX).map(|(_, key)| text(key)).collect();
        let more = if self.keys.len() > NAMED_MAX { " and others" } else { "" };
        format!(
            "{who} to {name} directly: {} of its latest revisions did not come through this \
             cluster, and changed {}{more}",
            self.revisions,
            keys.join(", ")
        )
    }
}

/// Returns whether `change` only deletes keys whose lease no longer exists.
fn ends_lease(view: &View, change: &Change, leases: &HashSet<i64>) -> Result<bool, mvcc::Error> {
    for kv in change.events.iter().filter_map(|event| event.kv.as_ref()) {
        let lease = view.keys().before(&kv.key, change.revision)?.map_or(0, |before| before.lease);
        if kv.version != 0 || lease == 0 || leases.contains(&lease) {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(keys: &[(&'static str, usize)], expected: &str) {
        let revisions = keys.iter().map(|(_, count)| count).sum();
        let keys = keys.iter().map(|(key, count)| (Bytes::from(*key), *count)).collect();
        assert_eq!(Strangers { revisions, keys }.sentence("old"), expected);
    }

    #[test]
    fn writers_are_named_by_their_keys() {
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
