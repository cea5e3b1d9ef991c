//! Handles peer requests, whether they arrive over the network or from this process.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

use crate::{
    admin::AdminRpcHandler,
    election::{placement::Placement, timing::ElectionTimeoutTuner},
    integrity::corruption,
    membership::{address_lookup, peer_address::PeerAddressResolver},
    recovery::QuorumRecovery,
};
use base::{
    proto::care::{AdminPeerReply, admin_peer_request::Query},
    proto::peer::{
        CampaignReply, HeldVote, LeaseOrderReply, LeaseRenewReply, LeaseTimeToLiveReply,
        LeasesRenewReply, LogSharedReply, MemberHealthReply, MemberPromoteReply, NotLeader,
        Propose, ProposeOnce, ProposeReply, ReadIndexReply, Trace, reply::Reply, request::Request,
    },
    sync::watch,
    types::{LeaseId, MemberId, TraceContext},
};
use migration::MigrationSender;
use node::{
    compaction::hashes::Hashes,
    health::HealthMonitor,
    lease::lessor::Lessor,
    peer_rpc::{leader_client::LocalHandler, versions::PeerVersions},
    proposal::epoch_fence::EpochFence,
    rate_limit::LocalUsage,
};
use raft::{ApplyProgress, ProposeError, Raft, ReadError, VoteReport};

/// Maximum number of committed but unapplied entries before new proposals must wait.
const APPLY_GAP_MAX: u64 = 5000;

/// Time that proposals wait for apply to catch up before being rejected; etcd rejects them
/// immediately. Shorter than the request timeout, so the client learns that nothing was written.
const APPLY_GAP_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum command bytes in flight at the leader, from all members: twice the per-member limit.
/// Bounds the log's memory use while its disk is slow.
const BYTES_PROPOSED_MAX: usize = 128 << 20;

/// Maximum bytes that wait for the leader's log writer. Followers commit without the leader's disk,
/// so the bytes in flight do not bound that queue.
const LOG_QUEUE_BYTES_MAX: usize = BYTES_PROPOSED_MAX;

/// Interval between checks of a full log queue.
const LOG_QUEUE_POLL: Duration = Duration::from_millis(20);

type Services = (PeerVersions, MigrationSender, LocalUsage, AdminRpcHandler, HealthMonitor);

/// Dispatches each peer request to the responsible component. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PeerRequestHandler {
    raft: Raft,
    participants: watch::Receiver<BTreeSet<MemberId>>,
    lessor: Lessor,
    hashes: Hashes,
    placement: Placement,
    tuner: ElectionTimeoutTuner,
    pub(super) recovery: QuorumRecovery,
    in_flight: Arc<Semaphore>,
    fence: EpochFence,
    versions: PeerVersions,
    resolver: PeerAddressResolver,
    migration: MigrationSender,
    usage: LocalUsage,
    health: HealthMonitor,
    pub(super) admin: AdminRpcHandler,
}

impl PeerRequestHandler {
    pub(crate) fn new(
        raft: Raft,
        lessor: Lessor,
        hashes: Hashes,
        (placement, tuner, recovery): (Placement, ElectionTimeoutTuner, QuorumRecovery),
        (versions, migration, usage, admin, health): Services,
    ) -> PeerRequestHandler {
        let in_flight = Arc::new(Semaphore::new(BYTES_PROPOSED_MAX));
        let resolver = PeerAddressResolver::new(&raft, &versions);
        PeerRequestHandler {
            participants: raft.participants(),
            raft,
            lessor,
            hashes,
            placement,
            tuner,
            recovery,
            in_flight,
            fence: EpochFence::default(),
            versions,
            resolver,
            migration,
            usage,
            health,
            admin,
        }
    }

    /// Returns a handler for the requests that this member sends to itself.
    pub(crate) fn local_handler(&self) -> LocalHandler {
        let handler = Arc::new(self.clone());
        Arc::new(move |from, request| {
            let handler = handler.clone();
            async move { handler.handle(from, request).await }.boxed()
        })
    }

