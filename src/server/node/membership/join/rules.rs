//! Rules for the next step of a join, and for when a corrupt member may leave.
//!
//! A member is removed only if the leader cannot reach it and the reachable voters form a quorum
//! without it. A member with the same peer URL as the new one is removed first; any other stays
//! until the new member has caught up.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::membership::{Members, Role, Row, ids};
use base::{network::PeerUrl, proto::care::JoinAsked, types::MemberId};

pub(super) const CATCHING_UP: &str = "the learner is catching up";
const CHANGING: &str = "a membership change is in progress";
const TOO_SOON: &str = "a member was replaced within --join-replace-interval";

/// Election timeouts after which an unreachable joining learner stops blocking other joins.
const STALLED_ELECTIONS: u32 = 10;

/// The leader's view of the cluster, beyond the membership list.
pub(super) struct Seen {
    /// Disconnected members, and how long dials to each have been failing.
    pub(super) silent: BTreeMap<MemberId, Duration>,
    pub(super) in_step: BTreeSet<MemberId>,
    /// The voters in the Raft configuration.
    pub(super) voters: BTreeSet<MemberId>,
    /// The Raft configuration is joint, or does not reflect a removal yet.
    pub(super) is_changing: bool,
    /// The member that most recently replaced a voter.
    pub(super) replaced_for: Option<MemberId>,
    /// Whether `--join-replace-interval` has passed since that replacement.
    pub(super) may_replace: bool,
    pub(super) election: Duration,
    /// Downtime after which a joining member in the same zone replaces a member; 0 disables this.
    pub(super) replace_after: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Remove(MemberId),
    Add,
    Promote,
    Done,
    Wait(String),
}

pub(super) fn next(asked: &JoinAsked, members: &Members, seen: &Seen) -> Step {
    step(asked, members, seen).unwrap_or_else(Step::Wait)
}

fn step(asked: &JoinAsked, members: &Members, seen: &Seen) -> Result<Step, String> {
    let own = MemberId(asked.id);
    let urls: Vec<PeerUrl> = asked.peer_urls.iter().filter_map(|url| url.parse().ok()).collect();
    if own.0 == 0 || asked.name.is_empty() || urls.is_empty() || urls.len() < asked.peer_urls.len()
    {
        return Err("a name and valid peer URLs are required".to_owned());
    }
    if members.is_removed(own) {
        return Err("this member has been removed; empty its data directory to rejoin".to_owned());
    }
    if members.votes(own) {
        return Ok(Step::Done);
    }
    let is_there = |row: &Row| {
        row.member.peer_ur_ls.iter().any(|url| url.parse().is_ok_and(|url| urls.contains(&url)))
    };
    let others = || members.rows.iter().filter(|row| row.member.id != own.0);
    let former: Vec<&Row> =
        others().filter(|row| is_there(row) || row.member.name == asked.name).collect();
    if let Some(reason) =
        former.iter().find_map(|row| refusal(asked, members, seen, (row, &former)))
    {
        return guarded(reason, former[0]);
    }
    let former_ids: Vec<MemberId> = former.iter().map(|row| MemberId(row.member.id)).collect();
    // Two learners can be joining if a stalled one returns. The lower ID goes first.
    let is_behind =
        |id: &MemberId| members.get(own).is_some() && *id > own && is_joining(members, *id);
    let behind: Vec<MemberId> = members.ids().filter(is_behind).collect();
    alone(members, seen, &[&former_ids[..], &behind, &[own]].concat())?;
    let Some(row) = members.get(own) else {
        let in_the_way = former.iter().find(|row| is_there(row));
        return in_the_way
            .map_or(Ok(Step::Add), |row| remove(MemberId(row.member.id), members, seen));
    };
    if row.incarnation.is_none() || !seen.in_step.contains(&own) || seen.silent.contains_key(&own) {
        return Err(CATCHING_UP.to_owned());
    }
    match former_ids
        .first()
        .map_or_else(|| of_its_zone(asked, members, seen), |id| Ok(Some(*id)))?
    {
        Some(old) => remove(old, members, seen),
        None if asked.role() == Role::Read => Ok(Step::Done),
        None => Ok(Step::Promote),
    }
}

/// Returns `Err(reason)`, unless a test failpoint bypasses the guard.
fn guarded(reason: String, _row: &Row) -> Result<Step, String> {
    fail::fail_point!("join-unguarded", |_| Ok(Step::Remove(MemberId(_row.member.id))));
    Err(reason)
}

