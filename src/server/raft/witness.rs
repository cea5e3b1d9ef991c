//! Members that vote and have the log, and hold no keys: when one of them leads, and what is sent
//! to it and by it.
//!
//! A witness could serve no client, so it stands for election only when a voter that holds keys
//! asks for votes and lacks entries that the witness has. It leads until such a voter has them,
//! too, and hands over. A voter with as long a log wins its votes, and the witness never leads.

use std::{collections::BTreeSet, sync::RwLock};

use openraft::async_runtime::watch::WatchReceiver;

use super::{Raft, TRANSFER_LAG_MAX, apply::SnapshotData, matched, snapshot::outgoing::Picture};
use crate::{
    membership::{Members, Role},
    storage::Scope,
};
use base::types::{LogId, MemberId};

const UNPOISONED: &str = "no code panics while it holds this lock";

/// Which members are witnesses, as far as this one knows.
#[derive(Default)]
pub(super) struct Witnesses(RwLock<BTreeSet<MemberId>>);

/// Which member comes first when the leader is gone: the one with the longest log, of those with
/// the same log one that holds keys, and then the one with the greatest id.
pub(super) type Rank = (Option<LogId>, bool, MemberId);

impl Raft {
    pub(crate) fn know_witnesses(&self, ids: BTreeSet<MemberId>) {
        *self.0.candidacy.witnesses.0.write().expect(UNPOISONED) = ids;
    }

    pub(crate) fn is_witness(&self, id: MemberId) -> bool {
        self.0.candidacy.witnesses.0.read().expect(UNPOISONED).contains(&id)
    }

    pub(super) fn rank(&self, last: Option<LogId>, id: MemberId) -> Rank {
        (last, !self.is_witness(id), id)
    }

    /// Index of the newest entry that this member's log no longer has.
    pub(crate) fn purged(&self) -> Option<u64> {
        let metrics = self.0.runs.now().open.data_metrics();
        metrics.borrow_watched().purged.as_ref().map(super::openraft_index)
    }

    /// Waits until this member leads and a voter that holds keys has its log, but for a few entries
    /// that are under way. `None` when Raft ends before.
    pub(crate) async fn until_relieved(&self) -> Option<MemberId> {
        self.until(|metrics| {
            let last = metrics.last_log_index.unwrap_or(0);
            let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
            let can_lead = |id: MemberId| {
                let votes = voters.contains(&id.0) && !self.is_witness(id);
                votes && id != self.0.id && self.0.peers.connected(id).is_some()
            };
            let is_near = |at: Option<u64>| at.is_some_and(|at| at + TRANSFER_LAG_MAX >= last);
            let mut fit = matched(metrics)?;
            fit.retain(|id, index| can_lead(*id) && is_near(*index));
            // Two witnesses that do not know yet what the other is must not take turns for ever.
            let turn = usize::try_from(metrics.current_term).unwrap_or(0) % fit.len().max(1);
            fit.into_keys().nth(turn)
        })
        .await
    }

    /// Index of the newest entry that is committed and that all of these members have; `None` when
    /// this member does not lead.
    pub(crate) fn shared_by(&self, ids: impl IntoIterator<Item = MemberId>) -> Option<u64> {
        let matched = self.look(matched)?;
        let others = ids.into_iter().filter(|id| *id != self.0.id);
        let has = others.map(|id| matched.get(&id).copied().flatten().unwrap_or(0));
        Some(has.fold(self.committed_index(), u64::min))
    }
}

/// The part of a snapshot that a member is sent: no keys if it is a witness. The error says why
/// there is nothing to send.
pub(super) fn parcel(data: SnapshotData, to: MemberId) -> Result<(Picture, Scope), &'static str> {
    match data {
        SnapshotData::Incoming(_) => Err("a snapshot that came in can't be sent on"),
        SnapshotData::Outgoing(picture) if picture.store.scope() == Scope::Cluster => {
            Err("a witness has no keys to send")
        }
        SnapshotData::Outgoing(picture) => {
            // If the picture can't be read, the export says so.
            let role =
                Members::read(&*picture.store).map_or(Role::Voter, |members| members.role(to));
            let scope = if role == Role::Witness { Scope::Cluster } else { Scope::Everything };
            Ok((picture, scope))
        }
    }
}
