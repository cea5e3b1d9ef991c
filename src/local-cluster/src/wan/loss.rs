//! Imitates packet loss. A relay of TCP streams cannot drop bytes, so it delays them by the time
//! that TCP's retransmission timer would take to repair the loss.
//!
//! Each read from the sender counts as one packet. Fast retransmission and the reduction of the
//! congestion window are not modelled.

use std::time::Duration;

use rand::{Rng, RngExt};

/// Linux's retransmission timeout exceeds the round-trip time by at least this much.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(200);

/// Maximum consecutive losses of one packet, which bounds its delay to 63 timeouts.
const LOSSES_MAX: u32 = 6;

/// Draws the added delay of one packet. Each transmission is lost with a probability of `percent`,
/// and doubles the timeout.
pub(super) fn delay(percent: u8, round_trip: Duration, rng: &mut impl Rng) -> Duration {
    let losses = (0..LOSSES_MAX).take_while(|_| rng.random_range(0..100) < percent).count();
    round_trip.saturating_add(TIMEOUT_MARGIN).saturating_mul((1 << losses) - 1)
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn delays_the_given_share_with_exponential_backoff() {
        let (mut rng, round_trip) = (StdRng::seed_from_u64(1), Duration::from_millis(100));
        let delays: Vec<Duration> = (0..10_000).map(|_| delay(20, round_trip, &mut rng)).collect();
        for (millis, expected) in [(0, 7800..8200), (300, 1450..1750), (900, 250..400)] {
            let count = delays.iter().filter(|delay| delay.as_millis() == millis).count();
            assert!(expected.contains(&count), "{count} delays of {millis} ms");
        }
    }
}
