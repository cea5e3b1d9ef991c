//! Witnesses: voters that store the log but no keys. Covers their leadership and snapshots.
//!
//! A witness cannot serve clients, so it campaigns only when a data-bearing voter requests votes
//! while lacking entries that the witness has. It leads until such a voter has caught up, then
//! transfers leadership. If the voter's log is equally long, the witness votes for it and never
//! leads.

use std::{collections::BTreeSet, sync::RwLock};

use openraft::async_runtime::watch::WatchReceiver;

use super::{
    Raft, TRANSFER_LAG_MAX, apply::SnapshotData, matched, snapshot::outgoing::OutgoingSnapshot,
};
use orrery_storage::Scope;
use orrery_tables::membership::{Members, Role};
use orrery_types::{LogId, MemberId};

const UNPOISONED: &str = "lock is not poisoned";

/// The members locally known to be witnesses.
#[derive(Default)]
pub(super) struct Witnesses(RwLock<BTreeSet<MemberId>>);

/// Precedence in a fast election: longest log, then data-bearing over witness, then highest ID.
pub(super) type Rank = (Option<LogId>, bool, MemberId);

impl Raft {
    pub fn set_witnesses(&self, ids: BTreeSet<MemberId>) {
        *self.0.candidacy.witnesses.0.write().expect(UNPOISONED) = ids;
    }

    pub fn is_witness(&self, id: MemberId) -> bool {
        self.0.candidacy.witnesses.0.read().expect(UNPOISONED).contains(&id)
    }

    pub(super) fn rank(&self, last: Option<LogId>, id: MemberId) -> Rank {
        (last, !self.is_witness(id), id)
    }

    /// Returns the index of the last purged entry.
    pub fn purged(&self) -> Option<u64> {
        let metrics = self.0.supervisor.current().raft.data_metrics();
        metrics.borrow_watched().purged.as_ref().map(super::openraft_index)
    }

    /// Waits until this member is the leader and a data-bearing voter has caught up, apart from a
    /// few in-flight entries. Returns that voter, or `None` if Raft stops first.
    pub async fn wait_for_transferee(&self) -> Option<MemberId> {
        self.wait_metrics(|metrics| {
            let last = metrics.last_log_index.unwrap_or(0);
            let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
            let can_lead = |id: MemberId| {
                let is_voter = voters.contains(&id.0) && !self.is_witness(id);
                is_voter && id != self.0.id && self.0.peers.connected(id).is_some()
            };
            let is_near = |at: Option<u64>| at.is_some_and(|at| at + TRANSFER_LAG_MAX >= last);
            let mut eligible = matched(metrics)?;
            eligible.retain(|id, index| can_lead(*id) && is_near(*index));
            // Rotate by term, so that two witnesses unaware of each other's role do not pass
            // leadership back and forth forever.
            let pick = usize::try_from(metrics.current_term).unwrap_or(0) % eligible.len().max(1);
            eligible.into_keys().nth(pick)
        })
        .await
    }

    /// Returns the highest committed index that all of `ids` have replicated, or `None` if this
    /// member is not the leader.
    pub fn replicated_index(&self, ids: impl IntoIterator<Item = MemberId>) -> Option<u64> {
        let matched = self.with_metrics(matched)?;
        let others = ids.into_iter().filter(|id| *id != self.0.id);
        let indexes = others.map(|id| matched.get(&id).copied().flatten().unwrap_or(0));
        Some(indexes.fold(self.committed_index(), u64::min))
    }
}

/// Returns the snapshot and the scope to send to `to`; a witness gets no keys. Fails with a reason
/// if there is nothing to send.
pub(super) fn snapshot_for(
    data: SnapshotData,
    to: MemberId,
) -> Result<(OutgoingSnapshot, Scope), &'static str> {
    match data {
        SnapshotData::Incoming(_) => Err("cannot forward an incoming snapshot"),
        SnapshotData::Outgoing(snapshot) if snapshot.store.scope() == Scope::Cluster => {
            Err("a witness has no keys to send")
        }
        SnapshotData::Outgoing(snapshot) => {
            // A read error resurfaces during the export.
            let role = Members::read(&*snapshot.store).map_or(Role::Voter, |list| list.role(to));
            let scope = if role == Role::Witness { Scope::Cluster } else { Scope::Everything };
            Ok((snapshot, scope))
        }
    }
}
