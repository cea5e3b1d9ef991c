//! Forced recovery from quorum loss: inspects the surviving members and restarts one as a new
//! cluster.
//!
//! The lost members may return with a history that extends past the survivor's. The recovered
//! cluster therefore gets a new cluster id. Clients can tell the two apart, and members of the old
//! cluster are rejected, which makes them exit.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::{BoxFuture, join_all};
use tracing::info;

use crate::{ExitReason, Options};
use orrery_backup::{BackupStore, History, HistoryFilter};
use orrery_concurrency::watch;
use orrery_proto::{
    care::history_identity::Origin,
    command::ForceNewCluster,
    etcdserverpb::Member,
    peer::LogRequest,
    region::{BackupEnd, MemberLeft, MemberLog, Recovery, RegionsForceRecoverResponse},
};
use orrery_raft::{PeerError, Raft, StartError};
use orrery_requests::{Error, RecoveryError, peer_rpc::request};
use orrery_storage::Storage;
use orrery_tables::{
    membership::{Members, Role, history},
    mvcc::Head,
};
use orrery_types::{ClusterId, LogId, MemberId};

/// Amount added to the survivor's revision, to exceed any revision that clients of the lost
/// majority can have seen. etcd's documentation recommends this value, for a week of 1,500 writes
/// per second.
const REVISION_BUMP: i64 = 1_000_000_000;

/// Timeout for a peer's response: several intercontinental round trips.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for listing the backup.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Recovers a cluster that has lost a majority of its members. Cheap to clone.
#[derive(Clone)]
pub struct QuorumRecovery {
    raft: Raft,
    storage: Storage,
    members: watch::Receiver<Arc<Members>>,
    role: Role,
    cluster: ClusterId,
    backup: Option<BackupStore>,
    /// Signals the process to stop this member, with the reason.
    exit: watch::Sender<Option<ExitReason>>,
}

impl QuorumRecovery {
    pub(crate) fn new(
        raft: &Raft,
        storage: &Storage,
        members: &watch::Receiver<Arc<Members>>,
        options: &Options,
        exit: watch::Sender<Option<ExitReason>>,
    ) -> QuorumRecovery {
        let raft = raft.clone();
        let storage = storage.clone();
        let members = members.clone();
        let role = options.labels.role();
        let cluster = options.identity.cluster;
        let backup = options.admin.backup.clone().filter(|_| role != Role::Witness);
        QuorumRecovery { raft, storage, members, role, cluster, backup, exit }
    }

    /// Returns the ID of this member's history, if a forced start has begun it.
    pub(crate) fn forced_history(&self) -> Option<u64> {
        let history = history::read(&self.storage.snapshot()).ok()?;
        (history.origin() == Origin::ForcedRecovery).then_some(history.id)
    }

    /// Returns the state of the local log.
    pub(crate) fn log(&self) -> Result<MemberLog, Error> {
        let last = self.raft.last_entry().unwrap_or(LogId { term: 0, node: 0, index: 0 });
        // Read before the revision, so that an entry applied in between is counted twice rather
        // than missed.
        let applied = self.raft.applied().index();
        let leaderless_ms = self.raft.leaderless_for().as_millis();
        Ok(MemberLog {
            last_index: last.index,
            last_term: last.term,
            last_leader: last.node,
            committed: self.raft.committed_index(),
            applied,
            revision: Head::read(&self.storage.snapshot())?.revision.get(),
            leaderless_ms: u64::try_from(leaderless_ms).unwrap_or(u64::MAX),
        })
    }

