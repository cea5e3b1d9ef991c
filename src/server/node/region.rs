//! What people do with regions: looking at them, switching between them, taking one out of service.
//!
//! A change is worked out on the account as a quorum has it, leadership is brought to where it will
//! belong, and then one command changes the account, unless it was changed meanwhile.

use std::time::Duration;

use crate::{
    node::{
        Admission, Error, Labels, Standing, Who,
        election::{placement::Placement, timing::wire_timing},
        membership::Membership,
        peer_rpc::request,
        read::Freshness,
        uncancelled,
    },
    state_machine,
};
use base::{
    proto::{
        command::{AccountSet, command::Operation},
        peer::{
            Campaign, MemberSeen, MembersSeen, MembersSeenReply, RegionLead,
            region_lead_reply::Outcome,
        },
        region::{
            self as wire, Force, RegionMember, RegionsConfigureRequest, RegionsFailoverRequest,
            RegionsOfflineRequest, RegionsOnlineRequest, RegionsSetPrioritiesRequest,
            RegionsShowResponse, RegionsTiming,
        },
    },
    region::{Account, Failback, Rejection, in_order},
    types::MemberId,
};

/// How often a change is worked out anew while others keep changing the account.
const ATTEMPTS: usize = 5;

/// How long the leader may take to say what it sees, for a request that only shows it.
const LOOK_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for the leader's answer on top of what it is asked to do.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// The account of regions and its changes. Clones share everything.
#[derive(Clone)]
pub struct Regions {
    admission: Admission,
    pub(crate) membership: Membership,
    pub(crate) placement: Placement,
}

/// What is to be done before the account is changed.
#[derive(Clone, PartialEq, Eq)]
enum Move {
    /// Nothing: leadership follows by itself.
    Nothing,
    /// The leader goes to the account's write region, if that changes.
    ToWriteRegion,
    /// The leader leaves this region.
    OutOf(String),
}

impl Regions {
    pub(crate) fn new(
        admission: &Admission,
        membership: &Membership,
        placement: &Placement,
    ) -> Regions {
        Regions {
            admission: admission.clone(),
            membership: membership.clone(),
            placement: placement.clone(),
        }
    }

    /// What this member knows, and what the leader says if there is one. The header is the
    /// caller's.
    ///
    /// # Errors
    /// The store can't be read.
    pub async fn show(&self) -> Result<RegionsShowResponse, Error> {
        let view = self.membership.reader.view(Freshness::Any).await?;
        let (account, members) = (view.account()?, view.members()?);
        drop(view);
        let leader = self.membership.raft.leadership().borrow().leader;
        let seen = self.membership.leader.ask_while_it_leads(MembersSeen {}, LOOK_TIMEOUT);
        let seen = seen.await.ok();
        let timing = self.timing(seen.as_ref());
        let seen = seen.map(|seen| seen.members);
        let rows = members.rows.iter().map(|row| {
            let id = MemberId(row.member.id);
            let Labels { region, zone, role } = members.labels(id).clone();
            let of_leader = seen.iter().flatten().find(|seen| seen.id == id.0);
            let itself = MemberSeen { id: id.0, connected: leader == Some(id), lag: 0 };
            let MemberSeen { connected, lag, .. } = of_leader.copied().unwrap_or(itself);
            let (name, is_learner) = (row.member.name.clone(), row.member.is_learner);
            RegionMember { id: id.0, name, region, zone, role, is_learner, connected, lag }
        });
        Ok(RegionsShowResponse {
            header: None,
            account: account.map(|account| account.to_wire()),
            members: rows.collect(),
            leader: leader.map_or(0, |leader| leader.0),
            leader_region: leader.map_or("", |id| &members.labels(id).region).to_owned(),
            leader_answered: seen.is_some(),
            timing: Some(timing),
        })
    }

    /// The leader's timing or, if it has not answered, this member's own.
    fn timing(&self, seen: Option<&MembersSeenReply>) -> RegionsTiming {
        let own = || wire_timing(self.membership.raft.timing());
        let timing = seen.and_then(|seen| seen.timing).unwrap_or_else(own);
        RegionsTiming {
            heartbeat_ms: timing.heartbeat_ms,
            election_ms: timing.election_ms,
            round_trip_us: seen.map_or(0, |seen| seen.round_trip_us),
        }
    }

