//! Aligned timers for periodic jobs, so that an idle member wakes once for all of them.

use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// The common origin of a member's periodic timers. A tick is a multiple of a period after it.
#[derive(Clone, Copy, Debug)]
pub struct Ticks(Instant);

impl Default for Ticks {
    fn default() -> Ticks {
        Ticks(Instant::now())
    }
}

impl Ticks {
    /// Returns the first tick after `time`.
    pub fn after(self, time: Instant, period: Duration) -> Instant {
        let phase = time.duration_since(self.0).as_nanos() % period.as_nanos().max(1);
        time + (period - Duration::from_nanos_u128(phase))
    }

    /// Returns the tick closest to one `period` from now. Ticks therefore do not follow each other
    /// quickly after a pause.
    pub(crate) fn next(self, period: Duration) -> Instant {
        self.after(Instant::now() + period / 2, period)
    }

    /// Sleeps until [`Ticks::next`].
    pub fn sleep(self, period: Duration) -> Sleep {
        sleep_until(self.next(period))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ticks_stay_aligned_after_delays() {
        let (ticks, mut times) = (Ticks::default(), Vec::new());
        for delay_ms in [0, 7, 240, 1010] {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            ticks.sleep(Duration::from_millis(250)).await;
            times.push(ticks.0.elapsed().as_millis());
        }
        assert_eq!(times, [250, 500, 1000, 2250]);
    }
}
