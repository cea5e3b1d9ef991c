//! Region administration: status, failover, and taking regions offline or online.
//!
//! A change is computed from a linearizable read of the region policy. Leadership then moves to
//! where the new policy requires it, and a single command replaces the policy unless it was
//! modified concurrently.

use std::time::Duration;

use crate::{
    Admission,
    election::{placement::Placement, timing::wire_timing},
    membership::Membership,
};
use orrery_proto::{
    command::{AccountSet, command::Operation},
    peer::{
        Campaign, FollowerStatus, MemberHealth, MemberHealthReply, RegionLead,
        region_lead_reply::Outcome,
    },
    region::{
        self as wire, Force, RegionMember, RegionsConfigureRequest, RegionsFailoverRequest,
        RegionsOfflineRequest, RegionsOnlineRequest, RegionsSetPrioritiesRequest,
        RegionsShowResponse, RegionsTiming,
    },
};
use orrery_region_policy::{Failback, RegionPolicy, Rejection, sort_by_priority};
use orrery_requests::{
    Error, Labels, PresentedCredentials, RequiredRole, peer_rpc::request, read::Freshness,
    uncancelled,
};
use orrery_types::MemberId;

/// Maximum attempts at a change that conflicts with concurrent policy changes.
const ATTEMPTS_MAX: usize = 5;

/// Timeout for fetching the leader's view of the members in [`Regions::show`].
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Time allowed for the leader's response, in addition to the operation's own timeout.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);

/// Reads and changes the region policy. Cheap to clone.
#[derive(Clone)]
pub struct Regions {
    admission: Admission,
    pub(crate) membership: Membership,
    pub(crate) placement: Placement,
}

/// The leadership transfer that must precede a policy change.
#[derive(Clone, PartialEq, Eq)]
enum Transfer {
    /// No transfer: leader placement catches up automatically.
    None,
    /// Transfer to the policy's write region.
    ToWriteRegion,
    /// Transfer out of this region.
    OutOf(String),
}

