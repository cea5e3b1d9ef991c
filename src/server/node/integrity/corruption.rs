//! etcd's corruption checks: initial, periodic and after compactions.
//!
//! A member compares its hash with its peers' before it starts serving. From then on the leader
//! collects all hashes and raises a CORRUPT alarm for each member that differs.

mod verdict;

use std::{sync::Arc, time::Duration};

use tracing::{error, info, warn};

use self::verdict::{Hash, Verdict};
use crate::{
    alarm::{Alarm, Alarms, Kind},
    membership::{Members, Role},
    mvcc,
    node::{
        Error,
        compaction::hashes::Hashes,
        leadership::while_leading,
        peer_rpc::request,
        proposal::Proposer,
        read::{Freshness, Reader},
    },
    raft::{Peers, Raft},
};
use base::{
    proto::{
        command::command::Operation,
        etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
        peer::{HashKv, HashKvReply, hash_kv_reply::Trouble},
    },
    sync::watch,
    types::{Identity, MemberId, Revision},
};

/// Schedule of the corruption checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CorruptionRules {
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
pub(crate) struct Comparison {
    pub(crate) identity: Identity,
    pub(crate) hashes: Hashes,
    pub(crate) peers: Peers,
    pub(crate) members: watch::Receiver<Arc<Members>>,
    /// Timeout for a peer to compute its hash.
    pub(crate) timeout: Duration,
}

/// A peer's HashKV result.
struct Answer {
    member: MemberId,
    found: Result<Hash, Trouble>,
}

impl Comparison {
    /// Runs the initial corruption check. Ignores peers that are unreachable, behind, ahead, or
    /// compacted at a different revision.
    ///
    /// # Errors
    /// Fails if a peer has the same compact revision but a different hash.
    pub(crate) async fn at_start(&self) -> Result<(), Inconsistent> {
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
        for Answer { member, found } in self.ask_all(own.hash_revision).await {
            match found {
                Ok(other) if other.hash == own.hash => (),
                Ok(other) => {
                    let same_floor = other.compact_revision == floor(&own);
                    differs |= same_floor;
                    let message = match same_floor {
                        true => "found different hash values from remote peer",
                        false => "found different compact revision values from remote peer",
                    };
                    warn!(
                        "local-member-id" = %local,
                        "local-member-revision" = own.hash_revision,
                        "local-member-compact-revision" = floor(&own),
                        "local-member-hash" = own.hash,
                        "remote-peer-id" = %member,
                        "remote-peer-revision" = other.revision,
                        "remote-peer-compact-revision" = other.compact_revision,
                        "remote-peer-hash" = other.hash,
                        "{message}"
                    );
                }
                Err(Trouble::Future) => {
                    warn!("remote-peer-id" = %member, "cannot fetch hash from slow remote peer");
                }
                Err(Trouble::Compacted) => warn!(
                    "remote-peer-id" = %member,
                    "cannot fetch hash from remote peer; local member is behind"
                ),
                Err(Trouble::None | Trouble::Failed) => (),
            }
        }
        if differs {
            let found = Inconsistent(local);
            error!(error = %found, "checkInitialHashKV failed");
            return Err(found);
        }
        info!(
            "local-member-id" = %local,
            "initial corruption checking passed; no corruption"
        );
        Ok(())
    }

    async fn ask_all(&self, revision: i64) -> Vec<Answer> {
        let ids: Vec<MemberId> = {
            let members = self.members.borrow();
            let ids = members.rows.iter().map(|row| MemberId(row.member.id));
            ids.filter(|id| members.role(*id) != Role::Witness).collect()
        };
        let others = ids.into_iter().filter(|id| *id != self.identity.member);
        let asked = others.map(|member| async move {
            Answer { member, found: self.ask(member, revision).await }
        });
        futures::future::join_all(asked).await
    }

    async fn ask(&self, member: MemberId, revision: i64) -> Result<Hash, Trouble> {
        let asked = request::ask(&self.peers, member, HashKv { revision }, self.timeout).await;
        let reply = asked.map_err(|error| {
            warn!(
                "requested-revision" = revision,
                "remote-peer-id" = %member,
                %error,
                "failed hash kv request"
            );
            Trouble::Failed
        })?;
        match reply.trouble() {
            Trouble::None => Ok(Hash {
                hash: reply.hash,
                revision: reply.revision,
                compact_revision: reply.compact_revision,
            }),
            trouble @ (Trouble::Compacted | Trouble::Future | Trouble::Failed) => Err(trouble),
        }
    }
}

/// Returns the compact revision in wire form: -1, as in etcd, if the store was never compacted.
fn floor(hash: &mvcc::HashKv) -> i64 {
    hash.compact_revision.map_or(-1, Revision::get)
}

/// Handles a peer's HashKV request.
pub(crate) async fn answer(hashes: &Hashes, revision: i64) -> HashKvReply {
    let trouble = match hashes.at(revision).await {
        Ok((found, now)) => {
            return HashKvReply {
                trouble: Trouble::None.into(),
                hash: found.hash,
                compact_revision: floor(&found),
                revision: now.get(),
            };
        }
        Err(mvcc::Error::Compacted(_)) => Trouble::Compacted,
        Err(mvcc::Error::FutureRevision(_)) => Trouble::Future,
        Err(mvcc::Error::Storage(error)) => {
            warn!(%error, "failed to get hashKV");
            Trouble::Failed
        }
    };
    HashKvReply { trouble: trouble.into(), ..HashKvReply::default() }
}

