//! Membership changes.
//!
//! The membership list is ordinary replicated state, and the Raft configuration follows it. A
//! command changes the list; the leader then reconciles Raft's voters and learners with it, one
//! step at a time (`reconcile.rs`). A new voter therefore counts towards the quorum only after it
//! has caught up.

pub(crate) mod address_lookup;
pub mod auto_bootstrap;
pub(crate) mod join;
pub(crate) mod peer_address;
pub(crate) mod publish;
pub(crate) mod reconcile;

use std::time::{Duration, SystemTime};

use crate::ExitReason;
use orrery_concurrency::watch;
use orrery_net::PeerUrl;
use orrery_proto::{
    command::{MemberAdd, command::Operation},
    etcdserverpb::{Member, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest},
    peer::MemberPromote,
};
use orrery_raft::Raft;
use orrery_requests::{
    Error,
    peer_rpc::leader_client::LeaderClient,
    proposal::Proposer,
    read::{Freshness, Reader},
};
use orrery_settings::Settings;
use orrery_state_machine::{Rejection, Reply};
use orrery_tables::membership::{self, Members, Role};
use orrery_telemetry::METRICS;
use orrery_types::{Identity, MemberId};

/// Reads and changes the membership list. Cheap to clone.
#[derive(Clone)]
pub struct Membership {
    pub(crate) identity: Identity,
    pub(crate) raft: Raft,
    pub(crate) leader: LeaderClient,
    pub(crate) proposer: Proposer,
    pub(crate) reader: Reader,
    pub(crate) settings: Settings,
    pub(crate) timeout: Duration,
    /// The reason this member must exit, once a peer has reported one.
    pub(crate) exit: watch::Receiver<Option<ExitReason>>,
}

/// How long a voter must have been connected to count as healthy, as in etcd.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

impl Membership {
    /// Returns the membership list, by a linearizable or a local read.
    ///
    /// # Errors
    /// Fails if no leader responds in time or the store cannot be read.
    pub async fn list(&self, linearizable: bool) -> Result<Vec<Member>, Error> {
        let freshness = if linearizable { Freshness::Linearizable } else { Freshness::Any };
        let members = self.reader.view(freshness).await?.members()?;
        Ok(members.rows.into_iter().map(|row| row.member).collect())
    }

    /// Adds a member, and returns it with the new list. The caller has validated `peer_urls`.
    ///
    /// # Errors
    /// Fails if the change is rejected or its outcome is unknown.
    pub async fn add(
        &self,
        peer_urls: Vec<String>,
        learner: bool,
    ) -> Result<(Member, Vec<Member>), Error> {
        let members = self.members().await?;
        self.check_add(&members, learner)?;
        check_urls_unused(&members, None, &peer_urls)?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        // etcd uses no cluster token here: the timestamp makes the id unique.
        let id = membership::ids::member_id(&peer_urls, "", now.ok().map(|now| now.as_secs()));
        let member =
            Member { id: id.0, peer_ur_ls: peer_urls, is_learner: learner, ..Default::default() };
        let add = MemberAdd {
            member: Some(member),
            max_learners: self.settings.max_learners.cast_unsigned(),
            strict: self.settings.strict_reconfig_check,
        };
        self.change(Operation::MemberAdd(add)).await
    }

    /// Removes a member and returns the new list.
    ///
    /// # Errors
    /// Fails if the change is rejected or its outcome is unknown.
    pub async fn remove(&self, id: MemberId) -> Result<Vec<Member>, Error> {
        self.check_remove(id).await?;
        if id == self.identity.member { self.leave().await } else { self.propose_removal(id).await }
    }

    /// Removes this member. The leader eventually stops replicating to it, so the removal may never
    /// reach the local log. A peer rejecting this member as removed also counts as success.
    async fn leave(&self) -> Result<Vec<Member>, Error> {
        let id = self.identity.member;
        let mut others = self.list(false).await?;
        others.retain(|member| member.id != id.0);
        let mut exit = self.exit.clone();
        let is_removed = |exit: &Option<ExitReason>| *exit == Some(ExitReason::Removed);
        let evicted = async { exit.wait_for(is_removed).await.is_ok() };
        let result = tokio::select! {
            true = evicted => return Ok(others),
            result = self.propose_removal(id) => result,
        };
        // The peer's rejection also stops this member, which may fail the proposal first.
        result.or_else(|err| if is_removed(&self.exit.borrow()) { Ok(others) } else { Err(err) })
    }

    async fn propose_removal(&self, id: MemberId) -> Result<Vec<Member>, Error> {
        let remove = Operation::MemberRemove(MemberRemoveRequest { id: id.0 });
        let (_, members) = self.change(remove).await?;
        self.wait_for_voter(id, false).await?;
        Ok(members)
    }