    pub(crate) async fn handle(&self, from: MemberId, request: Request) -> Reply {
        let not_leader = Reply::NotLeader(NotLeader {});
        if self.placement.is_witness() && needs_keys(&request) {
            return not_leader;
        }
        if needs_membership(&request) && !self.is_member(from) {
            return refusal(&request);
        }
        match request {
            Request::Propose(propose) => Reply::Propose(self.propose(propose).await),
            Request::ProposeOnce(req) => Reply::ProposeOnce(self.propose_once(from, req).await),
            Request::ReadIndex(req) => match self.raft.read_index(req.held.map(to_vote)).await {
                Ok(index) => Reply::ReadIndex(ReadIndexReply { index }),
                Err(ReadError::NotLeader | ReadError::NoQuorum | ReadError::Stopped) => not_leader,
            },
            Request::LeaseRenew(renew) => match self.lessor.renew(renew.id).await {
                Some(ttl) => Reply::LeaseRenew(LeaseRenewReply { ttl }),
                None => not_leader,
            },
            Request::LeasesRenew(renew) => match self.lessor.renew_all(&renew.ids).await {
                Some(ttls) => Reply::LeasesRenew(LeasesRenewReply { ttls }),
                None => not_leader,
            },
            Request::LeaseTimeToLive(req) => match self.time_to_live(req.id).await {
                Some(reply) => Reply::LeaseTimeToLive(reply),
                None => not_leader,
            },
            Request::LeaseOrder(_) => self.lease_order().await.unwrap_or(not_leader),
            Request::HashKv(req) => {
                Reply::HashKv(corruption::handle_hash_kv(&self.hashes, req.revision).await)
            }
            Request::MemberPromote(req) => match self.raft.learner_is_ready(MemberId(req.id)) {
                Some(ready) => Reply::MemberPromote(MemberPromoteReply { ready }),
                None => not_leader,
            },
            Request::RegionLead(req) => match self.placement.move_to_region(&req.region).await {
                Some(reply) => Reply::RegionLead(reply),
                None => not_leader,
            },
            Request::MemberHealth(_) => self.health().map_or(not_leader, Reply::MemberHealth),
            Request::LogShared(_) => match self.placement.replicated_index() {
                Some(upto) => Reply::LogShared(LogSharedReply { upto }),
                None => not_leader,
            },
            Request::Campaign(_) => {
                Reply::Campaign(CampaignReply { leads: self.placement.campaign().await })
            }
            Request::Health(report) => Reply::Health(self.health.exchange(from, report)),
            Request::Liveness(req) => Reply::Liveness(self.raft.on_liveness(from, req).await),
            Request::Suspicion(req) => Reply::Suspicion(self.raft.on_suspicion(from, req)),
            Request::ClockProbe(probe) => Reply::ClockProbe(self.raft.answer_clock_probe(probe)),
            Request::Timing(req) => Reply::Timing(self.tuner.handle(req).await),
            Request::Announce(req) => Reply::Announce(self.resolver.on_announce(from, req).await),
            Request::History(history) => Reply::History(self.raft.history().respond(from, history)),
            Request::Addresses(req) => Reply::Addresses(address_lookup::handle(&self.raft, req)),
            Request::Versions(req) => Reply::Versions(self.versions.handle(req).await),
            // A member with an unreadable store reports an empty log: it cannot seed a recovery.
            Request::Log(_) => Reply::Log(self.recovery.log().unwrap_or_default()),
            Request::Usage(req) => Reply::Usage(self.usage.report(req)),
            Request::Care(req) => Reply::Care(self.admin.handle(from, *req).await.into()),
            Request::Clusters(_) | Request::Forwarded(_) => self.migration.call(request).await,
        }
    }

    /// Returns whether Raft's configuration has `id`. The transport also admits other peers,
    /// because this member's configuration may be stale.
    fn is_member(&self, id: MemberId) -> bool {
        id == self.raft.id() || self.participants.borrow().contains(&id)
    }

    /// Returns the lease ids in order of expiry, or `None` if this member is not the leader.
    async fn lease_order(&self) -> Option<Reply> {
        let ids = self.lessor.by_deadline().await?.into_iter().map(LeaseId::get).collect();
        Some(Reply::LeaseOrder(LeaseOrderReply { ids }))
    }

