//! Handles peer requests, whether they arrive over the network or from this process.

use std::{collections::BTreeSet, future::ready, sync::Arc};

use futures::{FutureExt, future::BoxFuture};

use crate::{
    admin::AdminRpcHandler,
    election::{placement::Placement, timing::ElectionTimeoutTuner},
    integrity::corruption,
    membership::{address_lookup, peer_address::PeerAddressResolver},
    recovery::QuorumRecovery,
};
use orrery_concurrency::watch;
use orrery_migration::MigrationSender;
use orrery_proto::{
    care::{AdminPeerReply, admin_peer_request::Query},
    peer::{
        CampaignReply, HeldVote, LeaseOrderReply, LeaseRenewReply, LeaseTimeToLiveReply,
        LeasesRenewReply, LogSharedReply, MemberHealthReply, MemberPromoteReply, NotLeader,
        ReadIndexReply, reply::Reply, request::Request,
    },
};
use orrery_raft::{Raft, ReadError, VoteReport};
use orrery_requests::{
    compaction::hashes::Hashes,
    health::HealthMonitor,
    lease::lessor::Lessor,
    peer_rpc::{leader_client::LocalHandler, versions::PeerVersions},
    proposal::handler::ProposalHandler,
    rate_limit::LocalUsage,
};
use orrery_types::{LeaseId, MemberId};

/// Dispatches each peer request to the responsible component. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PeerRequestHandler {
    pub(super) raft: Raft,
    pub(super) participants: watch::Receiver<BTreeSet<MemberId>>,
    pub(super) lessor: Lessor,
    pub(super) hashes: Hashes,
    pub(super) placement: Placement,
    pub(super) tuner: ElectionTimeoutTuner,
    pub(super) recovery: QuorumRecovery,
    pub(super) proposals: Arc<ProposalHandler>,
    pub(super) versions: PeerVersions,
    pub(super) resolver: PeerAddressResolver,
    pub(super) migration: MigrationSender,
    pub(super) usage: LocalUsage,
    pub(super) health: HealthMonitor,
    pub(super) admin: AdminRpcHandler,
}

impl PeerRequestHandler {
    /// Returns a handler for the requests that this member sends to itself.
    pub(crate) fn local_handler(&self) -> LocalHandler {
        let handler = Arc::new(self.clone());
        Arc::new(move |from, request| handler.handle(from, request))
    }

    /// Checks that this member serves the request of `from`, and returns the future of its reply.
    pub(crate) fn handle(
        self: &Arc<Self>,
        from: MemberId,
        request: Request,
    ) -> BoxFuture<'static, Reply> {
        if self.placement.is_witness() && needs_keys(&request) {
            return ready(Reply::NotLeader(NotLeader {})).boxed();
        }
        if needs_membership(&request) && !self.is_member(from) {
            return ready(refusal(&request)).boxed();
        }
        match request {
            // Every write passes here, so proposals avoid the large future of the other requests.
            Request::ProposeOnce(req) => self.proposals.clone().on_propose_once(from, req),
            request => self.clone().reply(from, request).boxed(),
        }
    }

    async fn reply(self: Arc<Self>, from: MemberId, request: Request) -> Reply {
        let not_leader = Reply::NotLeader(NotLeader {});
        match request {
            Request::ProposeOnce(_) => unreachable!("`handle` takes it"),
            Request::ReadIndex(req) => {
                match self.raft.reads().read_index(req.held.map(to_vote)).await {
                    Ok(index) => Reply::ReadIndex(ReadIndexReply { index }),
                    Err(ReadError::NotLeader | ReadError::NoQuorum | ReadError::Stopped) => {
                        not_leader
                    }
                }
            }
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
            Request::MemberPromote(req) => {
                match self.raft.membership().learner_is_ready(MemberId(req.id)) {
                    Some(ready) => Reply::MemberPromote(MemberPromoteReply { ready }),
                    None => not_leader,
                }
            }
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
            Request::Liveness(req) => {
                Reply::Liveness(self.raft.elections().on_liveness(from, req).await)
            }
            Request::Suspicion(req) => {
                Reply::Suspicion(self.raft.elections().on_suspicion(from, req))
            }
            Request::ClockProbe(probe) => {
                Reply::ClockProbe(self.raft.reads().answer_clock_probe(probe))
            }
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

/// Returns whether `request` needs the key space. A witness that is briefly leader leaves such
/// requests to its successor.
fn needs_keys(request: &Request) -> bool {
    match request {
        Request::ProposeOnce(_)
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

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::care::AdminPeerRequest;

    #[test]
    fn only_members_may_change_the_cluster() {
        let admin = |query| Request::Care(Box::new(AdminPeerRequest { query: Some(query) }));
        for request in [
            Request::ProposeOnce(Default::default()),
            Request::Clusters(Default::default()),
            admin(Query::Join(Default::default())),
            admin(Query::SetMembers(Default::default())),
        ] {
            assert!(needs_membership(&request), "{request:?}");
        }
        assert!(!needs_membership(&admin(Query::Status(Default::default()))));
    }
}
