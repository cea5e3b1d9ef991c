//! Handles peer requests, whether they arrive over the network or from this process.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

use crate::{
    node::{
        admin::Reception,
        compaction::hashes::Hashes,
        election::{placement::Placement, timing::Timekeeper},
        integrity::corruption,
        lease::lessor::LeaseKeeper,
        membership::{address_lookup, peer_address::Whereabouts},
        migration::Desk,
        peer_rpc::{leader_client::OwnAnswer, versions::Programs},
        proposal::epoch_fence::Ways,
        rate_limit::Ledger,
        recovery::Survivors,
    },
    raft::{Applied, Held, ProposeError, Raft, ReadError},
};
use base::{
    proto::peer::{
        CampaignReply, HeldVote, LeaseOrderReply, LeaseRenewReply, LeaseTimeToLiveReply,
        LeasesRenewReply, LogSharedReply, MemberPromoteReply, MembersSeenReply, NotLeader, Propose,
        ProposeOnce, ProposeReply, ReadIndexReply, Trace, reply::Reply, request::Request,
    },
    types::{LeaseId, MemberId, TraceContext},
};

/// Maximum number of committed but unapplied entries before new proposals must wait.
const APPLY_GAP_MAX: u64 = 5000;

/// Time that proposals wait for apply to catch up before being rejected; etcd rejects them
/// immediately. Shorter than the request timeout, so the client learns that nothing was written.
const APPLY_GAP_PATIENCE: Duration = Duration::from_secs(4);

/// Maximum command bytes in flight at the leader, from all members: twice the per-member limit.
/// Bounds the log's memory use while its disk is slow.
const BYTES_PROPOSED_MAX: usize = 128 << 20;

/// Dispatches each peer request to the responsible component. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Answers {
    raft: Raft,
    keeper: LeaseKeeper,
    hashes: Hashes,
    placement: Placement,
    timekeeper: Timekeeper,
    survivors: Survivors,
    proposed: Arc<Semaphore>,
    ways: Ways,
    programs: Programs,
    whereabouts: Whereabouts,
    desk: Desk,
    ledger: Ledger,
    pub(super) reception: Reception,
}

impl Answers {
    pub(crate) fn new(
        raft: Raft,
        keeper: LeaseKeeper,
        hashes: Hashes,
        (placement, timekeeper, survivors): (Placement, Timekeeper, Survivors),
        (programs, desk, ledger, reception): (Programs, Desk, Ledger, Reception),
    ) -> Answers {
        let proposed = Arc::new(Semaphore::new(BYTES_PROPOSED_MAX));
        let whereabouts = Whereabouts::new(&raft, &programs);
        Answers {
            raft,
            keeper,
            hashes,
            placement,
            timekeeper,
            survivors,
            proposed,
            ways: Ways::default(),
            programs,
            whereabouts,
            desk,
            ledger,
            reception,
        }
    }

    /// Returns a handler for the requests that this member sends to itself.
    pub(crate) fn to_itself(&self) -> OwnAnswer {
        let answers = self.clone();
        Arc::new(move |from, request| {
            let answers = answers.clone();
            async move { answers.answer(from, request).await }.boxed()
        })
    }

