//! Rules for accepting a list of wanted members, and for the order of the removals.

use crate::membership::join::rules::ClusterHealth;
use orrery_proto::care::{SetMembersResponse, history_identity::Origin};
use orrery_tables::membership::Members;
use orrery_types::MemberId;

/// Limits on the list, which every member holds in memory.
const NAMES_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 1024;

/// The leader's next action.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// To any one of these members.
    TransferLeadership(Vec<MemberId>),
    Remove(MemberId),
    /// Nothing is left to remove, or the previous change is still in progress.
    Wait,
}

/// Returns the members that the list excludes.
pub(super) fn unwanted(members: &Members) -> impl Iterator<Item = MemberId> {
    let rows = members.rows.iter().filter(|row| members.excludes(&row.member.name));
    rows.map(|row| MemberId(row.member.id))
}

/// Returns the wanted names that no member has.
fn missing(members: &Members) -> impl Iterator<Item = &String> {
    members.wanted.iter().filter(|name| members.rows.iter().all(|row| row.member.name != **name))
}

/// Compares the membership with the list.
pub(super) fn progress(members: &Members, health: &ClusterHealth) -> SetMembersResponse {
    let removing: Vec<String> = unwanted(members).map(|id| members.name(id)).collect();
    let is_complete = removing.is_empty() && !health.is_changing;
    let missing = missing(members).cloned().collect();
    SetMembersResponse { removing, missing, is_complete, ..Default::default() }
}

/// Returns whether the list in `new` must be stored to take effect. Without any list, all members
/// may join, except those that were removed. A restore forgets which these are.
pub(super) fn is_needed(current: &Members, new: &Members, origin: Origin) -> bool {
    let was_removed = |name: &String| {
        origin == Origin::Restore || new.removed.iter().any(|row| row.member.name == *name)
    };
    !current.wanted.is_empty() || unwanted(new).next().is_some() || missing(new).any(was_removed)
}

/// Validates a new list.
pub(super) fn check(members: &Members, health: &ClusterHealth) -> Result<(), String> {
    let is_valid = |name: &String| (1..=NAME_BYTES_MAX).contains(&name.len());
    if members.wanted.len() > NAMES_MAX || !members.wanted.iter().all(is_valid) {
        return Err(format!("expected at most {NAMES_MAX} names of 1 to {NAME_BYTES_MAX} bytes"));
    }
    match (unwanted(members).next(), missing(members).next()) {
        (None, _) => Ok(()),
        // A misspelled name would otherwise remove the member that was meant.
        (Some(id), Some(name)) => Err(format!(
            "the list removes {} and includes {name}, which is not a member; check the spelling, \
             or add members and remove members in separate steps",
            members.name(id)
        )),
        (Some(_), None) => successors(members, health).map(drop),
    }
}

/// Returns the next step of the leader, or the reason why no member can be removed.
pub(super) fn next(
    members: &Members,
    health: &ClusterHealth,
    leader: MemberId,
) -> Result<Step, String> {
    // Learners and unreachable voters go first, so that no step reduces the fault tolerance more
    // than the last.
    let order = |id: &MemberId| (members.is_voter(*id), !health.down.contains_key(id));
    let Some(first) = unwanted(members).min_by_key(order).filter(|_| !health.is_changing) else {
        return Ok(Step::Wait);
    };
    if !members.is_voter(first) {
        return Ok(Step::Remove(first));
    }
    let successors = successors(members, health)?;
    if unwanted(members).any(|id| id == leader) {
        Ok(Step::TransferLeadership(successors))
    } else {
        Ok(Step::Remove(first))
    }
}

