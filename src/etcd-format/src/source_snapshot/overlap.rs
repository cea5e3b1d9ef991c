//! Checks whether a source cluster's snapshot continues the standby's history.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{SourceSnapshot, decode};
use crate::{Error, names};
use orrery_proto::mvccpb::KeyValue;
use orrery_tables::mvcc::{self, LiveKeys, View};
use orrery_types::Revision;

/// Evidence that both have the same history, from weakest to strongest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Overlap {
    /// This key's versions cannot descend from the standby's.
    Conflict(Bytes),
    /// The source was restored with `--bump-revision` after the standby's last revision.
    Bumped,
    /// None of the standby's keys remains in the snapshot.
    Disjoint,
    /// There is no conflict, and either some keys are shared or the standby has none.
    Consistent,
    /// The snapshot also contains a write of the standby's last revision.
    Complete,
}

impl SourceSnapshot {
    /// Compares the snapshot with `local`. Revisions up to `shared_after` may legitimately differ
    /// and are skipped.
    pub fn overlap(&self, local: &View, shared_after: i64) -> Result<Overlap, Error> {
        let has_keys = LiveKeys::full_scan(local.snapshot(), local.revision())?.step()?.is_some();
        let mut overlap = if has_keys { Overlap::Disjoint } else { Overlap::Consistent };
        // Keys whose latest version so far is older than the local one.
        let mut outdated = BTreeSet::new();
        self.for_each_row(|row| {
            let kv: KeyValue = decode(names::KEY, row.message)?;
            outdated.remove(&kv.key);
            let is_compared =
                kv.key.starts_with(self.prefix.as_bytes()) && kv.mod_revision > shared_after;
            let evidence = if kv.key.is_empty() && row.rev.main > local.revision() {
                Overlap::Bumped
            } else if row.tombstone || !is_compared {
                Overlap::Disjoint
            } else {
                compare(local, &kv)?.unwrap_or_else(|| {
                    outdated.insert(kv.key);
                    Overlap::Disjoint
                })
            };
            if evidence < Overlap::Disjoint || evidence > overlap {
                overlap = evidence;
            }
            Ok(overlap >= Overlap::Disjoint)
        })?;
        let conflict = outdated.pop_first().filter(|_| overlap >= Overlap::Disjoint);
        Ok(conflict.map_or(overlap, Overlap::Conflict))
    }
}

/// Returns the evidence of one version, or `None` if it is not the standby's current version, in
/// which case a later one must follow.
fn compare(local: &View, remote: &KeyValue) -> Result<Option<Overlap>, mvcc::Error> {
    let head: Revision = local.revision();
    if remote.create_revision > head.get() {
        return Ok(Some(Overlap::Disjoint));
    }
    let own = local.prev_kv(&remote.key, head.next())?;
    let is_later = |own: &KeyValue| {
        own.create_revision == remote.create_revision && own.version < remote.version
    };
    Ok(match (remote.mod_revision <= head.get(), own) {
        (true, Some(own)) if own == *remote && own.mod_revision == head.get() => {
            Some(Overlap::Complete)
        }
        (true, Some(own)) if own == *remote => Some(Overlap::Consistent),
        (true, _) => None,
        (false, Some(own)) if is_later(&own) => Some(Overlap::Consistent),
        (false, _) => Some(Overlap::Conflict(remote.key.clone())),
    })
}