    /// Returns the leader's view of the members, or `None` if this member is not the leader.
    fn health(&self) -> Option<MemberHealthReply> {
        Some(MemberHealthReply {
            members: self.placement.follower_status()?,
            timing: Some(self.tuner.active()),
            round_trip_us: self.tuner.max_rtt_us(),
        })
    }

    async fn propose(&self, propose: Propose) -> ProposeReply {
        if !self.wait_for_storage().await {
            return ProposeReply { overloaded: true, ..Default::default() };
        }
        let _permit = self.admit(&propose).await;
        propose_reply(self.raft.propose(propose.commands, traces(&propose.traces)).await)
    }

    /// Proposes with fencing. Rejects the whole batch unless this member leads the requested term,
    /// the connection epoch is the latest, and the sender needs no snapshot.
    async fn propose_once(&self, from: MemberId, req: ProposeOnce) -> ProposeReply {
        if !self.wait_for_storage().await {
            return ProposeReply { overloaded: true, ..Default::default() };
        }
        let propose = req.propose.unwrap_or_default();
        let _permit = self.admit(&propose).await;
        let count = u32::try_from(propose.commands.len()).unwrap_or(u32::MAX);
        let needs_snapshot = req.applied.is_some() && req.applied < self.raft.purged();
        let conn_epoch = self.fence.get(from, req.epoch);
        let results = {
            let mut latest = conn_epoch.lock().await;
            if req.connection < *latest || needs_snapshot {
                return ProposeReply { refused: (0..count).collect(), ..Default::default() };
            }
            *latest = req.connection;
            self.raft.submit_batched(req.term, propose.commands, traces(&propose.traces)).await
        };
        propose_reply(results.await)
    }

    /// Waits while the log or apply lags far behind, and returns whether both caught up in time.
    async fn wait_for_storage(&self) -> bool {
        wait_for_log(|| self.raft.queued_log_bytes()).await
            && wait_for_apply(self.raft.applied(), self.raft.committed_index()).await
    }

    /// Waits for in-flight capacity for these commands. The wait needs no bound here, because the
    /// proposing member has its own timeout and in-flight limit.
    async fn admit(&self, propose: &Propose) -> Option<SemaphorePermit<'_>> {
        let bytes: usize = propose.commands.iter().map(Bytes::len).sum();
        let bytes = u32::try_from(bytes.min(BYTES_PROPOSED_MAX)).unwrap_or(u32::MAX);
        self.in_flight.acquire_many(bytes).await.ok()
    }

    async fn time_to_live(&self, id: i64) -> Option<LeaseTimeToLiveReply> {
        let gone = LeaseTimeToLiveReply { gone: true, ..Default::default() };
        let Some(id) = LeaseId::from_wire(id) else { return Some(gone) };
        Some(match self.lessor.time_to_live(id).await? {
            None => gone,
            Some((remaining_secs, granted_secs)) => {
                LeaseTimeToLiveReply { gone: false, remaining_secs, granted_secs }
            }
        })
    }
}

/// Waits while the log's queue is full, and returns whether it drained in time.
async fn wait_for_log(queued_bytes: impl Fn() -> usize) -> bool {
    let has_room = || queued_bytes() <= LOG_QUEUE_BYTES_MAX;
    let drained = async {
        while !has_room() {
            sleep(LOG_QUEUE_POLL).await;
        }
    };
    has_room() || timeout(APPLY_GAP_TIMEOUT, drained).await.is_ok()
}

/// Waits while apply lags far behind commit, and returns whether it caught up in time. Followers
/// respond to clients as they apply, so this is the only backpressure on those clients.
async fn wait_for_apply(applied: &ApplyProgress, committed: u64) -> bool {
    let target = committed.saturating_sub(APPLY_GAP_MAX);
    applied.index() >= target
        || matches!(timeout(APPLY_GAP_TIMEOUT, applied.wait(target)).await, Ok(Ok(())))
}

/// Converts per-command results into the response to the proposing member.
fn propose_reply(results: Vec<Result<(), ProposeError>>) -> ProposeReply {
    let mut reply = ProposeReply::default();
    for (position, result) in (0u32..).zip(results) {
        match result {
            // The proposing member either applies the entry or times out.
            Ok(()) | Err(ProposeError::Restarted) => (),
            Err(ProposeError::NotLeader) => reply.refused.push(position),
            Err(ProposeError::Unknown) => reply.unknown.push(position),
        }
    }
    reply
}