/// Returns the reason that `row`, which shares the new member's name or peer URL, must not be
/// replaced.
fn refusal(
    asked: &JoinAsked,
    members: &Members,
    seen: &Seen,
    (row, all): (&Row, &[&Row]),
) -> Option<String> {
    let (id, name) = (MemberId(row.member.id), &row.member.name);
    let is_another = |other: &&Row| {
        !name.is_empty() && !["", name.as_str()].contains(&other.member.name.as_str())
    };
    if all.iter().any(is_another) {
        Some("request has the name of one member and the peer URL of another".to_owned())
    } else if seen.silent.get(&id).is_none_or(|silent| *silent < seen.election) {
        Some(format!("member {id} has the same name or peer URL, and is still active"))
    } else if row.incarnation.is_some() && members.role(id) != asked.role() {
        Some(format!("member {id}, which would be replaced, has another --role"))
    } else {
        None
    }
}

/// Returns whether `id` is a learner added by `--join` that is due to become a voter.
fn is_joining(members: &Members, id: MemberId) -> bool {
    let Some(Row { member, incarnation }) = members.get(id) else { return false };
    let has_joined = match incarnation {
        // A manually added member has no name until its first start.
        None => !member.name.is_empty(),
        Some(_) => id == ids::member_id(&member.peer_ur_ls, "", *incarnation),
    };
    member.is_learner && has_joined && members.role(id) != Role::Read
}

/// Returns the downtime of `id` if it is an unreachable joining learner.
fn silent_joiner(members: &Members, seen: &Seen, id: MemberId) -> Option<Duration> {
    seen.silent.get(&id).copied().filter(|_| is_joining(members, id))
}

/// Returns a joining learner that has been unreachable for `--join-replace-after`.
pub(super) fn dead_learner(members: &Members, seen: &Seen) -> Option<MemberId> {
    let limit = Some(seen.replace_after.max(seen.election));
    let is_dead = |id: &MemberId| silent_joiner(members, seen, *id) >= limit;
    members.ids().find(is_dead).filter(|_| !seen.replace_after.is_zero() && !seen.is_changing)
}

/// Checks that no member outside `except` is joining or leaving. Stalled learners are ignored.
fn alone(members: &Members, seen: &Seen, but: &[MemberId]) -> Result<(), String> {
    let is_coming = |id: &MemberId| {
        silent_joiner(members, seen, *id) < Some(seen.election * STALLED_ELECTIONS)
            && !but.contains(id)
            && members.role(*id) != Role::Read
            && !seen.voters.contains(id)
    };
    match members.ids().find(is_coming) {
        _ if seen.is_changing => Err(CHANGING.to_owned()),
        Some(other) => Err(format!("{} is joining, and does not vote yet", members.name(other))),
        None => Ok(()),
    }
}

/// Returns the unreachable member in the same zone to replace with a member of a new name. Fails
/// while the old member may still return.
fn of_its_zone(
    asked: &JoinAsked,
    members: &Members,
    seen: &Seen,
) -> Result<Option<MemberId>, String> {
    if asked.zone.is_empty()
        || seen.replace_after.is_zero()
        || seen.replaced_for == Some(MemberId(asked.id))
    {
        return Ok(None);
    }
    let is_beside = |id: MemberId| {
        let labels = members.labels(id);
        (&labels.region, &labels.zone, labels.role) == (&asked.region, &asked.zone, asked.role)
    };
    match seen.silent.iter().filter(|(id, _)| is_beside(**id)).max_by_key(|(_, time)| **time) {
        Some((id, silent)) if *silent < seen.replace_after => Err(format!(
            "{} in the same zone is unreachable, but not yet for --join-replace-after",
            members.name(*id)
        )),
        found => Ok(found.map(|(id, _)| *id)),
    }
}

fn remove(old: MemberId, members: &Members, seen: &Seen) -> Result<Step, String> {
    let rest = seen.voters.iter().filter(|id| **id != old);
    let reached = rest.clone().filter(|id| !seen.silent.contains_key(id)).count();
    match members.votes(old) {
        true if reached * 2 <= rest.count() => {
            Err("the remaining reachable voters would have no quorum".to_owned())
        }
        true if !seen.may_replace => Err(TOO_SOON.to_owned()),
        true | false => Ok(Step::Remove(old)),
    }
}

/// Checks that `member` may stop and rejoin with empty data: all other voters must be reachable and
/// form a quorum of the current configuration.
pub(super) fn may_leave(member: MemberId, members: &Members, seen: &Seen) -> Result<(), String> {
    alone(members, seen, &[member])?;
    if !seen.voters.contains(&member) {
        return Ok(());
    }
    let is_away = |id: &&MemberId| **id != member && seen.silent.contains_key(id);
    match seen.voters.iter().find(is_away) {
        _ if seen.voters.len() < 3 => Err("the other voters would have no quorum".to_owned()),
        Some(away) => Err(format!("{} is unreachable", members.name(*away))),
        None if !seen.may_replace => Err(TOO_SOON.to_owned()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
