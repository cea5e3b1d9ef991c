//! Leader placement, decided from the region policy and the leader's view of member health.

use std::{cmp::Reverse, time::Duration};

use super::{Failback, RegionPolicy};
use orrery_types::MemberId;

/// How long a member must be healthy before an automatic leadership transfer, so that a flapping
/// member does not cause repeated leader changes. Also exceeds the time that a planned failover
/// takes between transferring leadership and updating the priorities.
const STABLE_AFTER: Duration = Duration::from_secs(3);

/// The write region has failed once it has had no healthy voter for this long. The delay keeps a
/// restart, or a staggered cluster start, from changing priorities.
const FAILED_AFTER: Duration = Duration::from_secs(10);

/// A member as observed by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberView<'a> {
    pub id: MemberId,
    /// Empty if unspecified.
    pub region: &'a str,
    /// True for voters that hold keys. A witness should not lead.
    pub can_lead: bool,
    pub health: Health,
}

/// A member's health, and how long the leader has observed it. A healthy member is connected and
/// caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Healthy(Duration),
    Unhealthy(Duration),
}

/// A placement decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Stay,
    Transfer(MemberId),
    /// The write region has failed, and the leader's region replaces it permanently.
    BecomeWriteRegion,
}

/// Decides whether leadership should move. `members` must include the leader.
pub fn decide(policy: &RegionPolicy, members: &[MemberView<'_>], leader: MemberId) -> Decision {
    let region = members.iter().find(|member| member.id == leader).map_or("", |m| m.region);
    let own_rank = policy.rank(region);
    for (rank, location) in policy.locations.iter().filter(|loc| !loc.offline).enumerate() {
        if own_rank == Some(rank) {
            return check_failover(policy, members, rank);
        }
        // A leader in an ineligible region skips the failback delay.
        let may_stay = own_rank.is_some() && policy.automatic_failover;
        let wait = match policy.failback {
            Failback::After(time) if rank == 0 && may_stay => time.max(STABLE_AFTER),
            Failback::After(_) | Failback::Manual => STABLE_AFTER,
        };
        let Some((best, healthy_for)) = best(members, &location.name) else { continue };
        // While a higher-priority candidate waits out its delay, no lower region takes over.
        return if healthy_for >= wait { Decision::Transfer(best) } else { Decision::Stay };
    }
    Decision::Stay
}

/// Decides for a leader that is already in the best region with a healthy voter.
fn check_failover(policy: &RegionPolicy, members: &[MemberView<'_>], rank: usize) -> Decision {
    if rank == 0 || !policy.automatic_failover || policy.failback != Failback::Manual {
        return Decision::Stay;
    }
    let down_for = |member: &MemberView<'_>| match member.health {
        Health::Unhealthy(time) => time,
        Health::Healthy(_) => Duration::ZERO,
    };
    let voters = voters_of(members, policy.write_region());
    // A region without voters cannot lead, so it cannot have failed.
    match voters.map(down_for).min() {
        Some(time) if time >= FAILED_AFTER => Decision::BecomeWriteRegion,
        Some(_) | None => Decision::Stay,
    }
}

/// Returns the best member of `region` that can take over now.
pub fn best_in_region(members: &[MemberView<'_>], region: &str) -> Option<MemberId> {
    best(members, region).map(|(id, _)| id)
}

/// Returns the voter that has been healthy the longest. Ties go to the lowest id.
fn best(members: &[MemberView<'_>], region: &str) -> Option<(MemberId, Duration)> {
    let healthy = voters_of(members, region).filter_map(|member| match member.health {
        Health::Healthy(time) => Some((member.id, time)),
        Health::Unhealthy(_) => None,
    });
    healthy.min_by_key(|(id, time)| (Reverse(*time), *id))
}

fn voters_of<'a>(
    members: &'a [MemberView<'a>],
    region: &'a str,
) -> impl Iterator<Item = &'a MemberView<'a>> + 'a {
    members.iter().filter(move |member| member.can_lead && member.region == region)
}

/// Picks the transferee for a stopping leader, from the best region with a healthy voter.
pub fn successor(
    policy: &RegionPolicy,
    members: &[MemberView<'_>],
    leader: MemberId,
) -> Option<MemberId> {
    let others: Vec<MemberView<'_>> =
        members.iter().filter(|member| member.id != leader).copied().collect();
    let online = policy.locations.iter().filter(|location| !location.offline);
    online.filter_map(|location| best_in_region(&others, &location.name)).next()
}

/// Returns true if a member in `region` may campaign. `voters` are the regions of all voters. If
/// none is eligible, all are, because a leaderless cluster cannot change its policy.
pub fn may_campaign<'a>(
    policy: &RegionPolicy,
    region: &str,
    voters: impl IntoIterator<Item = &'a str>,
) -> bool {
    let is_eligible = |region: &str| match policy.automatic_failover {
        true => policy.location(region).is_none_or(|location| !location.offline),
        false => region == policy.write_region(),
    };
    is_eligible(region) || !voters.into_iter().any(is_eligible)
}
