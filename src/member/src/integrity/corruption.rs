//! etcd's corruption checks: initial, periodic and after compactions.
//!
//! A member compares its hash with its peers' before it starts serving. From then on the leader
//! collects all hashes and raises a CORRUPT alarm for each member that differs.

mod verdict;

use std::{sync::Arc, time::Duration};

use tracing::{error, info, warn};

use self::verdict::{Hash, Verdict};
use orrery_concurrency::watch;
use orrery_proto::{
    command::command::Operation,
    etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
    peer::{HashKv, HashKvReply, hash_kv_reply::Failure},
};
use orrery_raft::{Peers, Raft};
use orrery_requests::{
    Error,
    compaction::hashes::Hashes,
    leadership::leader_ticker,
    peer_rpc::request,
    proposal::Proposer,
    read::{Freshness, Reader},
};
use orrery_tables::{
    alarm::{Alarm, Alarms, Kind},
    membership::{Members, Role},
    mvcc,
};
use orrery_types::{Identity, MemberId, Revision};

/// Schedule of the corruption checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CorruptionConfig {
    pub at_start: bool,
    /// Interval between full checks.
    pub period: Option<Duration>,
    /// Interval between compact hash checks.
    pub compaction_period: Option<Duration>,
}

/// The local data differs from that of the peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0} found data inconsistency with peers")]
pub struct Inconsistent(pub MemberId);

/// Fetches and compares the peers' hashes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct HashChecker {
    pub(crate) identity: Identity,
    pub(crate) hashes: Hashes,
    pub(crate) peers: Peers,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    /// Timeout for a peer to compute its hash.
    pub(crate) timeout: Duration,
}

/// A peer's HashKV result.
struct PeerHash {
    member: MemberId,
    result: Result<Hash, Failure>,
}

impl HashChecker {
    /// Runs the initial corruption check. Ignores peers that are unreachable, behind, ahead, or
    /// compacted at a different revision.
    ///
    /// # Errors
    /// Fails if a peer has the same compact revision but a different hash.
    pub(crate) async fn initial_check(&self) -> Result<(), Inconsistent> {
        let local = self.identity.member;
        info!(
            "local-member-id" = %local,
            timeout = ?self.timeout,
            "starting initial corruption check"
        );
        let own = match self.hashes.at(0).await {
            Ok((own, _)) => own,
            Err(error) => {
                error!(%error, "checkInitialHashKV failed");
                return Err(Inconsistent(local));
            }
        };
        let mut differs = false;
        for PeerHash { member, result } in self.peer_hashes(own.hash_revision).await {
            match result {
                Ok(other) if other.hash == own.hash => (),
                Ok(other) => {
                    let same_compact = other.compact_revision == compact_rev(&own);
                    differs |= same_compact;
                    let message = if same_compact {
                        "found different hash values from remote peer"
                    } else {
                        "found different compact revision values from remote peer"
                    };
                    warn!(
                        "local-member-id" = %local,
                        "local-member-revision" = own.hash_revision,
                        "local-member-compact-revision" = compact_rev(&own),
                        "local-member-hash" = own.hash,
                        "remote-peer-id" = %member,
                        "remote-peer-revision" = other.revision,
                        "remote-peer-compact-revision" = other.compact_revision,
                        "remote-peer-hash" = other.hash,
                        "{message}"
                    );
                }
                Err(Failure::Future) => {
                    warn!("remote-peer-id" = %member, "cannot fetch hash from slow remote peer");
                }
                Err(Failure::Compacted) => warn!(
                    "remote-peer-id" = %member,
                    "cannot fetch hash from remote peer; local member is behind"
                ),
                Err(Failure::None | Failure::Failed) => (),
            }
        }
        if differs {
            let err = Inconsistent(local);
            error!(error = %err, "checkInitialHashKV failed");
            return Err(err);
        }
        info!("local-member-id" = %local, "initial corruption checking passed; no corruption");
        Ok(())
    }