    /// Checks that member `id` exists.
    ///
    /// # Errors
    /// Fails if there is no such member or no leader responds in time.
    pub async fn require(&self, id: MemberId) -> Result<(), Error> {
        let members = self.members().await?;
        members.get(id).map(drop).ok_or_else(|| rejected(membership::Rejection::NotFound(id)))
    }

    /// Updates a member's peer URLs and returns the new list.
    ///
    /// # Errors
    /// Fails if the change is rejected or its outcome is unknown.
    pub async fn update(&self, id: MemberId, peer_urls: Vec<String>) -> Result<Vec<Member>, Error> {
        check_urls_unused(&self.members().await?, Some(id), &peer_urls)?;
        self.set_urls(id, peer_urls).await
    }

    async fn set_urls(&self, id: MemberId, peer_urls: Vec<String>) -> Result<Vec<Member>, Error> {
        let update = MemberUpdateRequest { id: id.0, peer_ur_ls: peer_urls };
        self.change(Operation::MemberUpdate(update)).await.map(|(_, members)| members)
    }

    /// Changes this member's peer URLs to `to` if the list still has `from`. Returns whether the
    /// list now has the new URLs.
    ///
    /// Members that have swapped addresses would deadlock, each waiting for the other's URL. A URL
    /// whose listed owner was discovered at another address is therefore written in its
    /// [`provisional`] spelling, which frees this member's old URL. A later call corrects the
    /// spelling.
    ///
    /// # Errors
    /// Fails if the change is rejected or its outcome is unknown.
    pub(crate) async fn relocate(&self, from: &[String], to: &[String]) -> Result<bool, Error> {
        let id = self.identity.member;
        // A linearizable read includes every acknowledged membership change.
        let members = self.members().await?;
        if members.get(id).is_none_or(|row| row.member.peer_ur_ls != from) {
            return Ok(false);
        }
        let respell = |url: &String| match owner(&members, Some(id), url) {
            None => Ok(url.clone()),
            Some(owner) if self.raft.links().discovered_url(owner).is_some() => {
                Ok(provisional(url))
            }
            Some(_) => Err(rejected(membership::Rejection::PeerUrlExists)),
        };
        let urls = to.iter().map(respell).collect::<Result<Vec<String>, Error>>()?;
        if urls != from {
            self.set_urls(id, urls).await?;
        }
        Ok(true)
    }

    /// Promotes a learner to voter and returns the new list.
    ///
    /// # Errors
    /// Fails if the learner is not in sync, the change is rejected, or its outcome is unknown.
    pub async fn promote(&self, id: MemberId) -> Result<Vec<Member>, Error> {
        orrery_requests::observe(std::pin::pin!(self.promote_if_ready(id)), |result| match result {
            Some(Ok(_)) => {
                METRICS.raft.promotions.inc();
            }
            // A rejection message contains a member id, so it is unsuitable as a metric label.
            Some(Err(Error::Rejected(_))) => METRICS.raft.promotion_failed("refused"),
            Some(Err(error)) => METRICS.raft.promotion_failed(&error.to_string()),
            None => METRICS.raft.promotion_failed("context canceled"),
        })
        .await
    }

    async fn promote_if_ready(&self, id: MemberId) -> Result<Vec<Member>, Error> {
        let members = self.members().await?;
        let row = members.rows.iter().find(|row| row.member.id == id.0);
        match row {
            None => return Err(rejected(membership::Rejection::NotFound(id))),
            Some(row) if !row.member.is_learner => {
                return Err(rejected(membership::Rejection::NotLearner(id)));
            }
            Some(_) if members.role(id) == Role::Read => {
                return Err(rejected(membership::Rejection::NotPromotable(id)));
            }
            Some(_) => (),
        }
        if !self.leader.call(MemberPromote { id: id.0 }, self.timeout()).await?.ready {
            return Err(Error::LearnerNotReady);
        }
        if self.settings.strict_reconfig_check && !members.is_ready_to_promote() {
            return Err(rejected(membership::Rejection::NotEnoughStarted));
        }
        let promote = Operation::MemberPromote(MemberPromoteRequest { id: id.0 });
        let (_, members) = self.change(promote).await?;
        self.wait_for_voter(id, true).await?;
        Ok(members)
    }

    /// Waits until the Raft configuration matches the list. After a promotion or removal returns,
    /// the caller may rely on the new quorum and stop another member.
    async fn wait_for_voter(&self, id: MemberId, votes: bool) -> Result<(), Error> {
        let result = tokio::time::timeout(
            self.timeout(),
            self.raft.membership().wait_voter_status(id, votes),
        )
        .await;
        result.map_err(|_| Error::Timeout)?.ok_or(Error::Stopped)
    }

