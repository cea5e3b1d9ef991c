//! Automatic member joins. A joining member repeats its request, first through any member's peer
//! port and later as a learner. For each request the leader takes one step, derived from the
//! current membership (`rules.rs`), so a new leader can take over at any point.

mod rules;
mod shrink;

use std::{sync::Arc, time::Duration};

use prost::Message;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

pub(super) use self::rules::NOT_WANTED;
use self::rules::{ClusterHealth, Step};
use crate::{
    admin_rpc::{AdminContext, RPC_TIMEOUT},
    integrity::Integrity,
};
use orrery_net::{Network, PeerUrl, Tls};
use orrery_proto::{
    care::{
        JoinReply, JoinRequest, MemberCare, admin_peer_request::Query, history_identity::Origin,
    },
    command::{MemberAdd, command::Operation},
    etcdserverpb::{Member, MemberPromoteRequest, MemberRemoveRequest},
};
use orrery_raft::transport::post_join;
use orrery_requests::{Error, Freshness, leadership::leader_ticker};
use orrery_tables::membership::{Members, Role, history};
use orrery_telemetry::METRICS;
use orrery_types::{ClusterId, Identity, MemberId};

/// Interval between join requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

const LEARNER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for one step on the leader. Must fit within the peer port's HTTP timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(4);

/// Election timeouts within which a member that was allowed to leave shows as disconnected.
const LEAVE_ELECTIONS: u32 = 3;

/// The leader's recent join and leave decisions.
#[derive(Default)]
struct JoinState {
    /// When a voter was last removed, and the member that replaced it.
    replaced: Option<(Instant, MemberId)>,
    left: Option<(Instant, MemberId)>,
    /// Time and term of the first leave request in this term.
    first_request: Option<(Instant, u64)>,
}

