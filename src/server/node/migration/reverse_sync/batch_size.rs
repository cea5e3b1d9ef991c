//! How many revisions a round has, and how many a chain.
//!
//! The source's work for a revision grows with the length of chains, and its speed with that of
//! rounds. A round ends early if more of its requests are out of turn than a chain is long. How
//! many are depends on the source's cores and load, so both follow what the last round has shown.

/// Revisions in a chain. So many are made in a round even if the source keeps no order at all.
pub(in crate::node::migration) const CHAIN_MAX: usize = 16;

/// An etcd takes the last of the requests that it reads together first, so some are always out of
/// turn.
const CHAIN_MIN: usize = 4;

/// Revisions in a round.
pub(in crate::node::migration) const ROUND_MAX: usize = 128;

/// The lengths for the next round, in revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pace {
    pub(super) round: usize,
    pub(super) chain: usize,
    /// The longest chain that the source is not known to refuse.
    chain_max: usize,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace::of(CHAIN_MAX, CHAIN_MAX)
    }
}

impl Pace {
    /// Its chains will never be longer.
    pub(super) fn of(round: usize, chain: usize) -> Pace {
        Pace { round, chain, chain_max: chain }
    }

    /// Of `asked` revisions the source has made some.
    pub(super) fn answered(&mut self, asked: usize, made: usize) {
        let missed = asked - made;
        if missed >= self.chain {
            self.chain = (2 * self.chain).min(self.chain_max);
            self.round = made.max(self.chain_max);
            return;
        }
        if 2 * missed < self.chain && self.chain > CHAIN_MIN {
            self.chain -= 1;
        }
        self.round = self.round.max(2 * made).min(ROUND_MAX);
    }

    /// The source has refused a chain of a round of so many revisions, which were more than one.
    pub(super) fn refused(&mut self, asked: usize) {
        let most = (self.chain.min(asked) / 2).max(1);
        *self = Pace::of(most, most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lengths after many full rounds, of each of which the source makes some.
    fn settled(pace: &mut Pace, made: impl Fn(Pace) -> usize) -> (usize, usize) {
        (0..40).for_each(|_| pace.answered(pace.round, made(*pace)));
        (pace.round, pace.chain)
    }

    #[test]
    fn order_at_the_source_makes_rounds_long_and_chains_short() {
        let mut pace = Pace::default();
        assert_eq!(settled(&mut pace, |pace| pace.round - 1), (ROUND_MAX, CHAIN_MIN));
        let (round, chain) = settled(&mut pace, |pace| pace.chain);
        assert!(round <= 2 * CHAIN_MAX && chain >= CHAIN_MAX - 1, "{pace:?}");
        assert_eq!(settled(&mut pace, |pace| pace.round), (ROUND_MAX, CHAIN_MIN));
    }

    #[test]
    fn refusals_end_in_a_round_of_one_and_chains_stay_short() {
        let mut pace = Pace::default();
        let rounds = [(); 4].map(|()| {
            pace.refused(pace.round);
            pace.round
        });
        assert_eq!(rounds, [8, 4, 2, 1]);
        assert_eq!(settled(&mut pace, |_| 1).1, 1);
    }
}