    /// Transfers leadership to another voter. Must be called on the leader.
    ///
    /// # Errors
    /// Fails if this member is not the leader, `to` is not eligible, or the transfer times out.
    pub async fn move_leader(&self, to: MemberId) -> Result<(), Error> {
        let leader = self.raft.leadership().borrow().leader.ok_or(Error::NoLeader)?;
        if leader != self.identity.member {
            return Err(Error::NotLeader);
        }
        if to == self.identity.member {
            return Ok(());
        }
        if !self.raft.membership().voters().contains(&to) || self.raft.membership().is_witness(to) {
            return Err(Error::BadTransferee);
        }
        self.raft
            .transfers()
            .transfer_leader(to, self.timeout())
            .await
            .map_err(|_| Error::TransferTimeout)
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.raft.plus_failover(self.timeout)
    }

    /// Returns the membership list by a linearizable read.
    async fn members(&self) -> Result<Members, Error> {
        Ok(self.reader.view(Freshness::Linearizable).await?.members()?)
    }

    async fn change(&self, operation: Operation) -> Result<(Member, Vec<Member>), Error> {
        match self.proposer.command(operation).await?.0 {
            Reply::Members { member, members } => Ok((member, members)),
            _ => Err(Error::Stopped),
        }
    }

    /// Rejects an addition that would lose quorum if the new member never started, as etcd does. A
    /// single-member cluster can always grow.
    fn check_add(&self, members: &Members, learner: bool) -> Result<(), Error> {
        if !self.settings.strict_reconfig_check {
            return Ok(());
        }
        if !learner && !members.is_ready_to_add_voter() {
            return Err(rejected(membership::Rejection::NotEnoughStarted));
        }
        let (healthy, voters) = self.healthy_voters(members);
        let voters_after = voters + 1;
        if voters == 1 || healthy > voters_after / 2 { Ok(()) } else { Err(Error::Unhealthy) }
    }

    /// Rejects the removal of a voter that is needed for quorum, as etcd does.
    async fn check_remove(&self, id: MemberId) -> Result<(), Error> {
        if !self.settings.strict_reconfig_check {
            return Ok(());
        }
        let members = self.members().await?;
        if members.get(id).is_none_or(|row| row.member.is_learner) {
            return Ok(()); // an unknown id is rejected at apply time
        }
        if !members.is_ready_to_remove(id) {
            return Err(rejected(membership::Rejection::NotEnoughStarted));
        }
        if !self.is_connected_for(id, Duration::ZERO) {
            return Ok(()); // not part of the active quorum
        }
        let (healthy, voters) = self.healthy_voters(&members);
        let quorum_after = (voters - 1) / 2 + 1;
        if healthy > quorum_after { Ok(()) } else { Err(Error::Unhealthy) }
    }

    /// Returns the number of voters connected for at least [`HEALTHY_AFTER`], and the total.
    fn healthy_voters(&self, members: &Members) -> (usize, usize) {
        let voters = members.rows.iter().filter(|row| !row.member.is_learner);
        let ids: Vec<MemberId> = voters.map(|row| MemberId(row.member.id)).collect();
        let healthy = ids.iter().filter(|id| self.is_connected_for(**id, HEALTHY_AFTER));
        (healthy.count(), ids.len())
    }

    fn is_connected_for(&self, id: MemberId, duration: Duration) -> bool {
        id == self.identity.member || self.raft.links().connected_for(id, duration)
    }
}

/// Rejects URLs that another member uses, in any spelling. The check at apply time compares plain
/// strings, and must stay the same in every release.
fn check_urls_unused(
    members: &Members,
    own: Option<MemberId>,
    urls: &[String],
) -> Result<(), Error> {
    if let Some(id) = own.filter(|id| members.get(*id).is_none()) {
        return Err(rejected(membership::Rejection::NotFound(id)));
    }
    if urls.iter().any(|url| owner(members, own, url).is_some()) {
        Err(rejected(membership::Rejection::PeerUrlExists))
    } else {
        Ok(())
    }
}

/// Returns the member other than `except` that is listed at `url`, in any spelling.
fn owner(members: &Members, except: Option<MemberId>, url: &str) -> Option<MemberId> {
    let target: PeerUrl = url.parse().ok()?;
    let is_target = |url: &String| url.parse().is_ok_and(|url: PeerUrl| url == target);
    let owners = members.rows.iter().filter(|row| row.member.peer_ur_ls.iter().any(is_target));
    owners.map(|row| MemberId(row.member.id)).find(|id| Some(*id) != except)
}

/// Returns `url` with an upper-case scheme. Every release accepts it alongside the usual spelling,
/// so an address swap needs no new command, which would prevent a rollback to an older release.
pub(crate) fn provisional(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find(':').unwrap_or(0));
    scheme.to_ascii_uppercase() + rest
}

fn rejected(rejection: membership::Rejection) -> Error {
    Error::Rejected(Rejection::Cluster(rejection))
}
