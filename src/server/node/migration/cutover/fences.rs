//! Limits on the short write fences that a rollback tries before a full-length one.

/// Maximum fences that do not reduce the lowest lag seen, because the source is distant or writes
/// outpace the sync.
const FRUITLESS_MAX: usize = 20;

/// Maximum fences in total; about a minute.
const FENCES_MAX: usize = 120;

/// Counts the short fences that expired with the source still behind.
#[derive(Default)]
pub(super) struct Fences {
    count: usize,
    fruitless: usize,
    least_lag: Option<i64>,
}

impl Fences {
    /// Records a fence that expired with `lag` revisions to go, and returns whether to try another.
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