/// Returns whether `request` needs the key space. A witness that is briefly leader leaves such
/// requests to its successor.
fn needs_keys(request: &Request) -> bool {
    match request {
        Request::Propose(_)
        | Request::ProposeOnce(_)
        | Request::LeaseRenew(_)
        | Request::LeasesRenew(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseOrder(_)
        | Request::Clusters(_)
        | Request::Forwarded(_)
        | Request::HashKv(_) => true,
        Request::ReadIndex(_)
        | Request::MemberPromote(_)
        | Request::RegionLead(_)
        | Request::MemberHealth(_)
        | Request::LogShared(_)
        | Request::Campaign(_)
        | Request::Timing(_)
        | Request::Health(_)
        | Request::Liveness(_)
        | Request::Suspicion(_)
        | Request::ClockProbe(_)
        | Request::Log(_)
        | Request::Announce(_)
        | Request::History(_)
        | Request::Addresses(_)
        | Request::Usage(_)
        | Request::Care(_)
        | Request::Versions(_) => false,
    }
}

/// Returns whether `request` changes the cluster or reads its data. A peer that is not a member
/// would bypass the join policy with it.
fn needs_membership(request: &Request) -> bool {
    match request {
        // A member with a stale configuration can still be diagnosed.
        Request::Care(req) => !matches!(
            req.query,
            None | Some(Query::Status(_) | Query::Clock(_) | Query::Report(_) | Query::Activity(_))
        ),
        Request::RegionLead(_) => true,
        request => needs_keys(request),
    }
}

/// Returns the reply to a request that needs membership. A new member repeats its request.
fn refusal(request: &Request) -> Reply {
    match request {
        Request::Care(_) => {
            let error = "the sender is not in this member's configuration".to_owned();
            Reply::Care(AdminPeerReply { error, ..Default::default() }.into())
        }
        _ => Reply::NotLeader(NotLeader {}),
    }
}

fn to_vote(HeldVote { member, term, node }: HeldVote) -> VoteReport {
    VoteReport { voter: MemberId(member), term, node }
}

/// Returns the positions of traced commands, with their parent spans in this process.
fn traces(traces: &[Trace]) -> Vec<(usize, TraceContext)> {
    let decode = |trace: &Trace| {
        let position = usize::try_from(trace.position).ok()?;
        Some((position, TraceContext::decode(&trace.context)?.as_local()))
    };
    traces.iter().filter_map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::proto::care::AdminPeerRequest;

    #[test]
    fn only_members_may_change_the_cluster() {
        let admin = |query| Request::Care(Box::new(AdminPeerRequest { query: Some(query) }));
        for request in [
            Request::Propose(Default::default()),
            Request::ProposeOnce(Default::default()),
            Request::Clusters(Default::default()),
            admin(Query::Join(Default::default())),
            admin(Query::SetMembers(Default::default())),
        ] {
            assert!(needs_membership(&request), "{request:?}");
        }
        assert!(!needs_membership(&admin(Query::Status(Default::default()))));
    }

    #[tokio::test(start_paused = true)]
    async fn full_log_queue_delays_then_rejects_proposals() {
        let start = tokio::time::Instant::now();
        let draining = || LOG_QUEUE_BYTES_MAX + usize::from(start.elapsed().as_secs() < 1);
        assert!(wait_for_log(draining).await);
        assert_eq!(start.elapsed().as_secs(), 1);
        assert!(!wait_for_log(|| LOG_QUEUE_BYTES_MAX + 1).await);
    }

    #[tokio::test(start_paused = true)]
    async fn apply_lag_delays_then_rejects_proposals() {
        let applied = ApplyProgress::default();
        assert!(wait_for_apply(&applied, APPLY_GAP_MAX).await);
        let applying = async {
            tokio::time::sleep(APPLY_GAP_TIMEOUT / 2).await;
            applied.advance(100);
        };
        assert!(tokio::join!(wait_for_apply(&applied, APPLY_GAP_MAX + 100), applying).0);
        assert!(!wait_for_apply(&applied, APPLY_GAP_MAX + 101).await);
    }
}
