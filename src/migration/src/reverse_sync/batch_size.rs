//! Adaptive sizing of reverse sync rounds and chains.
//!
//! Longer chains cost the source more per revision, and longer rounds raise throughput. A round
//! stops early if more requests arrive out of order than a chain is long. The amount of reordering
//! depends on the source's cores and load, so both sizes adapt to the last round.

/// Maximum revisions per chain. A round creates this many even if the source reorders arbitrarily.
pub(crate) const CHAIN_MAX: usize = 16;

/// etcd handles the last of the requests that it reads together first, so some reordering always
/// occurs.
const CHAIN_MIN: usize = 4;

/// Maximum revisions per round.
pub(crate) const ROUND_MAX: usize = 128;

/// Round and chain lengths for the next round, in revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pacer {
    pub(super) round: usize,
    pub(super) chain: usize,
    /// The longest chain that the source is not known to reject.
    chain_max: usize,
}

impl Default for Pacer {
    fn default() -> Pacer {
        Pacer::new(CHAIN_MAX, CHAIN_MAX)
    }
}

impl Pacer {
    /// Creates a pacer whose chains never exceed `chain`.
    pub(super) fn new(round: usize, chain: usize) -> Pacer {
        Pacer { round, chain, chain_max: chain }
    }

    /// Adapts to a round in which the source applied `applied` of `sent` revisions.
    pub(super) fn on_round(&mut self, sent: usize, applied: usize) {
        let missed = sent - applied;
        if missed >= self.chain {
            self.chain = (2 * self.chain).min(self.chain_max);
            self.round = applied.max(self.chain_max);
            return;
        }
        if 2 * missed < self.chain && self.chain > CHAIN_MIN {
            self.chain -= 1;
        }
        self.round = self.round.max(2 * applied).min(ROUND_MAX);
    }

    /// Shrinks after the source rejected a chain as too large, in a round of `sent > 1` revisions.
    pub(super) fn on_too_large(&mut self, sent: usize) {
        let max = (self.chain.min(sent) / 2).max(1);
        *self = Pacer::new(max, max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lengths after many full rounds, with `applied` modelling the source.
    fn converge(pacer: &mut Pacer, applied: impl Fn(Pacer) -> usize) -> (usize, usize) {
        (0..40).for_each(|_| pacer.on_round(pacer.round, applied(*pacer)));
        (pacer.round, pacer.chain)
    }

    #[test]
    fn in_order_source_gets_long_rounds_and_short_chains() {
        let mut pacer = Pacer::default();
        assert_eq!(converge(&mut pacer, |pacer| pacer.round - 1), (ROUND_MAX, CHAIN_MIN));
        let (round, chain) = converge(&mut pacer, |pacer| pacer.chain);
        assert!(round <= 2 * CHAIN_MAX && chain >= CHAIN_MAX - 1, "{pacer:?}");
        assert_eq!(converge(&mut pacer, |pacer| pacer.round), (ROUND_MAX, CHAIN_MIN));
    }

    #[test]
    fn rejections_shrink_round_and_chain_to_one() {
        let mut pacer = Pacer::default();
        let rounds = [(); 4].map(|()| {
            pacer.on_too_large(pacer.round);
            pacer.round
        });
        assert_eq!(rounds, [8, 4, 2, 1]);
        assert_eq!(converge(&mut pacer, |_| 1).1, 1);
    }
}
