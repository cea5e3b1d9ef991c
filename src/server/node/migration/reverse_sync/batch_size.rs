//! Adaptive sizing of reverse sync rounds and chains.
//!
//! Longer chains cost the source more per revision, and longer rounds raise throughput. A round
//! stops early if more requests arrive out of order than a chain is long. The amount of reordering
//! depends on the source's cores and load, so both sizes adapt to the last round.

/// Maximum revisions per chain. A round creates this many even if the source reorders arbitrarily.
pub(in crate::node::migration) const CHAIN_MAX: usize = 16;

/// etcd handles the last of the requests that it reads together first, so some reordering always
/// occurs.
const CHAIN_MIN: usize = 4;

/// Maximum revisions per round.
pub(in crate::node::migration) const ROUND_MAX: usize = 128;

/// Round and chain lengths for the next round, in revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pace {
    pub(super) round: usize,
    pub(super) chain: usize,
    /// The longest chain that the source is not known to reject.
    chain_max: usize,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace::of(CHAIN_MAX, CHAIN_MAX)
    }
}

impl Pace {
    /// Creates a pacer whose chains never exceed `chain`.
    pub(super) fn of(round: usize, chain: usize) -> Pace {
        Pace { round, chain, chain_max: chain }
    }

    /// Adapts to a round in which the source applied `applied` of `sent` revisions.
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

    /// Shrinks after the source rejected a chain as too large, in a round of `sent > 1` revisions.
    pub(super) fn refused(&mut self, asked: usize) {
        let most = (self.chain.min(asked) / 2).max(1);
        *self = Pace::of(most, most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lengths after many full rounds, with `applied` modelling the source.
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