    async fn peer_hashes(&self, revision: i64) -> Vec<PeerHash> {
        let ids: Vec<MemberId> = {
            let members = self.members.borrow();
            let ids = members.rows.iter().map(|row| MemberId(row.member.id));
            ids.filter(|id| members.role(*id) != Role::Witness).collect()
        };
        let others = ids.into_iter().filter(|id| *id != self.identity.member);
        let calls = others.map(|member| async move {
            PeerHash { member, result: self.peer_hash(member, revision).await }
        });
        futures::future::join_all(calls).await
    }

    async fn peer_hash(&self, member: MemberId, revision: i64) -> Result<Hash, Failure> {
        let result = request::call(&self.peers, member, HashKv { revision }, self.timeout).await;
        let reply = result.map_err(|error| {
            warn!(
                "requested-revision" = revision,
                "remote-peer-id" = %member,
                %error,
                "failed hash kv request"
            );
            Failure::Failed
        })?;
        match reply.failure() {
            Failure::None => Ok(Hash {
                hash: reply.hash,
                revision: reply.revision,
                compact_revision: reply.compact_revision,
            }),
            failure @ (Failure::Compacted | Failure::Future | Failure::Failed) => Err(failure),
        }
    }
}

/// Returns the compact revision in wire form: -1, as in etcd, if the store was never compacted.
fn compact_rev(hash: &mvcc::HashKv) -> i64 {
    hash.compact_revision.map_or(-1, Revision::get)
}

/// Handles a peer's HashKV request.
pub(crate) async fn handle_hash_kv(hashes: &Hashes, revision: i64) -> HashKvReply {
    let failure = match hashes.at(revision).await {
        Ok((hash, rev)) => {
            return HashKvReply {
                failure: Failure::None.into(),
                hash: hash.hash,
                compact_revision: compact_rev(&hash),
                revision: rev.get(),
            };
        }
        Err(mvcc::Error::Compacted(_)) => Failure::Compacted,
        Err(mvcc::Error::FutureRevision(_)) => Failure::Future,
        Err(mvcc::Error::Storage(error)) => {
            warn!(%error, "failed to get hashKV");
            Failure::Failed
        }
    };
    HashKvReply { failure: failure.into(), ..HashKvReply::default() }
}

/// Runs the periodic and compact hash checks on the leader.
pub(crate) struct CorruptionChecker {
    checker: HashChecker,
    config: CorruptionConfig,
    reader: Reader,
    proposer: Proposer,
    alarms: watch::Receiver<Arc<Alarms>>,
}

impl CorruptionChecker {
    pub(crate) fn new(
        checker: HashChecker,
        config: CorruptionConfig,
        reader: Reader,
        proposer: Proposer,
        alarms: watch::Receiver<Arc<Alarms>>,
    ) -> CorruptionChecker {
        CorruptionChecker { checker, config, reader, proposer, alarms }
    }

    /// Runs the checks whenever this member is the leader, until Raft stops.
    pub(crate) async fn run(self, raft: Raft) {
        let periodic = async {
            let Some(period) = self.config.period else { return };
            info!(interval = ?period, "enabled corruption checking");
            let mut ticker = leader_ticker(&raft);
            while let Some(()) = ticker.after(period).await {
                if let Err(error) = self.periodic_check().await {
                    warn!(%error, "failed to check hash KV");
                }
            }
        };
        let compactions = async {
            let Some(period) = self.config.compaction_period else { return };
            let mut checked = 0;
            let mut ticker = leader_ticker(&raft);
            while let Some(()) = ticker.after(period).await {
                checked = self.compact_hash_check(checked).await;
            }
        };
        tokio::join!(periodic, compactions);
    }