    /// The account with other priorities; by then the leader is in the write region.
    ///
    /// # Errors
    /// See [`Rejection`]; the caller is not root; or the leader did not do it in time.
    pub async fn set_priorities(
        &self,
        who: &Who,
        request: &RegionsSetPrioritiesRequest,
    ) -> Result<wire::Account, Error> {
        let order = order(&request.locations)?;
        let change = |account: Option<&Account>| existing(account)?.with_priorities(order.clone());
        self.change((who, request.force.as_ref()), Move::ToWriteRegion, change).await
    }

    /// The account with this region as the write region; by then the leader is there.
    ///
    /// # Errors
    /// See [`Rejection`]; the caller is not root; or the leader did not do it in time.
    pub async fn failover(
        &self,
        who: &Who,
        request: &RegionsFailoverRequest,
    ) -> Result<wire::Account, Error> {
        let name = &request.location_name;
        let change = |account: Option<&Account>| existing(account)?.with_write_region(name);
        self.change((who, request.force.as_ref()), Move::ToWriteRegion, change).await
    }

    /// The account with this region offline; by then no member there leads.
    ///
    /// # Errors
    /// See [`Rejection`]; the caller is not root; or the leader did not do it in time.
    pub async fn offline(
        &self,
        who: &Who,
        request: &RegionsOfflineRequest,
    ) -> Result<wire::Account, Error> {
        let name = &request.location_name;
        let change = |account: Option<&Account>| existing(account)?.with_offline(name);
        self.change((who, request.force.as_ref()), Move::OutOf(name.clone()), change).await
    }

    /// The account with this region behind all others that are online.
    ///
    /// # Errors
    /// See [`Rejection`]; the caller is not root; or the leader did not do it in time.
    pub async fn online(
        &self,
        who: &Who,
        request: &RegionsOnlineRequest,
    ) -> Result<wire::Account, Error> {
        let change =
            |account: Option<&Account>| existing(account)?.with_online(&request.location_name);
        self.change((who, request.force.as_ref()), Move::Nothing, change).await
    }

    /// The first account, or the changed one. The leader follows by itself.
    ///
    /// # Errors
    /// See [`Rejection`]; the caller is not root; or the leader did not do it in time.
    pub async fn configure(
        &self,
        who: &Who,
        request: &RegionsConfigureRequest,
    ) -> Result<wire::Account, Error> {
        let order = match request.locations.is_empty() {
            true => None,
            false => Some(order(&request.locations)?),
        };
        let automatic = request.enable_automatic_failover;
        let failback = request.failback.as_ref().map(Failback::from_wire);
        let change = |account: Option<&Account>| match (account, order.clone()) {
            (None, None) => Err(Rejection::NoAccount),
            (None, Some(order)) => {
                let first = Account::new(order)?;
                Ok(Account { version: 1, ..first.with_rules(automatic, failback) })
            }
            (Some(account), None) => Ok(account.with_rules(automatic, failback)),
            (Some(account), Some(order)) => {
                let moved = account.with_locations(order)?.with_rules(automatic, failback);
                Ok(Account { version: account.version + 1, ..moved })
            }
        };
        self.change((who, None), Move::Nothing, change).await
    }

    /// Works a change out and makes it. With `force` and without a leader, a member of the region
    /// that is to be the write region stands for election first.
    async fn change(
        &self,
        (who, force): (&Who, Option<&Force>),
        moves: Move,
        change: impl Fn(Option<&Account>) -> Result<Account, Rejection>,
    ) -> Result<wire::Account, Error> {
        self.require_root(who, force).await?;
        if force.is_some() {
            if self.membership.leader.now().is_none() {
                let known = self.account(Freshness::Any).await?;
                let after = change(known.as_ref()).map_err(rejected)?;
                self.force_leader(after.write_region()).await?;
            }
            // This member may have judged by old rules, and can know better once there is a leader.
            self.account(Freshness::Linearizable).await?;
            self.require_root(who, force).await?;
        }
        for _ in 0..ATTEMPTS {
            let before = self.account(Freshness::Linearizable).await?;
            let after = change(before.as_ref()).map_err(rejected)?;
            if let Some(before) = before.as_ref().filter(|before| before.says_the_same(&after)) {
                return Ok(before.to_wire());
            }
            let (own, moves, changed) = (self.clone(), moves.clone(), after.to_wire());
            // The leader is not moved without the change of the account.
            let set = uncancelled(async move {
                if let Some(before) = &before {
                    own.make_way(before, &after, moves).await?;
                }
                let set = AccountSet { account: Some(after.to_wire()) };
                own.membership.proposer.command(Operation::AccountSet(set)).await
            });
            match set.await {
                Ok(_) => return Ok(changed),
                Err(error) if error == rejected(Rejection::Changed) => (),
                Err(error) => return Err(error),
            }
        }
        Err(rejected(Rejection::Changed))
    }

