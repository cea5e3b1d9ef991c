//! Effects on leases of entries that are committed but not yet applied on the leader.
//!
//! The apply loop can stall for longer than a lease's TTL: during a large delete, on a slow disk,
//! or in a RocksDB write stall. The leader keeps serving renewals meanwhile. Another member may
//! already have acknowledged a revoke, so the leader checks the unapplied entries in its log.

use std::{collections::BTreeMap, io, ops::Range};

use prost::Message;

use orrery_proto::command::{Command, command::Operation};
use orrery_raft::Raft;
use orrery_raft_log::EntryKind;
use orrery_storage::off_thread;
use orrery_types::LeaseId;

/// Maximum bytes per log read.
const READ_BYTES_MAX: usize = 4 << 20;

/// The leases that an entry may revoke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Revokes {
    One(LeaseId),
    Any,
}

/// Index of the unapplied entries that may revoke leases. Each entry is read once.
#[derive(Debug, Default)]
pub(super) struct UnappliedRevokes {
    /// Index of the last entry that was scanned, or skipped because it was already applied.
    scanned: u64,
    /// For each lease, the index of its last revocation.
    revoked: BTreeMap<LeaseId, u64>,
    /// Index of the last entry that may revoke any lease, or 0.
    revokes_any: u64,
}

impl UnappliedRevokes {
    /// Scans the entries up to `committed` and drops those that are applied. Cancel safe.
    ///
    /// # Errors
    /// Fails if the log cannot be read or lacks any of these entries.
    pub(super) async fn read_to(&mut self, raft: &Raft, committed: u64) -> io::Result<()> {
        self.advance(raft.applied().index());
        while self.scanned < committed {
            let raft = raft.clone();
            let range = self.scanned + 1..committed + 1;
            let (last, hits) = off_thread(move || read(&raft, range)).await?;
            self.add(last, &hits);
        }
        Ok(())
    }

    /// Returns whether a scanned entry may revoke the lease.
    pub(super) fn may_revoke(&self, id: LeaseId) -> bool {
        self.revokes_any > 0 || self.revoked.contains_key(&id)
    }

    fn add(&mut self, last: u64, hits: &[(u64, Revokes)]) {
        for (index, revokes) in hits {
            match revokes {
                Revokes::One(id) => drop(self.revoked.insert(*id, *index)),
                Revokes::Any => self.revokes_any = *index,
            }
        }
        self.scanned = last;
    }

    fn advance(&mut self, applied: u64) {
        self.scanned = self.scanned.max(applied);
        self.revoked.retain(|_, index| *index > applied);
        if self.revokes_any <= applied {
            self.revokes_any = 0;
        }
    }
}

/// Reads a prefix of `range`. Returns the last index read and the entries that may revoke leases.
fn read(raft: &Raft, range: Range<u64>) -> io::Result<(u64, Vec<(u64, Revokes)>)> {
    let entries = raft.log().entries(range.clone(), READ_BYTES_MAX)?;
    let last = match (entries.first(), entries.last()) {
        (Some(first), Some(last)) if first.id.index == range.start => last.id.index,
        _ => return Err(io::Error::other(format!("the log has no entry {}", range.start))),
    };
    let commands = entries.into_iter().filter(|entry| entry.kind == EntryKind::Command);
    let hits = commands.filter_map(|entry| {
        let operation = Command::decode(entry.payload).ok().and_then(|command| command.operation);
        Some((entry.id.index, operation.as_ref().map_or(Some(Revokes::Any), revokes)?))
    });
    Ok((last, hits.collect()))
}

/// Matches exhaustively, so that a new command does not compile until it is classified.
fn revokes(operation: &Operation) -> Option<Revokes> {
    use Operation as O;
    match operation {
        O::LeaseRevoke(revoke) => LeaseId::from_wire(revoke.id).map(Revokes::One),
        // These replace leases, or pass their timers to another cluster.
        O::Mirror(_) | O::StageSet(_) | O::ConnectionRemove(_) | O::ForceNewCluster(_) => {
            Some(Revokes::Any)
        }
        O::Put(_) | O::DeleteRange(_) | O::Txn(_) | O::Compact(_) | O::Alarm(_) => None,
        O::LeaseGrant(_) | O::LeaseCheckpoint(_) => None,
        O::Bootstrap(_) | O::MemberAdd(_) | O::MemberRemove(_) | O::WantedSet(_) => None,
        O::MemberUpdate(_) | O::MemberPromote(_) | O::MemberPublish(_) => None,
        O::AuthEnable(_) | O::AuthDisable(_) | O::Authenticate(_) => None,
        O::UserAdd(_) | O::UserDelete(_) | O::UserChangePassword(_) => None,
        O::UserGrantRole(_) | O::UserRevokeRole(_) | O::RoleAdd(_) | O::RoleDelete(_) => None,
        O::RoleGrantPermission(_) | O::RoleRevokePermission(_) => None,
        O::ClusterVersionSet(_) | O::DowngradeSet(_) | O::FormatSet(_) | O::AuditSet(_) => None,
        O::CapacitySet(_) | O::ReadModeSet(_) | O::ClosedTimestamp(_) => None,
        O::AccountSet(_) | O::TimingSet(_) | O::ConnectionSet(_) | O::BudgetsSet(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_entry_until_applied() {
        let [one, two] = [1, 2].map(|id| LeaseId::from_wire(id).unwrap());
        let mut unapplied = UnappliedRevokes::default();
        unapplied.add(9, &[(4, Revokes::One(one)), (5, Revokes::Any), (7, Revokes::One(one))]);
        let mut after = |applied| {
            unapplied.advance(applied);
            [one, two].map(|id| unapplied.may_revoke(id))
        };
        assert_eq!(after(4), [true, true]);
        assert_eq!(after(5), [true, false]);
        assert_eq!(after(7), [false, false]);
    }
}