/// Sends join requests to `urls` in turn until this member is added. Retries indefinitely.
pub async fn request_join(
    network: &dyn Network,
    tls: Option<&Tls>,
    urls: &[PeerUrl],
    req: &JoinRequest,
) -> Identity {
    let member = MemberId(req.id);
    let mut last_reasons = vec![String::new(); urls.len()];
    loop {
        for (url, last) in urls.iter().zip(&mut last_reasons) {
            let reason = match send_join(network, tls, url, req).await {
                Ok(JoinReply { cluster_id: 0, waiting, .. }) => waiting,
                Ok(resp) => return Identity { cluster: ClusterId(resp.cluster_id), member },
                Err(reason) => reason,
            };
            if std::mem::replace(last, reason) != *last {
                warn!(%url, reason = *last, "waiting to join");
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Sends one join request to the peer port at `url`.
pub(super) async fn send_join(
    network: &dyn Network,
    tls: Option<&Tls>,
    url: &PeerUrl,
    req: &JoinRequest,
) -> Result<JoinReply, String> {
    let resp = post_join(network, tls, url, &req.encode_to_vec()).await?;
    JoinReply::decode(resp).map_err(|error| error.to_string())
}

/// Drives joins: this member's own, and on the leader those of others.
pub(crate) struct JoinCoordinator {
    ctx: Arc<AdminContext>,
    integrity: Integrity,
    state: tokio::sync::Mutex<JoinState>,
}

impl JoinCoordinator {
    pub(crate) fn new(ctx: &Arc<AdminContext>, integrity: &Integrity) -> Self {
        Self { ctx: ctx.clone(), integrity: integrity.clone(), state: Default::default() }
    }

    /// Repeats the join request as a learner until this member has its final role.
    pub(crate) async fn finish_join(&self) {
        let ctx = &self.ctx;
        let mut last = String::new();
        let mut requested = false;
        let self_id = ctx.identity.member;
        while ctx.options.can_join && !ctx.raft.is_stopped() {
            if let Some(row) = ctx.members().get(self_id).filter(|row| row.incarnation.is_some()) {
                if !row.member.is_learner && !requested {
                    return;
                }
                requested = true;
                let req =
                    ctx.labels.join_request(self_id, &ctx.name, row.member.peer_ur_ls.clone());
                let reason = self.forward_join(req).await.map_or_else(|err| err, |r| r.waiting);
                if reason.is_empty() {
                    // Only then can the cluster tolerate the loss of another member.
                    ctx.raft
                        .membership()
                        .wait_voter_status(self_id, ctx.labels.role() != Role::Read)
                        .await;
                    return info!("finished joining the cluster");
                }
                if std::mem::replace(&mut last, reason) != last {
                    info!(reason = last, "waiting for promotion");
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Removes learners that became unreachable while joining. Runs until Raft stops.
    pub(crate) async fn remove_dead_learners(&self) {
        let mut ticker = leader_ticker::<()>(&self.ctx.raft);
        while ticker.after(LEARNER_CHECK_INTERVAL).await.is_some() {
            let state = self.state.lock().await;
            let members = self.ctx.members();
            if rules::dead_learner(&members, &self.health(&members, &state)).is_none() {
                continue;
            }
            // Recheck, because a previous leader may have promoted the learner.
            let Ok(members) = self.members_as_leader().await else { continue };
            if let Some(id) = rules::dead_learner(&members, &self.health(&members, &state)) {
                let name = members.name(id);
                warn!(member = %id, name, "removing a learner that stopped joining");
                let remove = Operation::MemberRemove(MemberRemoveRequest { id: id.0 });
                if let Err(error) = self.ctx.proposer.command(remove).await {
                    warn!(member = %id, %error, "failed to remove a learner");
                }
            }
        }
    }

    pub(crate) async fn forward_join(&self, req: JoinRequest) -> Result<JoinReply, String> {
        let leader = (*self.ctx.raft.leader().borrow()).ok_or("the cluster has no leader")?;
        let resp = self.ctx.call(leader, Query::Join(req), STEP_TIMEOUT).await;
        Ok(resp.map_err(|reason| format!("the leader: {reason}"))?.join.unwrap_or_default())
    }

    /// Executes the next step for a joining member. Leader only.
    pub(crate) async fn join_step(&self, req: &JoinRequest) -> Result<JoinReply, Error> {
        let mut state = self.state.lock().await;
        let members = self.members_as_leader().await?;
        let id = MemberId(req.id);
        let name = &req.name;
        let ctx = &self.ctx;
        let mut is_listed = members.get(id).is_some();
        let health = self.health(&members, &state);
        let waiting = match rules::next(req, &members, &health) {
            Step::Wait(reason) => reason,
            Step::Done => String::new(),
            Step::Remove(old) => {
                let name = members.name(old);
                warn!(member = %old, name, by = %id, "replacing member with joining member");
                let remove = Operation::MemberRemove(MemberRemoveRequest { id: old.0 });
                ctx.proposer.command(remove).await?;
                METRICS.admin.replacements.inc();
                if members.is_voter(old) {
                    state.replaced = Some((Instant::now(), id));
                }
                format!("{name} is being removed")
            }
            Step::Add => {
                let name = name.clone();
                let peer_ur_ls = req.peer_urls.clone();
                info!(member = %id, name, "adding joining member as a learner");
                let member =
                    Member { id: id.0, name, peer_ur_ls, is_learner: true, ..Member::default() };
                // The join rules already allow only one learner at a time.
                let add = MemberAdd { member: Some(member), max_learners: u64::MAX, strict: false };
                ctx.proposer.command(Operation::MemberAdd(add)).await?;
                is_listed = true;
                rules::CATCHING_UP.to_owned()
            }
            Step::Promote => {
                info!(member = %id, name, "promoting joined member");
                let promote = Operation::MemberPromote(MemberPromoteRequest { id: id.0 });
                ctx.proposer.command(promote).await?;
                String::new()
            }
        };
        // Until Raft's configuration has changed too, a removed member may be needed for a quorum.
        let is_removed = members.is_removed(id) && !health.is_changing;
        let is_wanted = is_removed && members.wanted.contains(name);
        let cluster_id = if is_listed { ctx.identity.cluster.0 } else { 0 };
        let own = history::read(&ctx.storage.snapshot())?;
        let is_excluded = own.origin() == Origin::ForcedRecovery
            && req.is_query
            && req.history != own.id
            && req.role() != Role::Witness;
        Ok(JoinReply { cluster_id, waiting, is_removed, is_wanted, is_excluded })
    }

    /// Decides on the leader whether a corrupt member may discard its data. If approved, the member
    /// does so immediately.
    pub(crate) async fn approve_leave(&self, member: MemberId) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        let members = self.members_as_leader().await?;
        let raft = &self.ctx.raft;
        let reject = |reason: &str| Err(Error::Refused(reason.to_owned()));
        if self.integrity.is_corrupt() {
            return reject("the leader's data is corrupt");
        }
        rules::may_leave(member, &members, &self.health(&members, &state))
            .map_err(Error::Refused)?;
        // Wait one election timeout per term, so that a member approved by the previous leader has
        // left.
        let term = raft.leadership().borrow().term;
        let election = raft.timing().election;
        state.first_request.take_if(|(_, t)| *t != term);
        let (since, _) = *state.first_request.get_or_insert((Instant::now(), term));
        let is_leaving = |(at, id): (Instant, MemberId)| {
            id != member && at.elapsed() < election * LEAVE_ELECTIONS
        };
        if since.elapsed() < election || state.left.is_some_and(is_leaving) {
            return reject("another member may be leaving");
        }
        let all = self.ctx.status().await;
        let differs = |m: &MemberCare| (&m.release, m.format) != (&all[0].release, all[0].format);
        let connected = members.ids().filter(|id| self.ctx.is_connected(*id)).count();
        if all.len() < connected || all.iter().any(differs) {
            return reject("cannot confirm that all members run the same release");
        }
        warn!(%member, name = members.name(member), "allowing corrupt member to discard its data");
        state.left = Some((Instant::now(), member));
        Ok(())
    }

    /// Returns the membership from a linearizable read. Fails unless this member is a non-witness
    /// leader.
    async fn members_as_leader(&self) -> Result<Members, Error> {
        let ctx = &self.ctx;
        let view = tokio::time::timeout(RPC_TIMEOUT * 2, ctx.reader.view(Freshness::Linearizable));
        let members = view.await.map_err(|_| Error::Timeout)??.members()?;
        if ctx.raft.is_leader() && ctx.labels.role() != Role::Witness {
            Ok(members)
        } else {
            Err(Error::NotLeader)
        }
    }

    fn health(&self, members: &Members, state: &JoinState) -> ClusterHealth {
        let raft = &self.ctx.raft;
        let settings = self.ctx.settings;
        let down = members.ids().filter(|id| !self.ctx.is_connected(*id));
        let is_recent = |(at, _): &(Instant, _)| at.elapsed() < settings.join_replace_interval;
        ClusterHealth {
            down: down.map(|id| (id, raft.links().unreachable_for(id))).collect(),
            caught_up: raft.membership().caught_up(),
            voters: raft.membership().voters(),
            is_changing: raft.membership().is_joint()
                || raft
                    .membership()
                    .participants()
                    .borrow()
                    .iter()
                    .any(|id| members.get(*id).is_none()),
            replaced_for: state.replaced.map(|(_, id)| id),
            may_replace: state.replaced.filter(is_recent).is_none(),
            election: raft.timing().election,
            replace_after: settings.join_replace_after,
        }
    }
}
