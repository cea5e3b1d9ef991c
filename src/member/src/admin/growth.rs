//! Forecasts when a store or a disk will be full.
//!
//! Used space rises and falls with every compaction, so only a rise of its *peak* counts as growth.
//! A window is split into three parts, and the smallest rise among them is the rate. A single bulk
//! load therefore gives no forecast.

use std::time::Duration;

use orrery_proto::diagnosis::GrowthForecast;

/// The windows, in seconds. Short ones notice fast growth early; long ones see slow growth through
/// the flushes of the store.
const WINDOWS: [u64; 4] = [30, 3 * 60, 15 * 60, 3 * 3600];

const PARTS: usize = 3;

/// Seconds before a window from which peaks count. Periodic compaction runs at least hourly.
const PEAK_SECONDS: u64 = 2 * 3600;

/// A forecast reaches at most this many windows ahead, and at most a day.
const HORIZON_WINDOWS: u64 = 100;
const HORIZON_SECONDS_MAX: u64 = 86_400;

/// Returns the earliest forecast for filling `free` bytes, if one is within its horizon. `used` has
/// one sample per `interval`, oldest first, in bytes from any base.
pub(super) fn forecast(used: &[i64], interval: Duration, free: u64) -> Option<GrowthForecast> {
    let samples = |seconds: u64| (seconds / interval.as_secs()) as usize;
    let in_window = |window: u64| {
        let start = used.len().checked_sub(samples(window) + 1)?;
        let mut peak = *used[start.saturating_sub(samples(PEAK_SECONDS))..=start].iter().max()?;
        let rises = used[start + 1..].chunks(samples(window) / PARTS).map(|part| {
            let before = peak;
            peak = part.iter().copied().fold(peak, i64::max);
            peak.abs_diff(before)
        });
        let bytes_per_hour = rises.min()?.saturating_mul(PARTS as u64 * 3600) / window;
        let seconds_left = free.saturating_mul(3600).checked_div(bytes_per_hour)?;
        let horizon = (window * HORIZON_WINDOWS).min(HORIZON_SECONDS_MAX);
        (1..=horizon)
            .contains(&seconds_left)
            .then_some(GrowthForecast { bytes_per_hour, seconds_left })
    };
    WINDOWS.into_iter().filter_map(in_window).min_by_key(|forecast| forecast.seconds_left)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the forecast in seconds, after `seconds` in which the size followed `size`.
    fn left(seconds: i64, free: u64, size: impl Fn(i64) -> i64) -> Option<u64> {
        let used = Vec::from_iter((0..=seconds).step_by(10).map(size));
        forecast(&used, Duration::from_secs(10), free).map(|forecast| forecast.seconds_left)
    }

    #[test]
    fn steady_growth_is_reported_a_day_ahead() {
        assert_eq!(left(900, 86_000, |t| t), Some(86_000));
        assert_eq!(left(20_000, 87_000, |t| t), None);
    }

    #[test]
    fn short_observation_reaches_less_far() {
        assert_eq!([left(20, 100, |t| t), left(30, 4000, |t| t)], [None, None]);
        assert_eq!(left(20_030, 2000, |t| t.max(20_000)), Some(2000));
    }

    #[test]
    fn compaction_cycles_and_bulk_loads_are_no_growth() {
        for now in (3700..30_000).step_by(170) {
            assert_eq!(left(now + 300, 1000, |t| t % 3600), None, "{now}");
            assert_eq!(left(now, 1000, |t| if t < 9000 { 0 } else { 1 << 30 }), None, "{now}");
        }
    }

    #[test]
    fn growth_is_seen_through_compaction_cycles() {
        assert_eq!(left(18_100, 50_000, |t| t + t % 3600 * 20), Some(50_000));
    }
}
