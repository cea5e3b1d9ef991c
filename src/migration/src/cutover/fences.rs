//! Limits on the short write fences that a rollback tries before a full-length one.

/// Maximum fences that do not reduce the lowest lag seen, because the source is distant or writes
/// outpace the sync.
const STALLED_MAX: usize = 20;

/// Maximum fences in total; about a minute.
const FENCES_MAX: usize = 120;

/// Counts the short fences that expired with the source still behind.
#[derive(Default)]
pub(super) struct FenceAttempts {
    count: usize,
    stalled: usize,
    min_lag: Option<i64>,
}

impl FenceAttempts {
    /// Records a fence that expired with `lag` revisions to go, and returns whether to try another.
    pub(super) fn should_retry(&mut self, lag: i64) -> bool {
        self.count += 1;
        match self.min_lag {
            Some(min) if lag >= min => self.stalled += 1,
            _ => self.min_lag = Some(lag),
        }
        self.stalled < STALLED_MAX && self.count < FENCES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retries(lags: impl Iterator<Item = i64>) -> usize {
        let mut fences = FenceAttempts::default();
        lags.take_while(|lag| fences.should_retry(*lag)).count()
    }

    #[test]
    fn retries_while_lag_shrinks_up_to_limit() {
        assert_eq!(retries((1..=80).rev().map(|lag| lag * 50)), 80);
        assert_eq!(retries([3, 2, 4].into_iter().cycle()), STALLED_MAX + 1);
        assert_eq!(retries((0..1_000_000).rev()), FENCES_MAX - 1);
    }
}
