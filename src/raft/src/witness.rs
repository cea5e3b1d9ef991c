//! Witnesses: voters that store the log but no keys. This file has their snapshots.
//!
//! A witness cannot serve clients, so it campaigns only when a data-bearing voter requests votes
//! while lacking entries that the witness has. It leads until such a voter has caught up, then
//! transfers leadership. If the voter's log is equally long, the witness votes for it and never
//! leads.

use super::{apply::SnapshotData, snapshot::outgoing::OutgoingSnapshot};
use orrery_storage::Scope;
use orrery_tables::membership::{Members, Role};
use orrery_types::MemberId;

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
