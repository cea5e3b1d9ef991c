//! Leader placement, decided from the region policy and the leader's view of member health.

use std::{cmp::Reverse, time::Duration};

use super::{Account, Failback};
use crate::types::MemberId;

/// How long a member must be healthy before an automatic leadership transfer, so that a flapping
/// member does not cause repeated leader changes. Also exceeds the time that a planned failover
/// takes between transferring leadership and updating the priorities.
const STEADY: Duration = Duration::from_secs(3);

/// The write region has failed once it has had no healthy voter for this long. The delay keeps a
/// restart, or a staggered cluster start, from changing priorities.
const FAILED_AFTER: Duration = Duration::from_secs(10);

/// A member as observed by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen<'a> {
    pub id: MemberId,
    /// Empty if unspecified.
    pub region: &'a str,
    /// True for voters that hold keys. A witness should not lead.
    pub votes: bool,
    pub fitness: Fitness,
}

/// A member's health, and how long the leader has observed it. A healthy member is connected and
/// caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fitness {
    Fit(Duration),
    Unfit(Duration),
}

/// A placement decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Stay,
    Transfer(MemberId),
    /// The write region has failed, and the leader's region replaces it permanently.
    BecomeWriteRegion,
}

/// Decides whether leadership should move. `members` must include the leader.
pub fn decide(account: &Account, members: &[Seen<'_>], leader: MemberId) -> Step {
    let here = members.iter().find(|member| member.id == leader).map_or("", |seen| seen.region);
    let own_rank = account.rank(here);
    for (rank, location) in account.locations.iter().filter(|it| !it.offline).enumerate() {
        if own_rank == Some(rank) {
            return stay(account, members, rank);
        }
        // A leader in an ineligible region skips the failback delay.
        let may_stay = own_rank.is_some() && account.automatic_failover;
        let wait = match account.failback {
            Failback::After(time) if rank == 0 && may_stay => time.max(STEADY),
            Failback::After(_) | Failback::Manual => STEADY,
        };
        let Some((best, fit_for)) = best(members, &location.name) else { continue };
        // While a higher-priority candidate waits out its delay, no lower region takes over.
        return if fit_for >= wait { Step::Transfer(best) } else { Step::Stay };
    }
    Step::Stay
}

/// Decides for a leader that is already in the best region with a healthy voter.
fn stay(account: &Account, members: &[Seen<'_>], rank: usize) -> Step {
    if rank == 0 || !account.automatic_failover || account.failback != Failback::Manual {
        return Step::Stay;
    }
    let lost_for = |member: &Seen<'_>| match member.fitness {
        Fitness::Unfit(time) => time,
        Fitness::Fit(_) => Duration::ZERO,
    };
    let voters = voters_of(members, account.write_region());
    // A region without voters cannot lead, so it cannot have failed.
    match voters.map(lost_for).min() {
        Some(time) if time >= FAILED_AFTER => Step::BecomeWriteRegion,
        Some(_) | None => Step::Stay,
    }
}

/// Returns the best member of `region` that can take over now.
pub fn best_of_region(members: &[Seen<'_>], region: &str) -> Option<MemberId> {
    best(members, region).map(|(id, _)| id)
}

/// Returns the voter that has been healthy the longest. Ties go to the lowest id.
fn best(members: &[Seen<'_>], region: &str) -> Option<(MemberId, Duration)> {
    let fit = voters_of(members, region).filter_map(|member| match member.fitness {
        Fitness::Fit(time) => Some((member.id, time)),
        Fitness::Unfit(_) => None,
    });
    fit.min_by_key(|(id, time)| (Reverse(*time), *id))
}

fn voters_of<'a>(
    members: &'a [Seen<'a>],
    region: &'a str,
) -> impl Iterator<Item = &'a Seen<'a>> + 'a {
    members.iter().filter(move |member| member.votes && member.region == region)
}

/// Picks the transferee for a stopping leader, from the best region with a healthy voter.
pub fn successor(account: &Account, members: &[Seen<'_>], leader: MemberId) -> Option<MemberId> {
    let others: Vec<Seen<'_>> =
        members.iter().filter(|member| member.id != leader).copied().collect();
    let online = account.locations.iter().filter(|location| !location.offline);
    online.filter_map(|location| best_of_region(&others, &location.name)).next()
}

/// Returns true if a member in `region` may campaign. `voters` are the regions of all voters. If
/// none is eligible, all are, because a leaderless cluster cannot change its policy.
pub fn may_campaign<'a>(
    account: &Account,
    region: &str,
    voters: impl IntoIterator<Item = &'a str>,
) -> bool {
    let may = |region: &str| match account.automatic_failover {
        true => account.location(region).is_none_or(|location| !location.offline),
        false => region == account.write_region(),
    };
    may(region) || !voters.into_iter().any(may)
}
