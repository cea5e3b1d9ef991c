//! Whose data is adopted.
//!
//! A member that sees a majority is, once and for good, for the one whose log goes furthest. The
//! one that a majority is for, directly or through others, has won. So two can't win, even if each
//! member has seen another majority, and the winner's log goes as far as any of its majority.

use crate::raft::transport::{Claim, Stand};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Wait,
    BeFor(u64),
    /// This member has won.
    Import,
    /// Another one has.
    Copy,
}

/// `others` are the claims of those that answer; `voters` are all that count.
pub(super) fn next(own: Claim, others: &[Claim], voters: &[u64]) -> Next {
    if own.stand == Stand::Won {
        return Next::Import;
    }
    if others.iter().any(|other| other.stand == Stand::Won) {
        return Next::Copy;
    }
    // By the list, so that a member with several URLs counts once.
    let of = |id: &u64| [&own].into_iter().chain(others).find(|claim| claim.member == *id);
    let there: Vec<&Claim> = voters.iter().filter_map(of).collect();
    let majority = voters.len() / 2 + 1;
    let furthest = there.iter().map(|claim| (claim.last, claim.member)).max();
    // A learner decides, too, if it is behind: it may lack the entry that has promoted it.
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

    /// Members take turns and see some of the others, and in the end all.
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
