//! Region administration: status, failover, and taking regions offline or online.
//!
//! A change is computed from a linearizable read of the region policy. Leadership then moves to
//! where the new policy requires it, and a single command replaces the policy unless it was
//! modified concurrently.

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

/// Maximum attempts at a change that conflicts with concurrent policy changes.
const ATTEMPTS: usize = 5;

/// Timeout for fetching the leader's view of the members in [`Regions::show`].
const LOOK_TIMEOUT: Duration = Duration::from_secs(1);

/// Time allowed for the leader's response, in addition to the operation's own timeout.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Reads and changes the region policy. Cheap to clone.
#[derive(Clone)]
pub struct Regions {
    admission: Admission,
    pub(crate) membership: Membership,
    pub(crate) placement: Placement,
}

/// The leadership transfer that must precede a policy change.
#[derive(Clone, PartialEq, Eq)]
enum Move {
    /// No transfer: leader placement catches up automatically.
    Nothing,
    /// Transfer to the policy's write region, if that changes.
    ToWriteRegion,
    /// Transfer out of this region.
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

    /// Returns the local region state, plus the leader's view if there is a leader. The caller
    /// fills in the header.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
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

    /// Returns the leader's timing, or the local timing if the leader did not respond.
    fn timing(&self, seen: Option<&MembersSeenReply>) -> RegionsTiming {
        let own = || wire_timing(self.membership.raft.timing());
        let timing = seen.and_then(|seen| seen.timing).unwrap_or_else(own);
        RegionsTiming {
            heartbeat_ms: timing.heartbeat_ms,
            election_ms: timing.election_ms,
            round_trip_us: seen.map_or(0, |seen| seen.round_trip_us),
        }
    }

    /// Sets the failover priorities. Returns the new policy once the leader is in the write region.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
    pub async fn set_priorities(
        &self,
        who: &Who,
        request: &RegionsSetPrioritiesRequest,
    ) -> Result<wire::Account, Error> {
        let order = order(&request.locations)?;
        let change = |account: Option<&Account>| existing(account)?.with_priorities(order.clone());
        self.change((who, request.force.as_ref()), Move::ToWriteRegion, change).await
    }

    /// Changes the write region. Returns the new policy once the leader is in that region.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
    pub async fn failover(
        &self,
        who: &Who,
        request: &RegionsFailoverRequest,
    ) -> Result<wire::Account, Error> {
        let name = &request.location_name;
        let change = |account: Option<&Account>| existing(account)?.with_write_region(name);
        self.change((who, request.force.as_ref()), Move::ToWriteRegion, change).await
    }

    /// Takes a region offline. Returns the new policy once the leader is outside that region.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
    pub async fn offline(
        &self,
        who: &Who,
        request: &RegionsOfflineRequest,
    ) -> Result<wire::Account, Error> {
        let name = &request.location_name;
        let change = |account: Option<&Account>| existing(account)?.with_offline(name);
        self.change((who, request.force.as_ref()), Move::OutOf(name.clone()), change).await
    }

    /// Brings a region online, ranked last among the online regions. Returns the new policy.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
    pub async fn online(
        &self,
        who: &Who,
        request: &RegionsOnlineRequest,
    ) -> Result<wire::Account, Error> {
        let change =
            |account: Option<&Account>| existing(account)?.with_online(&request.location_name);
        self.change((who, request.force.as_ref()), Move::Nothing, change).await
    }

    /// Creates or updates the policy and returns it. Leadership moves asynchronously.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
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

    /// Computes and commits a policy change. With `force` and no leader, a member of the new write
    /// region campaigns first.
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
            // The first check may have used stale auth state. Repeat it now that there is a leader.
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
            // Cancellation must not separate the leadership transfer from the policy change.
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

    /// Requests a leadership transfer to `region`, unless the leader is already there.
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

    /// Triggers a campaign on each member in turn, starting with those in `region`, until there is
    /// a leader. This is as safe as any election: a candidate needs the votes of a quorum whose
    /// logs are no newer than its own. The winner may thus be in another region, and then transfers
    /// leadership.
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