    async fn require_root(&self, who: &Who, force: Option<&Force>) -> Result<(), Error> {
        match force {
            None => self.admission.require(who, Standing::CurrentRoot).await,
            Some(Force { user, password }) => {
                self.admission.require_to_force(who, user, password).await
            }
        }
    }

    async fn make_way(&self, before: &Account, after: &Account, moves: Move) -> Result<(), Error> {
        match moves {
            Move::Nothing => Ok(()),
            Move::ToWriteRegion if before.write_region() == after.write_region() => Ok(()),
            Move::ToWriteRegion => self.lead_from(after.write_region()).await,
            Move::OutOf(region) => {
                let view = self.membership.reader.view(Freshness::Any).await?;
                let leader = self.membership.leader.now().ok_or(Error::NoLeader)?;
                if view.members()?.labels(leader).region != region {
                    return Ok(());
                }
                drop(view);
                let mut refused = rejected(Rejection::LastOnline(region));
                for location in after.locations.iter().filter(|location| !location.offline) {
                    match self.lead_from(&location.name).await {
                        Ok(()) => return Ok(()),
                        Err(error @ Error::Rejected(_)) => refused = error,
                        Err(error) => return Err(error),
                    }
                }
                Err(refused)
            }
        }
    }

    /// Has the leader hand over to a member of this region, unless it is there itself.
    async fn lead_from(&self, region: &str) -> Result<(), Error> {
        let ask = RegionLead { region: region.to_owned() };
        let limit = self.membership.timeout() + ANSWER_TIME;
        let outcome = self.membership.leader.ask(ask, limit).await?.outcome();
        match outcome {
            Outcome::Done => Ok(()),
            Outcome::NobodyReady => Err(rejected(Rejection::NobodyReady(region.to_owned()))),
            Outcome::NotTaken => Err(rejected(Rejection::NotTaken(region.to_owned()))),
        }
    }

    /// Has members stand for election one after the other, those of this region first, until one
    /// leads. As safe as every election: a member wins only with the votes of a quorum, none of
    /// which has more of the log. So the winner may be in another region, and then hands over.
    async fn force_leader(&self, region: &str) -> Result<(), Error> {
        let Membership { raft, leader, reader, .. } = &self.membership;
        let members = reader.view(Freshness::Any).await?.members()?;
        let is_reached =
            |id: &MemberId| *id == raft.id() || raft.connected_for(*id, Duration::ZERO);
        let ids = members.rows.iter().map(|row| MemberId(row.member.id));
        let leaders = ids.filter(|id| members.is_voter_with_keys(*id));
        let mut ids: Vec<MemberId> = leaders.filter(is_reached).collect();
        ids.sort_by_key(|id| members.labels(*id).region != region);
        for id in ids {
            if self.leads_when_told(id).await || leader.now().is_some() {
                return Ok(());
            }
        }
        Err(Error::NoLeader)
    }

    async fn leads_when_told(&self, member: MemberId) -> bool {
        if member == self.membership.raft.id() {
            return self.placement.campaign().await;
        }
        let limit = self.membership.timeout() + ANSWER_TIME;
        let asked = request::ask(self.membership.raft.peers(), member, Campaign {}, limit).await;
        asked.is_ok_and(|reply| reply.leads)
    }

    async fn account(&self, freshness: Freshness) -> Result<Option<Account>, Error> {
        Ok(self.membership.reader.view(freshness).await?.account()?)
    }
}

fn existing(account: Option<&Account>) -> Result<&Account, Rejection> {
    account.ok_or(Rejection::NoAccount)
}

fn order(locations: &[wire::Location]) -> Result<Vec<String>, Error> {
    let priority = |location: &'_ wire::Location| location.failover_priority;
    let named = locations.iter().map(|it| (it.location_name.as_str(), priority(it)));
    in_order(named).map_err(rejected)
}

fn rejected(rejection: Rejection) -> Error {
    Error::Rejected(state_machine::Rejection::Region(rejection))
}
