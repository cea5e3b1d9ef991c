//! Checks whether a source cluster's snapshot continues the standby's history.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Received, decode};
use crate::{
    etcd_format::{Error, names},
    mvcc::{self, Live, View},
};
use base::{proto::mvccpb::KeyValue, types::Revision};

/// Evidence that both have the same history, from weakest to strongest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Overlap {
    /// This key's versions cannot descend from the standby's.
    Conflict(Bytes),
    /// The source was restored with `--bump-revision` after the standby's last revision.
    Bumped,
    /// None of the standby's keys remains in the snapshot.
    Nothing,
    /// There is no conflict, and either some keys are shared or the standby has none.
    Consistent,
    /// The snapshot also contains a write of the standby's last revision.
    Complete,
}

impl Received {
    /// Compares the snapshot with `local`. Revisions up to `shared_after` may legitimately differ
    /// and are skipped.
    pub fn overlap(&self, ours: &View, shared_after: i64) -> Result<Overlap, Error> {
        let has_keys = Live::over_all(ours.snapshot(), ours.revision())?.step()?.is_some();
        let mut overlap = if has_keys { Overlap::Nothing } else { Overlap::Consistent };
        // Keys whose latest version so far is older than the local one.
        let mut outdated = BTreeSet::new();
        self.each_row(|stored| {
            let kv: KeyValue = decode(names::KEY, stored.message)?;
            outdated.remove(&kv.key);
            let is_compared =
                kv.key.starts_with(self.prefix.as_bytes()) && kv.mod_revision > shared_after;
            let found = if kv.key.is_empty() && stored.at.main > ours.revision() {
                Overlap::Bumped
            } else if stored.tombstone || !is_compared {
                Overlap::Nothing
            } else {
                compare(ours, &kv)?.unwrap_or_else(|| {
                    outdated.insert(kv.key);
                    Overlap::Nothing
                })
            };
            if found < Overlap::Nothing || found > overlap {
                overlap = found;
            }
            Ok(overlap >= Overlap::Nothing)
        })?;
        Ok(outdated
            .pop_first()
            .filter(|_| overlap >= Overlap::Nothing)
            .map_or(overlap, Overlap::Conflict))
    }
}

/// Returns the evidence of one version, or `None` if it is not the standby's current version, in
/// which case a later one must follow.
fn compare(ours: &View, theirs: &KeyValue) -> Result<Option<Overlap>, mvcc::Error> {
    let head: Revision = ours.revision();
    if theirs.create_revision > head.get() {
        return Ok(Some(Overlap::Nothing));
    }
    let own = ours.before(&theirs.key, head.next())?;
    let is_later = |own: &KeyValue| {
        own.create_revision == theirs.create_revision && own.version < theirs.version
    };
    Ok(match (theirs.mod_revision <= head.get(), own) {
        (true, Some(own)) if own == *theirs && own.mod_revision == head.get() => {
            Some(Overlap::Complete)
        }
        (true, Some(own)) if own == *theirs => Some(Overlap::Consistent),
        (true, _) => None,
        (false, Some(own)) if is_later(&own) => Some(Overlap::Consistent),
        (false, _) => Some(Overlap::Conflict(theirs.key.clone())),
    })
}