/// Runs the periodic and compact hash checks on the leader.
pub(crate) struct Watchman {
    comparison: Comparison,
    rules: CorruptionRules,
    reader: Reader,
    proposer: Proposer,
    alarms: watch::Receiver<Arc<Alarms>>,
}

impl Watchman {
    pub(crate) fn new(
        comparison: Comparison,
        rules: CorruptionRules,
        (reader, proposer): (Reader, Proposer),
        alarms: watch::Receiver<Arc<Alarms>>,
    ) -> Watchman {
        Watchman { comparison, rules, reader, proposer, alarms }
    }

    /// Runs the checks whenever this member is the leader, until Raft stops.
    pub(crate) async fn run(self, raft: Raft) {
        let everything = async {
            let Some(period) = self.rules.period else { return };
            info!(interval = ?period, "enabled corruption checking");
            let mut turns = while_leading(&raft);
            while let Some(()) = turns.after(period).await {
                if let Err(error) = self.compare().await {
                    warn!(%error, "failed to check hash KV");
                }
            }
        };
        let compactions = async {
            let Some(period) = self.rules.compaction_period else { return };
            let mut checked = 0;
            let mut turns = while_leading(&raft);
            while let Some(()) = turns.after(period).await {
                checked = self.compare_compactions(checked).await;
            }
        };
        tokio::join!(everything, compactions);
    }

    async fn compare(&self) -> Result<(), Error> {
        let comparison = &self.comparison;
        let (before, _) = comparison.hashes.at(0).await?;
        let answers = comparison.ask_all(before.hash_revision).await;
        // Catch up with everything that the peers had applied when they responded.
        self.reader.view(Freshness::Linearizable).await?;
        let (after, now) = comparison.hashes.at(0).await?;
        let found = answers.iter().filter_map(|answer| Some((answer.member, answer.found.ok()?)));
        let found: Vec<(MemberId, Hash)> = found.collect();
        let member = comparison.identity.member;
        let own = verdict::Own {
            member,
            before: hash(&before, before.hash_revision),
            after: hash(&after, now.get()),
            after_at: after.hash_revision,
        };
        if let Some((accused, why)) = verdict::of_everything(&own, &found) {
            warn!(
                "leader-revision" = now.get(),
                "leader-compact-revision" = own.after.compact_revision,
                "leader-hash" = own.before.hash,
                "follower-peer-id" = %accused,
                "{why}"
            );
            self.raise(accused).await;
        }
        info!("number-of-peers-checked" = found.len(), "finished peer corruption check");
        Ok(())
    }

    /// Checks the hashes of compactions after revision `checked`, latest first. Returns the latest
    /// revision on which all members agree.
    async fn compare_compactions(&self, checked: i64) -> i64 {
        let comparison = &self.comparison;
        let local = comparison.identity.member;
        info!("local-member-id" = %local, "starting compact hash check");
        let hashes = comparison.hashes.of_compactions();
        let due = hashes.iter().rev().filter(|hash| hash.hash_revision > checked);
        let mut count = 0;
        for own in due {
            count += 1;
            let answers = comparison.ask_all(own.hash_revision).await;
            if answers.is_empty() {
                continue;
            }
            let asked = answers.len();
            let found = answers.into_iter().filter_map(|it| Some((it.member, it.found.ok()?)));
            let found: Vec<(MemberId, Hash)> = found.collect();
            match verdict::of_compaction(local, hash(own, own.hash_revision), &found, asked) {
                Verdict::Same => {
                    info!(
                        "number-of-peers-checked" = asked,
                        revision = own.hash_revision,
                        compactRevision = floor(own),
                        "successfully checked hash on whole cluster"
                    );
                    log_finished(count);
                    return own.hash_revision;
                }
                Verdict::Unsure { checked } => warn!(
                    "number-of-peers-checked" = checked,
                    "number-of-peers" = asked,
                    revision = own.hash_revision,
                    compactRevision = floor(own),
                    "skipped revision in compaction hash check; was not able to check all peers"
                ),
                Verdict::Different(accused) => {
                    for member in accused {
                        error!(
                            "leader-id" = %local,
                            "leader-revision" = own.hash_revision,
                            "leader-compact-revision" = floor(own),
                            "leader-hash" = own.hash,
                            "peer-ids" = %member,
                            "Detected compaction hash mismatch"
                        );
                        self.raise(member).await;
                    }
                    log_finished(count);
                    return checked;
                }
            }
        }
        log_finished(count);
        checked
    }

    async fn raise(&self, member: MemberId) {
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

fn hash(found: &mvcc::HashKv, revision: i64) -> Hash {
    Hash { hash: found.hash, revision, compact_revision: floor(found) }
}

fn log_finished(count: usize) {
    info!("number-of-hashes-checked" = count, "finished compaction hash check");
}