    pub(crate) async fn answer(&self, from: MemberId, request: Request) -> Reply {
        let not_leader = Reply::NotLeader(NotLeader {});
        if self.placement.is_witness() && needs_keys(&request) {
            return not_leader;
        }
        match request {
            Request::Propose(propose) => Reply::Propose(self.propose(propose).await),
            Request::ProposeOnce(ask) => Reply::ProposeOnce(self.propose_once(from, ask).await),
            Request::ReadIndex(ask) => match self.raft.read_index(ask.held.map(held)).await {
                Ok(index) => Reply::ReadIndex(ReadIndexReply { index }),
                Err(ReadError::NotLeader | ReadError::NoQuorum | ReadError::Stopped) => not_leader,
            },
            Request::LeaseRenew(renew) => match self.keeper.renew(renew.id).await {
                Some(ttl) => Reply::LeaseRenew(LeaseRenewReply { ttl }),
                None => not_leader,
            },
            Request::LeasesRenew(renew) => match self.keeper.renew_all(&renew.ids).await {
                Some(ttls) => Reply::LeasesRenew(LeasesRenewReply { ttls }),
                None => not_leader,
            },
            Request::LeaseTimeToLive(ask) => match self.time_to_live(ask.id).await {
                Some(answer) => Reply::LeaseTimeToLive(answer),
                None => not_leader,
            },
            Request::LeaseOrder(_) => self.lease_order().await.unwrap_or(not_leader),
            Request::HashKv(ask) => {
                Reply::HashKv(corruption::answer(&self.hashes, ask.revision).await)
            }
            Request::MemberPromote(promote) => {
                match self.raft.learner_is_ready(MemberId(promote.id)) {
                    Some(ready) => Reply::MemberPromote(MemberPromoteReply { ready }),
                    None => not_leader,
                }
            }
            Request::RegionLead(ask) => match self.placement.lead_from(&ask.region).await {
                Some(reply) => Reply::RegionLead(reply),
                None => not_leader,
            },
            Request::MembersSeen(_) => self.members_seen().map_or(not_leader, Reply::MembersSeen),
            Request::LogShared(_) => match self.placement.log_shared() {
                Some(upto) => Reply::LogShared(LogSharedReply { upto }),
                None => not_leader,
            },
            Request::Campaign(_) => {
                Reply::Campaign(CampaignReply { leads: self.placement.campaign().await })
            }
            Request::Timing(asked) => Reply::Timing(self.timekeeper.answer(asked).await),
            Request::Arrived(arrived) => {
                Reply::Arrived(self.whereabouts.arrived(from, arrived).await)
            }
            Request::History(history) => Reply::History(self.raft.history().answer(from, history)),
            Request::Addresses(asked) => {
                Reply::Addresses(address_lookup::answer(&self.raft, asked))
            }
            Request::Versions(asked) => Reply::Versions(self.programs.own(asked).await),
            // A member with an unreadable store reports an empty log: it cannot seed a recovery.
            Request::Log(_) => Reply::Log(self.survivors.log().unwrap_or_default()),
            Request::Usage(asked) => Reply::Usage(self.ledger.usage(asked)),
            Request::Care(asked) => Reply::Care(self.reception.answer(from, *asked).await.into()),
            Request::Clusters(_) | Request::Passed(_) => self.desk.answer(request).await,
        }
    }

    /// Returns the lease ids in order of expiry, or `None` if this member is not the leader.
    async fn lease_order(&self) -> Option<Reply> {
        let ids = self.keeper.by_deadline().await?.into_iter().map(LeaseId::get).collect();
        Some(Reply::LeaseOrder(LeaseOrderReply { ids }))
    }

    /// Returns the leader's view of the members, or `None` if this member is not the leader.
    fn members_seen(&self) -> Option<MembersSeenReply> {
        Some(MembersSeenReply {
            members: self.placement.members_seen()?,
            timing: Some(self.timekeeper.in_force()),
            round_trip_us: self.timekeeper.longest_us(),
        })
    }

    async fn propose(&self, propose: Propose) -> ProposeReply {
        if !keeps_up(self.raft.applied(), self.raft.committed_index()).await {
            return ProposeReply { overloaded: true, ..Default::default() };
        }
        let _admitted = self.admit(&propose).await;
        tell(self.raft.propose(propose.commands, traces(&propose.traces)).await)
    }

