//! Election of the member whose etcd data is adopted.
//!
//! A member that sees a majority votes, irrevocably, for the one with the most up-to-date log. A
//! member wins once a majority has voted for it, directly or transitively. There is therefore at
//! most one winner, even if members saw different majorities, and its log is at least as up to date
//! as any in its majority.

use orrery_raft::transport::{AdoptionVote, Claim};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Wait,
    VoteFor(u64),
    /// This member has won.
    Import,
    /// Another member has won.
    Copy,
}

/// Returns this member's next action. `others` are the claims of the reachable members; only
/// `voters` count towards a majority.
pub(super) fn next(own: Claim, others: &[Claim], voters: &[u64]) -> Action {
    if own.stand == AdoptionVote::Won {
        return Action::Import;
    }
    if others.iter().any(|other| other.stand == AdoptionVote::Won) {
        return Action::Copy;
    }
    // Iterate over the voters, so that a member with several URLs counts once.
    let claim_of = |id: &u64| [&own].into_iter().chain(others).find(|claim| claim.member == *id);
    let present: Vec<&Claim> = voters.iter().filter_map(claim_of).collect();
    let majority = voters.len() / 2 + 1;
    let best = present.iter().map(|claim| (claim.last, claim.member)).max();
    // A learner that is behind votes too, because it may lack the entry that promoted it.
    let is_behind = best.is_some_and(|(last, _)| last > own.last);
    let may_vote =
        own.stand == AdoptionVote::Undecided && (voters.contains(&own.member) || is_behind);
    let Some((_, best)) = best.filter(|_| may_vote && present.len() >= majority) else {
        return Action::Wait;
    };
    if best != own.member {
        return Action::VoteFor(best);
    }
    let backs_self = |claim: &&&Claim| {
        let voted_for = |claim: &&Claim| match claim.stand {
            AdoptionVote::For(id) => claim_of(&id),
            AdoptionVote::Undecided | AdoptionVote::Won => None,
        };
        let mut chain = std::iter::successors(Some(**claim), voted_for).take(voters.len());
        chain.any(|claim| claim.member == own.member)
    };
    let votes = present.iter().filter(backs_self).count();
    if votes >= majority { Action::Import } else { Action::Wait }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    /// Steps random members. Each sees a random subset of the others at first, and later all of
    /// them.
    fn run_election(rng: &mut StdRng, claims: &mut [Claim]) {
        let voters: Vec<u64> = claims.iter().map(|claim| claim.member).collect();
        for step in 0..300 {
            let i = rng.random_range(0..claims.len());
            let is_seen =
                |other: &Claim| other.member != voters[i] && (step > 150 || rng.random_bool(0.5));
            let seen: Vec<Claim> = claims.iter().copied().filter(is_seen).collect();
            match next(claims[i], &seen, &voters) {
                Action::VoteFor(member) => claims[i].stand = AdoptionVote::For(member),
                Action::Import => claims[i].stand = AdoptionVote::Won,
                Action::Wait | Action::Copy => {}
            }
        }
    }

    #[test]
    fn elects_one_up_to_date_winner_under_partitions() {
        for seed in 0..500 {
            let mut rng = StdRng::seed_from_u64(seed);
            let claim = |member| {
                let last = (rng.random_range(1..3), rng.random_range(1..4));
                Claim { member, last, stand: AdoptionVote::Undecided }
            };
            let mut claims: Vec<Claim> = (1..=seed % 5 + 1).map(claim).collect();
            run_election(&mut rng, &mut claims);
            let winners: Vec<&Claim> =
                claims.iter().filter(|claim| claim.stand == AdoptionVote::Won).collect();
            assert_eq!(winners.len(), 1, "{seed}: {claims:?}");
            let behind = claims.iter().filter(|claim| claim.last <= winners[0].last).count();
            assert!(behind > claims.len() / 2, "{seed}: {claims:?}");
        }
    }

    #[test]
    fn term_outranks_index_and_learners_do_not_count() {
        let claim = |member, last| Claim { member, last, stand: AdoptionVote::Undecided };
        let own = claim(3, (1, 90));
        assert_eq!(next(own, &[claim(2, (2, 10))], &[1, 2, 3]), Action::VoteFor(2));
        assert_eq!(next(own, &[claim(4, (2, 10))], &[1, 2, 3]), Action::Wait);
        assert_eq!(next(claim(4, (2, 10)), &[own], &[3]), Action::Wait);
    }

    #[test]
    fn counts_member_unaware_of_its_promotion() {
        let ahead = Claim { member: 1, last: (2, 11), stand: AdoptionVote::Undecided };
        let promoted = Claim { member: 2, last: (2, 10), stand: AdoptionVote::Undecided };
        assert_eq!(next(promoted, &[ahead], &[1]), Action::VoteFor(1));
        let voted = Claim { stand: AdoptionVote::For(1), ..promoted };
        assert_eq!(next(ahead, &[voted], &[1, 2]), Action::Import);
    }
}