    async fn periodic_check(&self) -> Result<(), Error> {
        let checker = &self.checker;
        let (before, _) = checker.hashes.at(0).await?;
        let results = checker.peer_hashes(before.hash_revision).await;
        // Catch up with everything that the peers had applied when they responded.
        self.reader.view(Freshness::Linearizable).await?;
        let (after, rev) = checker.hashes.at(0).await?;
        let peers = results.iter().filter_map(|peer| Some((peer.member, peer.result.ok()?)));
        let peers: Vec<(MemberId, Hash)> = peers.collect();
        let member = checker.identity.member;
        let own = verdict::LeaderHashes {
            member,
            before: hash(&before, before.hash_revision),
            after: hash(&after, rev.get()),
            after_at: after.hash_revision,
        };
        if let Some((corrupt, reason)) = verdict::check_full(&own, &peers) {
            warn!(
                "leader-revision" = rev.get(),
                "leader-compact-revision" = own.after.compact_revision,
                "leader-hash" = own.before.hash,
                "follower-peer-id" = %corrupt,
                "{reason}"
            );
            self.raise_alarm(corrupt).await;
        }
        info!("number-of-peers-checked" = peers.len(), "finished peer corruption check");
        Ok(())
    }

    /// Checks the hashes of compactions after revision `checked`, latest first. Returns the latest
    /// revision on which all members agree.
    async fn compact_hash_check(&self, checked: i64) -> i64 {
        let checker = &self.checker;
        let local = checker.identity.member;
        info!("local-member-id" = %local, "starting compact hash check");
        let hashes = checker.hashes.compaction_hashes();
        let due = hashes.iter().rev().filter(|hash| hash.hash_revision > checked);
        let mut count = 0;
        for own in due {
            count += 1;
            let results = checker.peer_hashes(own.hash_revision).await;
            if results.is_empty() {
                continue;
            }
            let total = results.len();
            let peers = results.into_iter().filter_map(|p| Some((p.member, p.result.ok()?)));
            let peers: Vec<(MemberId, Hash)> = peers.collect();
            match verdict::check_compaction(local, hash(own, own.hash_revision), &peers, total) {
                Verdict::Same => {
                    info!(
                        "number-of-peers-checked" = total,
                        revision = own.hash_revision,
                        compactRevision = compact_rev(own),
                        "successfully checked hash on whole cluster"
                    );
                    log_finished(count);
                    return own.hash_revision;
                }
                Verdict::Incomplete { checked } => warn!(
                    "number-of-peers-checked" = checked,
                    "number-of-peers" = total,
                    revision = own.hash_revision,
                    compactRevision = compact_rev(own),
                    "skipped revision in compaction hash check; was not able to check all peers"
                ),
                Verdict::Different(corrupt) => {
                    for member in corrupt {
                        error!(
                            "leader-id" = %local,
                            "leader-revision" = own.hash_revision,
                            "leader-compact-revision" = compact_rev(own),
                            "leader-hash" = own.hash,
                            "peer-ids" = %member,
                            "Detected compaction hash mismatch"
                        );
                        self.raise_alarm(member).await;
                    }
                    log_finished(count);
                    return checked;
                }
            }
        }
        log_finished(count);
        checked
    }

    async fn raise_alarm(&self, member: MemberId) {
        let alarm = Alarm { kind: Kind::CORRUPT, member };
        if self.alarms.borrow().contains(alarm) {
            return;
        }
        error!("peer-id" = %member, "found data inconsistency with peers");
        let action = AlarmAction::Activate as i32;
        let alarm = alarm.to_wire();
        let request = AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm };
        if let Err(error) = self.proposer.command(Operation::Alarm(request)).await {
            warn!(%error, "failed to raise CORRUPT alarm; will retry at next check");
        }
    }
}

fn hash(kv: &mvcc::HashKv, revision: i64) -> Hash {
    Hash { hash: kv.hash, revision, compact_revision: compact_rev(kv) }
}

fn log_finished(count: usize) {
    info!("number-of-hashes-checked" = count, "finished compaction hash check");
}
