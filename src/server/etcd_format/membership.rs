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

use self::list::{Change, List};
use super::{
    Error, LeftBehind, names,
    raft_snapshot::{self, Start},
    replay::NORMAL,
    save::CHOOSY,
};
use base::{
    bbolt::Database,
    proto::{
        etcddisk::{Metadata, conf_change::Type},
        etcdserverpb::Member,
    },
    types::{ClusterId, Identity, MemberId, Version},
};

/// The first release that loads its members from the bucket and allows more than one learner.
const BY_BUCKET: Version = Version { major: 3, minor: 6 };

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

impl LeftBehind {
    /// Reads the membership. This reads all of the required WAL, so it also detects corruption
    /// there. `max_learners` is etcd's `--max-learners`.
    ///
    /// # Errors
    /// Fails if the files are unreadable, the member was removed, or the set of voters is
    /// ambiguous.
    pub fn membership(&self, max_learners: u64) -> Result<Membership, Error> {
        let opened = self.open()?;
        let gap = |what: &str| Error::Gap { path: self.wal.clone(), what: what.to_owned() };
        let ids = Metadata::decode(opened.wal.metadata).ok().filter(|ids| ids.member_id != 0);
        let ids = ids.ok_or_else(|| gap("has no member ID"))?;
        let cluster = opened.database.small_bucket(names::CLUSTER)?;
        let version = cluster.get(names::CLUSTER_VERSION.as_bytes());
        let version = version.and_then(|it| Version::parse(str::from_utf8(it).ok()?));
        let is_old = version.is_some_and(|version| version < BY_BUCKET);

        let (start, bucket) = (raft_snapshot::start(self)?, bucket(&opened.database)?);
        let known = bucket.members.keys().chain(&bucket.removed).copied().collect();
        // Right after a restore the bucket and the version may still be the former cluster's.
        let (mut list, entries) = if version >= Some(BY_BUCKET) && start.index < opened.applied {
            (bucket, &opened.wal.entries)
        } else {
            let unreadable = |what| gap(&format!("follows a snapshot that cannot be read: {what}"));
            (v2_store::read(&start.store).map_err(unreadable)?, &start.entries)
        };
        let rules =
            if is_old { list::Rules::Old { known } } else { list::Rules::New { max_learners } };
        for entry in entries {
            list.apply(entry, &rules)?;
        }
        list.reconcile(&start.voters, &possible_voters(&start)?)?;
        if !list.members.contains_key(&ids.member_id) {
            return Err(gap("belongs to a member that is not in its cluster"));
        }
        Ok(Membership {
            identity: Identity {
                cluster: ClusterId(ids.cluster_id),
                member: MemberId(ids.member_id),
            },
            members: list.members.into_values().collect(),
            removed: list.removed.into_iter().collect(),
            last: opened.wal.last,
            needs_downgrade: version == Some(CHOOSY),
            has_v2_keys: list.has_v2_keys,
        })
    }
}

/// Reads the member list from the bbolt file.
fn bucket(database: &Database) -> Result<List, Error> {
    let mut list = List::default();
    for row in database.small_bucket(names::MEMBERS)?.values() {
        let unreadable = |what: String| Error::Row { bucket: names::MEMBERS, what };
        let member = list::member(row).map_err(|error| unreadable(error.to_string()))?;
        list.members.insert(member.id, member);
    }
    let removed = database.small_bucket(names::MEMBERS_REMOVED)?;
    list.removed = removed.keys().filter_map(|id| list::id(str::from_utf8(id).ok()?)).collect();
    Ok(list)
}

/// Returns every member that Raft may count as a voter: those of the snapshot, and those proposed
/// in the WAL.
fn possible_voters(start: &Start) -> Result<BTreeSet<u64>, Error> {
    let mut voters: BTreeSet<u64> = start.voters.iter().copied().collect();
    for entry in start.entries.iter().filter(|entry| entry.r#type != NORMAL) {
        let change = Change::of(entry)?;
        voters.extend((change.kind == Type::Add).then_some(change.member.id));
    }
    Ok(voters)
}
