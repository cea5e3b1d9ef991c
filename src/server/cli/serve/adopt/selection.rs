//! Election of the member whose etcd data is adopted.
//!
//! A member that sees a majority votes, irrevocably, for the one with the most up-to-date log. A
//! member wins once a majority has voted for it, directly or transitively. There is therefore at
//! most one winner, even if members saw different majorities, and its log is at least as up to date
//! as any in its majority.

use crate::raft::transport::{Claim, Stand};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Wait,
    BeFor(u64),
    /// This member has won.
    Import,
    /// Another member has won.
    Copy,
}

/// Returns this member's next action. `others` are the claims of the reachable members; only
/// `voters` count towards a majority.
pub(super) fn next(own: Claim, others: &[Claim], voters: &[u64]) -> Next {
    if own.stand == Stand::Won {
        return Next::Import;
    }
    if others.iter().any(|other| other.stand == Stand::Won) {
        return Next::Copy;
    }
    // Iterate over the voters, so that a member with several URLs counts once.
    let of = |id: &u64| [&own].into_iter().chain(others).find(|claim| claim.member == *id);
    let there: Vec<&Claim> = voters.iter().filter_map(of).collect();
    let majority = voters.len() / 2 + 1;
    let furthest = there.iter().map(|claim| (claim.last, claim.member)).max();
    // A learner that is behind votes too, because it may lack the entry that promoted it.
    let is_behind = furthest.is_some_and(|(last, _)| last > own.last);
    let may_decide = own.stand == Stand::Undecided && (voters.contains(&own.member) || is_behind);
    let Some((_, furthest)) = furthest.filter(|_| may_decide && there.len() >= majority) else {
        return Next::Wait;
    };
    if furthest != own.member {
        return Next::BeFor(furthest);
    }
    let is_for_own = |claim: &&&Claim| {
        let is_for = |claim: &&Claim| match claim.stand {
            Stand::For(id) => of(&id),
            Stand::Undecided | Stand::Won => None,
        };
        let mut chain = std::iter::successors(Some(**claim), is_for).take(voters.len());
        chain.any(|claim| claim.member == own.member)
    };
    if there.iter().filter(is_for_own).count() >= majority { Next::Import } else { Next::Wait }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    /// Steps random members. Each sees a random subset of the others at first, and later all of
    /// them.
    fn choose(random: &mut StdRng, claims: &mut [Claim]) {
        let voters: Vec<u64> = claims.iter().map(|claim| claim.member).collect();
        for turn in 0..300 {
            let at = random.random_range(0..claims.len());
            let is_seen = |other: &Claim| {
                other.member != voters[at] && (turn > 150 || random.random_bool(0.5))
            };
            let seen: Vec<Claim> = claims.iter().copied().filter(is_seen).collect();
            match next(claims[at], &seen, &voters) {
                Next::BeFor(member) => claims[at].stand = Stand::For(member),
                Next::Import => claims[at].stand = Stand::Won,
                Next::Wait | Next::Copy => {}
            }
        }
    }

    #[test]
    fn one_wins_whose_log_goes_as_far_as_a_majority_whoever_sees_whom() {
        for seed in 0..500 {
            let mut random = StdRng::seed_from_u64(seed);
            let claim = |member| {
                let last = (random.random_range(1..3), random.random_range(1..4));
                Claim { member, last, stand: Stand::Undecided }
            };
            let mut claims: Vec<Claim> = (1..=seed % 5 + 1).map(claim).collect();
            choose(&mut random, &mut claims);
            let won: Vec<&Claim> = claims.iter().filter(|it| it.stand == Stand::Won).collect();
            assert_eq!(won.len(), 1, "{seed}: {claims:?}");
            let behind = claims.iter().filter(|claim| claim.last <= won[0].last).count();
            assert!(behind > claims.len() / 2, "{seed}: {claims:?}");
        }
    }

    #[test]
    fn a_higher_term_counts_before_a_higher_index_and_a_learner_not_at_all() {
        let claim = |member, last| Claim { member, last, stand: Stand::Undecided };
        let own = claim(3, (1, 90));
        assert_eq!(next(own, &[claim(2, (2, 10))], &[1, 2, 3]), Next::BeFor(2));
        assert_eq!(next(own, &[claim(4, (2, 10))], &[1, 2, 3]), Next::Wait);
        assert_eq!(next(claim(4, (2, 10)), &[own], &[3]), Next::Wait);
    }

    #[test]
    fn a_member_that_has_not_heard_of_its_promotion_is_counted() {
        let ahead = Claim { member: 1, last: (2, 11), stand: Stand::Undecided };
        let promoted = Claim { member: 2, last: (2, 10), stand: Stand::Undecided };
        assert_eq!(next(promoted, &[ahead], &[1]), Next::BeFor(1));
        assert_eq!(
            next(ahead, &[Claim { stand: Stand::For(1), ..promoted }], &[1, 2]),
            Next::Import
        );
    }
}