impl Regions {
    pub(crate) fn new(
        admission: &Admission,
        membership: &Membership,
        placement: &Placement,
    ) -> Self {
        Self {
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
        let policy = view.region_policy()?;
        let members = view.members()?;
        drop(view);
        let leader = self.membership.raft.leadership().borrow().leader;
        let status = self.membership.leader.call_idempotent(MemberHealth {}, STATUS_TIMEOUT);
        let status = status.await.ok();
        let timing = self.timing(status.as_ref());
        let status = status.map(|status| status.members);
        let rows = members.rows.iter().map(|row| {
            let id = MemberId(row.member.id);
            let Labels { region, zone, role } = members.labels(id).clone();
            let reported = status.iter().flatten().find(|status| status.id == id.0);
            let fallback = FollowerStatus { id: id.0, connected: leader == Some(id), lag: 0 };
            let FollowerStatus { connected, lag, .. } = reported.copied().unwrap_or(fallback);
            let name = row.member.name.clone();
            let is_learner = row.member.is_learner;
            RegionMember { id: id.0, name, region, zone, role, is_learner, connected, lag }
        });
        Ok(RegionsShowResponse {
            header: None,
            account: policy.map(|policy| policy.to_wire()),
            members: rows.collect(),
            leader: leader.map_or(0, |leader| leader.0),
            leader_region: leader.map_or("", |id| &members.labels(id).region).to_owned(),
            leader_answered: status.is_some(),
            timing: Some(timing),
        })
    }

    /// Returns the leader's timing, or the local timing if the leader did not respond.
    fn timing(&self, status: Option<&MemberHealthReply>) -> RegionsTiming {
        let local = || wire_timing(self.membership.raft.timing());
        let timing = status.and_then(|status| status.timing).unwrap_or_else(local);
        RegionsTiming {
            heartbeat_ms: timing.heartbeat_ms,
            election_ms: timing.election_ms,
            round_trip_us: status.map_or(0, |status| status.round_trip_us),
        }
    }

    /// Sets the failover priorities. Returns the new policy once the leader is in the write region.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
    pub async fn set_priorities(
        &self,
        creds: &PresentedCredentials,
        request: &RegionsSetPrioritiesRequest,
    ) -> Result<wire::Account, Error> {
        let order = order(&request.locations)?;
        let change =
            |policy: Option<&RegionPolicy>| existing(policy)?.with_priorities(order.clone());
        self.change(creds, request.force.as_ref(), Transfer::ToWriteRegion, change).await
    }

    /// Changes the write region. Returns the new policy once the leader is in that region.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
    pub async fn failover(
        &self,
        creds: &PresentedCredentials,
        request: &RegionsFailoverRequest,
    ) -> Result<wire::Account, Error> {
        let name = &request.location_name;
        let change = |policy: Option<&RegionPolicy>| existing(policy)?.with_write_region(name);
        self.change(creds, request.force.as_ref(), Transfer::ToWriteRegion, change).await
    }

    /// Takes a region offline. Returns the new policy once the leader is outside that region.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
    pub async fn offline(
        &self,
        creds: &PresentedCredentials,
        request: &RegionsOfflineRequest,
    ) -> Result<wire::Account, Error> {
        let name = &request.location_name;
        let change = |policy: Option<&RegionPolicy>| existing(policy)?.with_offline(name);
        self.change(creds, request.force.as_ref(), Transfer::OutOf(name.clone()), change).await
    }

    /// Brings a region online, ranked last among the online regions. Returns the new policy.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
    pub async fn online(
        &self,
        creds: &PresentedCredentials,
        request: &RegionsOnlineRequest,
    ) -> Result<wire::Account, Error> {
        let change =
            |policy: Option<&RegionPolicy>| existing(policy)?.with_online(&request.location_name);
        self.change(creds, request.force.as_ref(), Transfer::None, change).await
    }

    /// Creates or updates the policy and returns it. Leadership moves asynchronously.
    ///
    /// # Errors
    /// Fails with a [`Rejection`], if the caller is not root, or on timeout.
    pub async fn configure(
        &self,
        creds: &PresentedCredentials,
        request: &RegionsConfigureRequest,
    ) -> Result<wire::Account, Error> {
        let order =
            if request.locations.is_empty() { None } else { Some(order(&request.locations)?) };
        let automatic = request.enable_automatic_failover;
        let failback = request.failback.as_ref().map(Failback::from_wire);
        let change = |policy: Option<&RegionPolicy>| match (policy, order.clone()) {
            (None, None) => Err(Rejection::NoPolicy),
            (None, Some(order)) => {
                let first = RegionPolicy::new(order)?;
                Ok(RegionPolicy { version: 1, ..first.with_rules(automatic, failback) })
            }
            (Some(policy), None) => Ok(policy.with_rules(automatic, failback)),
            (Some(policy), Some(order)) => {
                let updated = policy.with_locations(order)?.with_rules(automatic, failback);
                Ok(RegionPolicy { version: policy.version + 1, ..updated })
            }
        };
        self.change(creds, None, Transfer::None, change).await
    }

    /// Computes and commits a policy change. With `force` and no leader, a member of the new write
    /// region campaigns first.
    async fn change(
        &self,
        creds: &PresentedCredentials,
        force: Option<&Force>,
        transfer: Transfer,
        change: impl Fn(Option<&RegionPolicy>) -> Result<RegionPolicy, Rejection>,
    ) -> Result<wire::Account, Error> {
        self.require_root(creds, force).await?;
        if force.is_some() {
            if self.membership.leader.current().is_none() {
                let current = self.policy(Freshness::Any).await?;
                let after = change(current.as_ref()).map_err(rejected)?;
                self.force_leader(after.write_region()).await?;
            }
            // The first check may have used stale auth state. Repeat it now that there is a leader.
            self.policy(Freshness::Linearizable).await?;
            self.require_root(creds, force).await?;
        }
        for _ in 0..ATTEMPTS_MAX {
            let before = self.policy(Freshness::Linearizable).await?;
            let after = change(before.as_ref()).map_err(rejected)?;
            if let Some(before) = before.as_ref().filter(|before| before.is_equivalent(&after)) {
                // The leader may be elsewhere, as during a hold-down or the failback delay.
                self.transfer_leader(before, transfer).await?;
                return Ok(before.to_wire());
            }
            let this = self.clone();
            let transfer = transfer.clone();
            let changed = after.to_wire();
            // Cancellation must not separate the leadership transfer from the policy change.
            let set = uncancelled(async move {
                this.transfer_leader(&after, transfer).await?;
                let set = AccountSet { account: Some(after.to_wire()) };
                this.membership.proposer.command(Operation::AccountSet(set)).await
            });
            match set.await {
                Ok(_) => return Ok(changed),
                Err(error) if error == rejected(Rejection::Conflict) => (),
                Err(error) => return Err(error),
            }
        }
        Err(rejected(Rejection::Conflict))
    }

    async fn require_root(
        &self,
        creds: &PresentedCredentials,
        force: Option<&Force>,
    ) -> Result<(), Error> {
        match force {
            None => self.admission.require(creds, RequiredRole::LinearizableRoot).await,
            Some(Force { user, password }) => {
                self.admission.require_root_to_force(creds, user, password).await
            }
        }
    }

    async fn transfer_leader(&self, after: &RegionPolicy, transfer: Transfer) -> Result<(), Error> {
        match transfer {
            Transfer::None => Ok(()),
            Transfer::ToWriteRegion => self.transfer_to(after.write_region()).await,
            Transfer::OutOf(region) => {
                let view = self.membership.reader.view(Freshness::Any).await?;
                let leader = self.membership.leader.current().ok_or(Error::NoLeader)?;
                if view.members()?.labels(leader).region != region {
                    return Ok(());
                }
                drop(view);
                let mut last_error = rejected(Rejection::LastOnline(region));
                for location in after.locations.iter().filter(|location| !location.offline) {
                    match self.transfer_to(&location.name).await {
                        Ok(()) => return Ok(()),
                        Err(error @ Error::Rejected(_)) => last_error = error,
                        Err(error) => return Err(error),
                    }
                }
                Err(last_error)
            }
        }
    }

    /// Requests a leadership transfer to `region`, unless the leader is already there.
    async fn transfer_to(&self, region: &str) -> Result<(), Error> {
        let request = RegionLead { region: region.to_owned() };
        let timeout = self.membership.timeout() + RESPONSE_MARGIN;
        let outcome = self.membership.leader.call(request, timeout).await?.outcome();
        match outcome {
            Outcome::Done => Ok(()),
            Outcome::NoCandidate => Err(rejected(Rejection::NoReadyVoter(region.to_owned()))),
            Outcome::TransferFailed => Err(rejected(Rejection::TransferTimeout(region.to_owned()))),
        }
    }

    /// Triggers a campaign on each member in turn, starting with those in `region`, until there is
    /// a leader. This is as safe as any election: a candidate needs the votes of a quorum whose
    /// logs are no newer than its own. The winner may thus be in another region, and then transfers
    /// leadership.
    async fn force_leader(&self, region: &str) -> Result<(), Error> {
        let Membership { raft, leader, reader, .. } = &self.membership;
        let members = reader.view(Freshness::Any).await?.members()?;
        let is_reachable =
            |id: &MemberId| *id == raft.id() || raft.links().connected_for(*id, Duration::ZERO);
        let ids = members.rows.iter().map(|row| MemberId(row.member.id));
        let candidates = ids.filter(|id| members.is_data_voter(*id));
        let mut ids: Vec<MemberId> = candidates.filter(is_reachable).collect();
        ids.sort_by_key(|id| members.labels(*id).region != region);
        for id in ids {
            if self.campaign_on(id).await || leader.current().is_some() {
                return Ok(());
            }
        }
        Err(Error::NoLeader)
    }

    async fn campaign_on(&self, member: MemberId) -> bool {
        if member == self.membership.raft.id() {
            return self.placement.campaign().await;
        }
        let timeout = self.membership.timeout() + RESPONSE_MARGIN;
        let result =
            request::call(self.membership.raft.peers(), member, Campaign {}, timeout).await;
        result.is_ok_and(|reply| reply.leads)
    }

    async fn policy(&self, freshness: Freshness) -> Result<Option<RegionPolicy>, Error> {
        Ok(self.membership.reader.view(freshness).await?.region_policy()?)
    }
}

fn existing(policy: Option<&RegionPolicy>) -> Result<&RegionPolicy, Rejection> {
    policy.ok_or(Rejection::NoPolicy)
}

fn order(locations: &[wire::Location]) -> Result<Vec<String>, Error> {
    let priorities =
        locations.iter().map(|loc| (loc.location_name.as_str(), loc.failover_priority));
    sort_by_priority(priorities).map_err(rejected)
}

fn rejected(rejection: Rejection) -> Error {
    Error::Rejected(orrery_state_machine::Rejection::Region(rejection))
}