    /// Proposes with fencing. Rejects the whole batch unless this member leads the requested term,
    /// the connection epoch is the latest, and the sender needs no snapshot.
    async fn propose_once(&self, from: MemberId, ask: ProposeOnce) -> ProposeReply {
        if !keeps_up(self.raft.applied(), self.raft.committed_index()).await {
            return ProposeReply { overloaded: true, ..Default::default() };
        }
        let propose = ask.propose.unwrap_or_default();
        let _admitted = self.admit(&propose).await;
        let count = u32::try_from(propose.commands.len()).unwrap_or(u32::MAX);
        let needs_snapshot = ask.applied.is_some() && ask.applied < self.raft.purged();
        let way = self.ways.of(from, ask.epoch);
        let fates = {
            let mut newest = way.lock().await;
            if ask.way < *newest || needs_snapshot {
                return ProposeReply { refused: (0..count).collect(), ..Default::default() };
            }
            *newest = ask.way;
            self.raft.submit(ask.term, propose.commands, traces(&propose.traces)).await
        };
        tell(fates.await)
    }

    /// Waits for in-flight capacity for these commands. The wait needs no bound here, because the
    /// proposing member has its own timeout and in-flight limit.
    async fn admit(&self, propose: &Propose) -> Option<SemaphorePermit<'_>> {
        let bytes: usize = propose.commands.iter().map(Bytes::len).sum();
        let bytes = u32::try_from(bytes.min(BYTES_PROPOSED_MAX)).unwrap_or(u32::MAX);
        self.proposed.acquire_many(bytes).await.ok()
    }

    async fn time_to_live(&self, id: i64) -> Option<LeaseTimeToLiveReply> {
        let gone = LeaseTimeToLiveReply { gone: true, ..Default::default() };
        let Some(id) = LeaseId::from_wire(id) else { return Some(gone) };
        Some(match self.keeper.time_to_live(id).await? {
            None => gone,
            Some((remaining_secs, granted_secs)) => {
                LeaseTimeToLiveReply { gone: false, remaining_secs, granted_secs }
            }
        })
    }
}

/// Waits while apply lags far behind commit, and returns whether it caught up in time. Followers
/// respond to clients as they apply, so this is the only backpressure on those clients.
async fn keeps_up(applied: &Applied, committed: u64) -> bool {
    let near = committed.saturating_sub(APPLY_GAP_MAX);
    applied.index() >= near
        || matches!(timeout(APPLY_GAP_PATIENCE, applied.wait(near)).await, Ok(Ok(())))
}

/// Converts per-command results into the response to the proposing member.
fn tell(fates: Vec<Result<(), ProposeError>>) -> ProposeReply {
    let mut reply = ProposeReply::default();
    for (position, fate) in (0u32..).zip(fates) {
        match fate {
            // The proposing member either applies the entry or times out.
            Ok(()) | Err(ProposeError::Untold) => (),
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
        | Request::Passed(_)
        | Request::HashKv(_) => true,
        Request::ReadIndex(_)
        | Request::MemberPromote(_)
        | Request::RegionLead(_)
        | Request::MembersSeen(_)
        | Request::LogShared(_)
        | Request::Campaign(_)
        | Request::Timing(_)
        | Request::Log(_)
        | Request::Arrived(_)
        | Request::History(_)
        | Request::Addresses(_)
        | Request::Usage(_)
        | Request::Care(_)
        | Request::Versions(_) => false,
    }
}

fn held(HeldVote { member, term, node }: HeldVote) -> Held {
    Held { by: MemberId(member), term, node }
}

/// Returns the positions of traced commands, with their parent spans in this process.
fn traces(traces: &[Trace]) -> Vec<(usize, TraceContext)> {
    let known = |trace: &Trace| {
        let position = usize::try_from(trace.position).ok()?;
        Some((position, TraceContext::decode(&trace.context)?.as_local()))
    };
    traces.iter().filter_map(known).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn proposals_wait_for_a_leader_that_is_behind_and_are_refused_if_it_stays_so() {
        let applied = Applied::default();
        assert!(keeps_up(&applied, APPLY_GAP_MAX).await);
        let applying = async {
            tokio::time::sleep(APPLY_GAP_PATIENCE / 2).await;
            applied.advance(100);
        };
        assert!(tokio::join!(keeps_up(&applied, APPLY_GAP_MAX + 100), applying).0);
        assert!(!keeps_up(&applied, APPLY_GAP_MAX + 101).await);
    }
}