    /// Reports the surviving members. With `accept_data_loss`, this member also exits with
    /// [`ExitReason::Recovering`] and restarts as a single-member cluster. The caller fills in the
    /// header.
    ///
    /// # Errors
    /// Fails with a [`RecoveryError`], or if the store cannot be read.
    pub fn recover(
        &self,
        accept_data_loss: bool,
    ) -> BoxFuture<'_, Result<RegionsForceRecoverResponse, Error>> {
        // Boxed, because a future is otherwise compiled in each crate that polls it.
        Box::pin(self.check_and_recover(accept_data_loss))
    }

    async fn check_and_recover(
        &self,
        accept_data_loss: bool,
    ) -> Result<RegionsForceRecoverResponse, Error> {
        let histories = if accept_data_loss { self.histories().await } else { Vec::new() };
        let members = self.members.borrow().clone();
        let logs = self.logs(&members).await?;
        self.check_quorum_lost(&members, &logs)?;
        let local = self.raft.id();
        let with_keys = logs.iter().filter(|(id, _)| members.role(**id) != Role::Witness);
        let with_keys = with_keys.map(|(id, log)| (*id, *log)).collect();
        let newest = newest(&with_keys, local).ok_or(RecoveryError::NoKeys)?;
        let rows = members.rows.iter().map(|row| member_report(&members, &row.member, &logs));
        let report = RegionsForceRecoverResponse {
            members: rows.collect(),
            newest: newest.0,
            ..RegionsForceRecoverResponse::default()
        };
        if !accept_data_loss {
            return Ok(RegionsForceRecoverResponse { backup: self.backup_end().await, ..report });
        }
        if newest != local {
            return Err(RecoveryError::Behind(name(&members, newest)).into());
        }
        // Use the role from the flags: the membership list cannot be updated without a leader.
        if self.role == Role::Read {
            return Err(RecoveryError::ReadReplica(name(&members, local)).into());
        }
        let log = logs.get(&local).copied().unwrap_or_default();
        let excess = History::revision_bump(&histories, log.revision).cast_signed() - REVISION_BUMP;
        let recovery =
            plan_recovery(&MemberLog { revision: log.revision.saturating_add(excess), ..log })?;
        let signalled = self.exit.send_if_modified(|exit| {
            let was_running = exit.is_none();
            exit.get_or_insert(ExitReason::Recovering(recovery));
            was_running
        });
        if !signalled {
            return Err(Error::Stopped);
        }
        Ok(RegionsForceRecoverResponse {
            recovery: Some(recovery),
            epoch: members.epoch() + 1,
            committed: log.last_index + orrery_raft::FORCED_ENTRIES,
            ..report
        })
    }

    /// Returns all histories in the backup, or none if it cannot be read.
    async fn histories(&self) -> Vec<History> {
        let Some(store) = &self.backup else { return Vec::new() };
        let all = tokio::time::timeout(BACKUP_TIMEOUT, History::all(store)).await;
        all.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Returns the end of this cluster's backup, if this member has a backup store.
    async fn backup_end(&self) -> Option<BackupEnd> {
        let store = self.backup.as_ref()?;
        let list = async {
            let owner = Some(history::owner(&self.storage.snapshot())?);
            let filter = HistoryFilter { cluster: Some(self.cluster), id: None, owner };
            Ok((History::list(store, &filter).await?, History::all(store).await?))
        };
        let error = match tokio::time::timeout(BACKUP_TIMEOUT, list).await {
            Ok(Ok((histories, all))) => {
                let end = histories.iter().map(|history| history.newest).max().unwrap_or_default();
                let index = end.last;
                let term = end.term;
                let revision = end.revision;
                let child =
                    all.iter().find(|child| histories.iter().any(|own| child.replaces(own)));
                let error =
                    child.map(|h| format!("history {} has replaced this one", h.identity.name()));
                return Some(BackupEnd { index, term, revision, error: error.unwrap_or_default() });
            }
            Ok(Err(orrery_backup::Error::NotFound(_))) => String::new(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("{} did not respond within {BACKUP_TIMEOUT:?}", store.url()),
        };
        Some(BackupEnd { error, ..BackupEnd::default() })
    }

    /// Collects the log state of every reachable member, including this one.
    async fn logs(&self, members: &Members) -> Result<BTreeMap<MemberId, MemberLog>, Error> {
        let local = self.raft.id();
        let listed = members.rows.iter().map(|row| MemberId(row.member.id));
        let mut others: BTreeSet<MemberId> =
            listed.chain(self.raft.membership().voters()).collect();
        others.remove(&local);
        let requests = others.into_iter().map(async |id| Some((id, self.fetch_log(id).await?)));
        let mut logs: BTreeMap<_, _> = join_all(requests).await.into_iter().flatten().collect();
        logs.insert(local, self.log()?);
        Ok(logs)
    }

    async fn fetch_log(&self, member: MemberId) -> Option<MemberLog> {
        match request::call(self.raft.peers(), member, LogRequest {}, PEER_TIMEOUT).await {
            Ok(log) => Some(log),
            // The peer runs a release that does not support this request.
            Err(PeerError::Failed(_)) => Some(MemberLog::default()),
            Err(_) => None,
        }
    }

    fn check_quorum_lost(
        &self,
        members: &Members,
        logs: &BTreeMap<MemberId, MemberLog>,
    ) -> Result<(), RecoveryError> {
        if let Some(leader) = self.raft.leadership().borrow().leader {
            return Err(RecoveryError::HasLeader(name(members, leader)));
        }
        let reachable: BTreeSet<MemberId> = logs.keys().copied().collect();
        if self.raft.membership().is_quorum(&reachable) {
            let names: Vec<String> = reachable.iter().map(|id| name(members, *id)).collect();
            return Err(RecoveryError::HasQuorum(names.join(", ")));
        }
        Ok(())
    }
}

/// Returns the member with the most up-to-date log by Raft's election rule. It has every committed
/// entry that any of them has. Ties go to this member, then to the lowest id.
fn newest(logs: &BTreeMap<MemberId, MemberLog>, local: MemberId) -> Option<MemberId> {
    let rank = |(id, log): &(&MemberId, &MemberLog)| {
        let term = log.last_term;
        let node = log.last_leader;
        let index = log.last_index;
        (LogId { term, node, index }, **id == local, Reverse(**id))
    };
    logs.iter().max_by_key(rank).map(|(id, _)| *id)
}

/// Chooses the cluster id and revision of the recovered cluster.
fn plan_recovery(log: &MemberLog) -> Result<Recovery, RecoveryError> {
    // Each unapplied entry creates at most one revision.
    let unapplied = i64::try_from(log.last_index.saturating_sub(log.applied)).unwrap_or(i64::MAX);
    let revision = log.revision.checked_add(unapplied);
    let revision = revision.and_then(|revision| revision.checked_add(REVISION_BUMP));
    let revision = revision.ok_or(RecoveryError::RevisionTooLarge(log.revision))?;
    // The id is random so that two partitioned survivors cannot become the same cluster.
    Ok(Recovery { cluster_id: rand::random::<u64>().max(1), revision })
}

fn member_report(
    members: &Members,
    member: &Member,
    logs: &BTreeMap<MemberId, MemberLog>,
) -> MemberLeft {
    let id = MemberId(member.id);
    let labels = members.labels(id);
    MemberLeft {
        id: id.0,
        name: member.name.clone(),
        region: labels.region.clone(),
        zone: labels.zone.clone(),
        is_learner: member.is_learner,
        client_urls: member.client_ur_ls.clone(),
        log: logs.get(&id).copied(),
    }
}

/// Formats a member's name and region for operators.
fn name(members: &Members, id: MemberId) -> String {
    let name = members.get(id).map_or("", |row| &row.member.name);
    let name = if name.is_empty() { id.to_string() } else { name.to_owned() };
    match members.labels(id).region.as_str() {
        "" => name,
        region => format!("{name} in {region}"),
    }
}

/// Rewrites the log and state into those of a single-member cluster. Runs before startup.
pub(crate) fn force_new_cluster(
    options: &Options,
    storage: &Storage,
    request: &ForceNewCluster,
) -> Result<(), StartError> {
    let files = options.files.clone();
    let log = options.log.clone();
    let forced = orrery_raft::force_new_cluster(files, log, storage, request.clone())?;
    if let Some(orrery_raft::ForceResult { committed_before, committed }) = forced {
        let identity = options.identity;
        info!(
            cluster_id = %identity.cluster, local_member_id = %identity.member,
            wal_commit_index = committed_before, commit_index = committed,
            "forcing restart member"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(local: u64, logs: &[(u64, (u64, u64, u64))], expected: u64) {
        let log = |(last_term, last_leader, last_index)| MemberLog {
            last_term,
            last_leader,
            last_index,
            ..MemberLog::default()
        };
        let logs = logs.iter().map(|(id, last)| (MemberId(*id), log(*last))).collect();
        assert_eq!(newest(&logs, MemberId(local)), Some(MemberId(expected)));
    }

    #[test]
    fn newest_log_follows_election_rule() {
        check(1, &[(1, (3, 1, 9))], 1);
        check(1, &[(1, (3, 1, 9)), (2, (3, 1, 10))], 2);
        // A longer log from a superseded leader loses.
        check(1, &[(1, (3, 1, 90)), (2, (4, 1, 10))], 2);
        check(1, &[(1, (3, 1, 90)), (2, (3, 2, 10))], 2);
        check(2, &[(1, (3, 1, 9)), (2, (3, 1, 9)), (3, (3, 1, 9))], 2);
        check(4, &[(1, (3, 1, 9)), (2, (3, 1, 9)), (4, (3, 1, 8))], 1);
    }

    #[test]
    fn revision_bump_covers_unapplied_entries() {
        let log = MemberLog { last_index: 25, applied: 20, revision: 17, ..MemberLog::default() };
        let (first, second) = (plan_recovery(&log).unwrap(), plan_recovery(&log).unwrap());
        assert_eq!(first.revision, 17 + 5 + REVISION_BUMP);
        assert_ne!(first.cluster_id, second.cluster_id);
        let log = MemberLog { revision: i64::MAX - 3, ..log };
        assert_eq!(plan_recovery(&log), Err(RecoveryError::RevisionTooLarge(i64::MAX - 3)));
    }
}