/// Returns the wanted members that can lead. Fails unless the wanted voters can serve on their own.
fn successors(members: &Members, health: &ClusterHealth) -> Result<Vec<MemberId>, String> {
    let is_kept = |id: &MemberId| members.is_voter(*id) && unwanted(members).all(|u| u != *id);
    let is_up = |id: &MemberId| health.voters.contains(id) && !health.down.contains_key(id);
    let (up, down): (Vec<MemberId>, Vec<MemberId>) = members.ids().filter(is_kept).partition(is_up);
    if !down.is_empty() && up.len() <= down.len() {
        let names: Vec<String> = down.into_iter().map(|id| members.name(id)).collect();
        return Err(format!(
            "the wanted members would have no quorum without {}",
            names.join(", ")
        ));
    }
    let successors: Vec<MemberId> =
        up.into_iter().filter(|id| members.is_data_voter(*id)).collect();
    if successors.is_empty() {
        Err("no wanted member is a reachable voter that stores keys".to_owned())
    } else {
        Ok(successors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::join::rules::tests::cluster;
    use orrery_tables::membership::{Labels, Role};

    /// `wanted` has one letter per name. See [`cluster`] for `spec`.
    fn wanting(spec: &str, wanted: &str) -> (Members, ClusterHealth) {
        let (members, health) = cluster(spec);
        (Members { wanted: wanted.chars().map(String::from).collect(), ..members }, health)
    }

    /// Member 1 is the leader.
    #[track_caller]
    fn check_step(spec: &str, wanted: &str, expected: Result<Step, &str>) {
        let (members, health) = wanting(spec, wanted);
        assert_eq!(next(&members, &health, MemberId(1)), expected.map_err(str::to_owned));
    }

    #[test]
    fn removes_learners_then_unreachable_then_reachable_voters() {
        check_step("1aa 2bb 3cc 4dd- 5eel", "ab", Ok(Step::Remove(MemberId(5))));
        check_step("1aa 2bb 3cc 4dd-", "ab", Ok(Step::Remove(MemberId(4))));
        check_step("1aa 2bb 3cc", "ab", Ok(Step::Remove(MemberId(3))));
        check_step("1aa 2bb", "ab", Ok(Step::Wait));
        check_step("1aa 2bb", "", Ok(Step::Wait));
    }

    #[test]
    fn unwanted_leader_hands_over_first() {
        let to = vec![MemberId(2), MemberId(4)];
        check_step("1aa 2bb 3cc- 4dd 5ee", "bcd", Ok(Step::TransferLeadership(to)));
    }

    #[test]
    fn keeps_members_while_wanted_ones_cannot_serve() {
        let no_quorum = "the wanted members would have no quorum without b";
        check_step("1aa 2bb- 3cc", "ab", Err(no_quorum));
        check_step("1aa 2bb- 3cc", "b", Err(no_quorum));
        let no_voter = "no wanted member is a reachable voter that stores keys";
        check_step("1aa 2bbl", "b", Err(no_voter));
        let (mut members, mut health) = wanting("1aa 2bb 3cc", "c");
        let witness = Labels { role: Role::Witness.into(), ..Labels::default() };
        members.labels.insert(MemberId(3), witness);
        assert_eq!(check(&members, &health), Err(no_voter.to_owned()));
        health.is_changing = true;
        assert_eq!(next(&members, &health, MemberId(1)), Ok(Step::Wait));
    }

    #[test]
    fn rejects_list_that_removes_and_adds() {
        let result = |wanted| {
            let (members, health) = wanting("1aa 2bb 3cc", wanted);
            check(&members, &health)
        };
        assert_eq!([result("abcx"), result("ab"), result("")], [Ok(()), Ok(()), Ok(())]);
        assert!(result("abx").unwrap_err().starts_with("the list removes c and includes x"));
    }

    #[test]
    fn list_is_needed_only_to_remove_or_readmit() {
        let (mut current, _) = wanting("1aa 2bb 3cc", "");
        current.removed.extend(current.rows.pop());
        let needs = |current: &Members, wanted| {
            is_needed(
                current,
                &Members { wanted: wanting("1aa", wanted).0.wanted, ..current.clone() },
                Origin::Bootstrap,
            )
        };
        let results = ["ab", "abx", "a", "abc"].map(|wanted| needs(&current, wanted));
        assert_eq!(results, [false, false, true, true]);
        assert!(needs(&wanting("1aa 2bb", "ab").0, "abx"));
    }
}
