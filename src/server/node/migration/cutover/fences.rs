//! For how long a rollback tries short fences, before the one that lasts as long as it must.

/// Fences in which the source has come no nearer than it was: it is far away, or is written to
/// faster than it gains.
const FRUITLESS_MAX: usize = 20;

/// All of them, which makes about a minute.
const FENCES_MAX: usize = 120;

/// The short fences that have ended with the source still behind.
#[derive(Default)]
pub(super) struct Fences {
    count: usize,
    fruitless: usize,
    least_lag: Option<i64>,
}

impl Fences {
    /// Notes one that has ended `lag` revisions short, and says whether to try another.
    pub(super) fn go_on(&mut self, lag: i64) -> bool {
        self.count += 1;
        match self.least_lag {
            Some(least) if lag >= least => self.fruitless += 1,
            _ => self.least_lag = Some(lag),
        }
        self.fruitless < FRUITLESS_MAX && self.count < FENCES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tried(lags: impl Iterator<Item = i64>) -> usize {
        let mut fences = Fences::default();
        lags.take_while(|lag| fences.go_on(*lag)).count()
    }

    #[test]
    fn short_fences_go_on_while_the_source_gains_but_not_for_ever() {
        assert_eq!(tried((1..=80).rev().map(|lag| lag * 50)), 80);
        assert_eq!(tried([3, 2, 4].into_iter().cycle()), FRUITLESS_MAX + 1);
        assert_eq!(tried((0..1_000_000).rev()), FENCES_MAX - 1);
    }
}
