//! Reconciliation of the Raft configuration with the membership list. The leader takes one step per
//! tick, since Raft allows one change at a time, and derives each step from the current state.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tracing::{info, warn};

use orrery_concurrency::watch;
use orrery_raft::Raft;
use orrery_requests::leadership::{leader_ticker, transfer_leader};
use orrery_tables::membership::{Members, Role};
use orrery_types::MemberId;

/// Interval between comparisons of the Raft configuration with the membership list.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);

/// A change that moves the Raft configuration towards the membership list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Adds a listed member. Even a voter starts as a learner.
    AddLearner(MemberId),
    /// Promotes a listed voter that has caught up.
    Promote(MemberId),
    /// Removes a member that is no longer listed.
    Remove(MemberId),
    /// Leaves a joint configuration that a previous leader did not complete.
    Finish,
}

/// The Raft configuration on the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RaftMembers {
    voters: BTreeSet<MemberId>,
    learners: BTreeSet<MemberId>,
    /// Learners that are connected and have caught up.
    ready: BTreeSet<MemberId>,
    /// Whether the configuration is joint.
    joint: bool,
}

/// Returns the next step, if any. Removals come first, because a removed member may be blocking
/// additions. The last data-bearing voter holds the only copy, so it stays until another one votes.
fn next_step(listed: &Members, raft: &RaftMembers) -> Option<Step> {
    let ids = |learner: bool| {
        let rows = listed.rows.iter().filter(move |row| row.member.is_learner == learner);
        rows.map(|row| MemberId(row.member.id))
    };
    let all: BTreeSet<MemberId> = ids(true).chain(ids(false)).collect();
    if raft.joint {
        return Some(Step::Finish);
    }
    if all.is_empty() {
        return None;
    }
    let in_raft = || raft.voters.union(&raft.learners);
    let has_keys = |id: &MemberId| all.contains(id) && listed.role(*id) != Role::Witness;
    let has_data = raft.voters.iter().any(has_keys);
    let removable = |id: &&MemberId| !all.contains(id) && (has_data || !raft.voters.contains(id));
    let remove = in_raft().find(removable).map(|id| Step::Remove(*id));
    let promote = || ids(false).find(|id| raft.ready.contains(id)).map(Step::Promote);
    let add =
        || all.iter().find(|id| !in_raft().any(|raft| raft == *id)).map(|id| Step::AddLearner(*id));
    remove.or_else(promote).or_else(add)
}

/// Reconciles the Raft configuration with the membership list while this member is the leader.
pub(crate) async fn run(raft: Raft, members: watch::Receiver<Arc<Members>>) {
    let mut ticker = leader_ticker(&raft);
    while let Some(()) = ticker.aligned(raft.ticks(), RECONCILE_INTERVAL).await {
        // A witness leads only temporarily, and leaves this to its successor.
        if raft.membership().is_witness(raft.id()) {
            continue;
        }
        let learners = raft.membership().learners();
        let connected = |id: &MemberId| raft.links().connected_for(*id, Duration::ZERO);
        let ready = raft
            .membership()
            .caught_up()
            .intersection(&learners)
            .copied()
            .filter(connected)
            .collect();
        let joint = raft.membership().is_joint();
        let election = raft.timing().election;
        let current = RaftMembers { voters: raft.membership().voters(), learners, ready, joint };
        let step = next_step(&members.borrow(), &current);
        let result = match step {
            None => continue,
            Some(Step::AddLearner(id)) => raft.membership().add_learner(id).await,
            Some(Step::Promote(id)) => raft.membership().add_voter(id).await,
            // Transfer leadership first, so that the removal causes no election timeout.
            Some(Step::Remove(id))
                if id == raft.id() && transfer_leader(&raft, None, election).await =>
            {
                continue;
            }
            Some(Step::Remove(id)) => raft.membership().remove(id).await,
            Some(Step::Finish) => raft.membership().leave_joint().await,
        };
        match result {
            Ok(()) => info!(?step, "changed Raft membership"),
            Err(error) => warn!(?step, %error, "failed to change Raft membership; retrying"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::etcdserverpb::Member;
    use orrery_tables::membership::{Labels, MemberRow};

    /// `listed` holds IDs, with suffix `l` for learners and `w` for witnesses. `raft` is `voters |
    /// learners | ready learners`, with prefix `joint` for a joint configuration.
    #[track_caller]
    fn check(listed: &str, raft: &str, step: Option<Step>) {
        let id = |word: &str| word.trim_end_matches(['l', 'w']).parse().unwrap();
        let rows = listed.split_whitespace().map(|word| MemberRow {
            member: Member { id: id(word), is_learner: word.ends_with('l'), ..Default::default() },
            incarnation: None,
        });
        let witnesses = listed.split_whitespace().filter(|word| word.ends_with('w'));
        let witness = || Labels { role: Role::Witness.into(), ..Labels::default() };
        let labels = witnesses.map(|word| (MemberId(id(word)), witness())).collect();
        let (joint, sets) = match raft.strip_prefix("joint ") {
            Some(sets) => (true, sets),
            None => (false, raft),
        };
        let mut sets = sets
            .split('|')
            .map(|part| part.split_whitespace().map(|id| MemberId(id.parse().unwrap())).collect());
        let raft = RaftMembers {
            voters: sets.next().unwrap(),
            learners: sets.next().unwrap(),
            ready: sets.next().unwrap(),
            joint,
        };
        let members = Members { rows: rows.collect(), labels, ..Default::default() };
        assert_eq!(next_step(&members, &raft), step);
    }

    #[test]
    fn converges_one_step_at_a_time() {
        check("1 2 3", "1 2 3 | |", None);
        check("1 2 3 4", "1 2 3 | |", Some(Step::AddLearner(MemberId(4))));
        check("1 2 3 4", "1 2 3 | 4 |", None);
        check("1 2 3 4", "1 2 3 | 4 | 4", Some(Step::Promote(MemberId(4))));
        check("1 2 3 4l", "1 2 3 | 4 | 4", None);
        check("1 2", "1 2 3 | |", Some(Step::Remove(MemberId(3))));
        check("1 2", "1 2 | 3 |", Some(Step::Remove(MemberId(3))));
        check("1 2 4", "1 2 3 | |", Some(Step::Remove(MemberId(3))));
    }

    #[test]
    fn keeps_last_data_voter_until_replaced() {
        check("2w 3", "1 2 | |", Some(Step::AddLearner(MemberId(3))));
        check("2w 3", "1 2 | 3 |", None);
        check("2w 3", "1 2 | 3 | 3", Some(Step::Promote(MemberId(3))));
        check("2w 3", "1 2 3 | |", Some(Step::Remove(MemberId(1))));
        check("2w 3", "1 2 | 3 4 |", Some(Step::Remove(MemberId(4))));
        check("1 3", "1 2 | 3 |", Some(Step::Remove(MemberId(2))));
    }

    #[test]
    fn finishes_joint_change_first() {
        check("1 2 3", "joint 1 2 3 | |", Some(Step::Finish));
        check("1 2", "joint 1 2 3 | 4 | 4", Some(Step::Finish));
        check("", "joint 1 2 3 | |", Some(Step::Finish));
    }

    #[test]
    fn ignores_empty_list() {
        check("", "1 2 3 | |", None);
    }
}
