//! Recovers the member ID, cluster ID, member list and last log position from an etcd data
//! directory.
//!
//! Up to 3.5, etcd loads its members from the v2 store in the Raft snapshot and the WAL entries
//! after it (`v2_store.rs`). It also writes the `members` bucket, but that may miss a promotion or
//! retain members from before a restore. From 3.6 on, the bucket is authoritative. The WAL also
//! holds changes that etcd rejected, so each change is validated again (`list.rs`).

mod list;
mod v2_store;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use prost::Message;

use self::list::{Change, List, Rules};
use super::{
    Error, EtcdDataDir, names,
    raft_snapshot::{self, RaftState},
    replay::NORMAL,
    save::STRICT_VERSION,
};
use crate::bbolt::Database;
use orrery_proto::{
    etcddisk::{Metadata, conf_change::Type},
    etcdserverpb::Member,
};
use orrery_types::{ClusterId, Identity, MemberId, Version};

/// The first release that loads its members from the bucket and allows more than one learner.
const BUCKET_SINCE: Version = Version { major: 3, minor: 6 };

/// The cluster membership recorded in an etcd data directory.
#[derive(Clone, Debug, PartialEq)]
pub struct Membership {
    pub identity: Identity,
    /// Sorted by ID. Client URLs are omitted because members publish them at startup.
    pub members: Vec<Member>,
    /// IDs of removed members.
    pub removed: Vec<u64>,
    /// Term and index of the last entry.
    pub last: (u64, u64),
    /// Whether this etcd release rejects Orrery's snapshots unless a downgrade is enabled first.
    pub needs_downgrade: bool,
    /// Whether clients have written to the v2 store.
    pub has_v2_keys: bool,
}

impl EtcdDataDir {
    /// Reads the membership. This reads all of the required WAL, so it also detects corruption
    /// there. `max_learners` is etcd's `--max-learners`.
    ///
    /// # Errors
    /// Fails if the files are unreadable, the member was removed, or the set of voters is
    /// ambiguous.
    pub fn membership(&self, max_learners: u64) -> Result<Membership, Error> {
        let opened = self.open()?;
        let gap = |reason: &str| Error::Gap { path: self.wal.clone(), reason: reason.to_owned() };
        let ids = Metadata::decode(opened.wal.metadata).ok().filter(|ids| ids.member_id != 0);
        let ids = ids.ok_or_else(|| gap("has no member ID"))?;
        let cluster = opened.database.load_bucket(names::CLUSTER)?;
        let version = cluster.get(names::CLUSTER_VERSION.as_bytes());
        let version = version.and_then(|bytes| Version::parse(str::from_utf8(bytes).ok()?));
        let is_old = version.is_some_and(|version| version < BUCKET_SINCE);

        let (snapshot, bucket) = (raft_snapshot::load(self)?, read_bucket(&opened.database)?);
        let bucket_ids = bucket.members.keys().chain(&bucket.removed).copied().collect();
        // Right after a restore the bucket and the version may still be the former cluster's.
        let (mut list, entries) =
            if version >= Some(BUCKET_SINCE) && snapshot.index < opened.applied {
                (bucket, &opened.wal.entries)
            } else {
                let unreadable =
                    |reason| gap(&format!("follows a snapshot that cannot be read: {reason}"));
                (v2_store::read(&snapshot.store).map_err(unreadable)?, &snapshot.entries)
            };
        let rules = if is_old { Rules::Old { bucket_ids } } else { Rules::New { max_learners } };
        for entry in entries {
            list.apply(entry, &rules)?;
        }
        list.reconcile(&snapshot.voters, &possible_voters(&snapshot)?)?;
        if !list.members.contains_key(&ids.member_id) {
            return Err(gap("belongs to a member that is not in its cluster"));
        }
        let identity =
            Identity { cluster: ClusterId(ids.cluster_id), member: MemberId(ids.member_id) };
        Ok(Membership {
            identity,
            members: list.members.into_values().collect(),
            removed: list.removed.into_iter().collect(),
            last: opened.wal.last,
            needs_downgrade: version == Some(STRICT_VERSION),
            has_v2_keys: list.has_v2_keys,
        })
    }
}

/// Reads the member list from the bbolt file.
fn read_bucket(database: &Database) -> Result<List, Error> {
    let mut list = List::default();
    for row in database.load_bucket(names::MEMBERS)?.values() {
        let unreadable = |reason: String| Error::Row { bucket: names::MEMBERS, reason };
        let member = list::parse_member(row).map_err(|error| unreadable(error.to_string()))?;
        list.members.insert(member.id, member);
    }
    let removed = database.load_bucket(names::MEMBERS_REMOVED)?;
    list.removed =
        removed.keys().filter_map(|id| list::parse_id(str::from_utf8(id).ok()?)).collect();
    Ok(list)
}

/// Returns every member that Raft may count as a voter: those of the snapshot, and those proposed
/// in the WAL.
fn possible_voters(snapshot: &RaftState) -> Result<BTreeSet<u64>, Error> {
    let mut voters: BTreeSet<u64> = snapshot.voters.iter().copied().collect();
    for entry in snapshot.entries.iter().filter(|entry| entry.r#type != NORMAL) {
        let change = Change::decode(entry)?;
        voters.extend((change.kind == Type::Add).then_some(change.member.id));
    }
    Ok(voters)
}
