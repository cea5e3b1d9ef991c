//! Rules for the next step of a join, and for when a corrupt member may leave.
//!
//! A member is removed only if the leader cannot reach it and the reachable voters form a quorum
//! without it. A member with the same peer URL as the new one is removed first; any other stays
//! until the new member has caught up.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use orrery_net::PeerUrl;
use orrery_proto::care::JoinRequest;
use orrery_tables::membership::{MemberRow, Members, Role, ids};
use orrery_types::MemberId;

pub(super) const CATCHING_UP: &str = "the learner is catching up";
pub(in crate::membership) const NOT_WANTED: &str =
    "this member is not wanted; to add it, include its name in `orrery members set`";
const CHANGING: &str = "a membership change is in progress";
const TOO_SOON: &str = "a member was replaced within --join-replace-interval";

/// Election timeouts after which an unreachable joining learner stops blocking other joins.
const STALLED_ELECTIONS: u32 = 10;

/// The leader's view of the cluster, beyond the membership list.
pub(super) struct ClusterHealth {
    /// Disconnected members, and how long dials to each have been failing.
    pub(super) down: BTreeMap<MemberId, Duration>,
    pub(super) caught_up: BTreeSet<MemberId>,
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

pub(super) fn next(req: &JoinRequest, members: &Members, health: &ClusterHealth) -> Step {
    step(req, members, health).unwrap_or_else(Step::Wait)
}

fn step(req: &JoinRequest, members: &Members, health: &ClusterHealth) -> Result<Step, String> {
    let joiner = MemberId(req.id);
    let urls: Vec<PeerUrl> = req.peer_urls.iter().filter_map(|url| url.parse().ok()).collect();
    if joiner.0 == 0 || req.name.is_empty() || urls.is_empty() || urls.len() < req.peer_urls.len() {
        return Err("a name and valid peer URLs are required".to_owned());
    }
    if members.is_removed(joiner) {
        return Err(
            "this member has been removed; move its data directory aside to rejoin".to_owned()
        );
    }
    if req.is_query {
        return Err("the listed members belong to another cluster; to join it, move this \
                    member's data directory aside"
            .to_owned());
    }
    if members.is_voter(joiner) {
        return Ok(Step::Done);
    }
    if members.excludes(&req.name) {
        return Err(NOT_WANTED.to_owned());
    }
    let shares_url = |row: &MemberRow| {
        row.member.peer_ur_ls.iter().any(|url| url.parse().is_ok_and(|url| urls.contains(&url)))
    };
    let others = || members.rows.iter().filter(|row| row.member.id != joiner.0);
    let former: Vec<&MemberRow> =
        others().filter(|row| shares_url(row) || row.member.name == req.name).collect();
    let blocked = former.iter().find_map(|row| blocker(req, members, health, row, &former));
    if let Some(reason) = blocked {
        return reject(reason, former[0]);
    }
    let former_ids: Vec<MemberId> = former.iter().map(|row| MemberId(row.member.id)).collect();
    // Two learners can be joining if a stalled one returns. The lower ID goes first.
    let is_behind =
        |id: &MemberId| members.get(joiner).is_some() && *id > joiner && is_joining(members, *id);
    let behind: Vec<MemberId> = members.ids().filter(is_behind).collect();
    check_exclusive(members, health, &[&former_ids[..], &behind, &[joiner]].concat())?;
    let Some(row) = members.get(joiner) else {
        let conflict = former.iter().find(|row| shares_url(row)).map(|row| MemberId(row.member.id));
        return conflict.map_or(Ok(Step::Add), |id| remove(id, members, health));
    };
    if row.incarnation.is_none()
        || !health.caught_up.contains(&joiner)
        || health.down.contains_key(&joiner)
    {
        return Err(CATCHING_UP.to_owned());
    }
    if let Some(old) = former_ids.first() {
        return remove(*old, members, health);
    }
    match replaceable_in_zone(req, members, health)? {
        Some(old) => remove(old, members, health),
        None if req.role() == Role::Read => Ok(Step::Done),
        None => Ok(Step::Promote),
    }
}

/// Returns `Err(reason)`, unless a test failpoint bypasses the guard.
fn reject(reason: String, _row: &MemberRow) -> Result<Step, String> {
    fail::fail_point!("join-unguarded", |_| Ok(Step::Remove(MemberId(_row.member.id))));
    Err(reason)
}

/// Returns the reason that `row`, which shares the new member's name or peer URL, must not be
/// replaced.
fn blocker(
    req: &JoinRequest,
    members: &Members,
    health: &ClusterHealth,
    row: &MemberRow,
    all: &[&MemberRow],
) -> Option<String> {
    let id = MemberId(row.member.id);
    let name = &row.member.name;
    let is_another = |other: &&MemberRow| {
        !name.is_empty() && !["", name.as_str()].contains(&other.member.name.as_str())
    };
    if all.iter().any(is_another) {
        Some("request has the name of one member and the peer URL of another".to_owned())
    } else if health.down.get(&id).is_none_or(|downtime| *downtime < health.election) {
        Some(format!("member {id} has the same name or peer URL, and is still active"))
    } else if row.incarnation.is_some() && members.role(id) != req.role() {
        Some(format!("member {id}, which would be replaced, has another --role"))
    } else {
        None
    }
}

/// Returns whether `id` is a learner added by `--join` that is due to become a voter.
fn is_joining(members: &Members, id: MemberId) -> bool {
    let Some(MemberRow { member, incarnation }) = members.get(id) else { return false };
    let has_joined = match incarnation {
        // A manually added member has no name until its first start.
        None => !member.name.is_empty(),
        Some(_) => id == ids::member_id(&member.peer_ur_ls, "", *incarnation),
    };
    member.is_learner && has_joined && members.role(id) != Role::Read
}

/// Returns the downtime of `id` if it is an unreachable joining learner.
fn joiner_downtime(members: &Members, health: &ClusterHealth, id: MemberId) -> Option<Duration> {
    health.down.get(&id).copied().filter(|_| is_joining(members, id))
}

/// Returns a joining learner that has been unreachable for `--join-replace-after`.
pub(super) fn dead_learner(members: &Members, health: &ClusterHealth) -> Option<MemberId> {
    let limit = Some(health.replace_after.max(health.election));
    let is_dead = |id: &MemberId| joiner_downtime(members, health, *id) >= limit;
    members.ids().find(is_dead).filter(|_| !health.replace_after.is_zero() && !health.is_changing)
}

/// Checks that no member outside `except` is joining or leaving. Stalled learners are ignored, so
/// that an abandoned join does not block others.
fn check_exclusive(
    members: &Members,
    health: &ClusterHealth,
    except: &[MemberId],
) -> Result<(), String> {
    let is_pending = |id: &MemberId| {
        joiner_downtime(members, health, *id) < Some(health.election * STALLED_ELECTIONS)
            && !except.contains(id)
            && members.role(*id) != Role::Read
            && !health.voters.contains(id)
    };
    match members.ids().find(is_pending) {
        _ if health.is_changing => Err(CHANGING.to_owned()),
        Some(other) => Err(format!("{} is joining, and does not vote yet", members.name(other))),
        None => Ok(()),
    }
}

/// Returns the unreachable member in the same zone to replace with a member of a new name. Fails
/// while the old member may still return.
fn replaceable_in_zone(
    req: &JoinRequest,
    members: &Members,
    health: &ClusterHealth,
) -> Result<Option<MemberId>, String> {
    if req.zone.is_empty()
        || health.replace_after.is_zero()
        || health.replaced_for == Some(MemberId(req.id))
    {
        return Ok(None);
    }
    let same_zone = |id: MemberId| {
        let labels = members.labels(id);
        (&labels.region, &labels.zone, labels.role) == (&req.region, &req.zone, req.role)
    };
    match health.down.iter().filter(|(id, _)| same_zone(**id)).max_by_key(|(_, time)| **time) {
        Some((id, downtime)) if *downtime < health.replace_after => Err(format!(
            "{} in the same zone is unreachable, but not yet for --join-replace-after",
            members.name(*id)
        )),
        longest => Ok(longest.map(|(id, _)| *id)),
    }
}

fn remove(old: MemberId, members: &Members, health: &ClusterHealth) -> Result<Step, String> {
    let rest = health.voters.iter().filter(|id| **id != old);
    let reachable = rest.clone().filter(|id| !health.down.contains_key(id)).count();
    let is_voter = members.is_voter(old);
    if is_voter && reachable * 2 <= rest.count() {
        Err("the remaining reachable voters would have no quorum".to_owned())
    } else if is_voter && !health.may_replace {
        Err(TOO_SOON.to_owned())
    } else {
        Ok(Step::Remove(old))
    }
}

/// Checks that `member` may stop and rejoin with empty data: all other voters must be reachable and
/// form a quorum of the current configuration.
pub(super) fn may_leave(
    member: MemberId,
    members: &Members,
    health: &ClusterHealth,
) -> Result<(), String> {
    check_exclusive(members, health, &[member])?;
    if !health.voters.contains(&member) {
        return Ok(());
    }
    let is_down = |id: &&MemberId| **id != member && health.down.contains_key(id);
    match health.voters.iter().find(is_down) {
        _ if health.voters.len() < 3 => Err("the other voters would have no quorum".to_owned()),
        Some(down) => Err(format!("{} is unreachable", members.name(*down))),
        None if !health.may_replace => Err(TOO_SOON.to_owned()),
        None => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests;
