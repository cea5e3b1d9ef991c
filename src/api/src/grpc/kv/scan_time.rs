//! Bounds the time that apply will spend on the ranges of this member's unapplied writes. Every
//! later write, of any client, waits for them.

use std::time::Duration;

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

use orrery_requests::Error;

/// The time that all unapplied writes may take. A longer one is admitted alone.
const TIME_MAX: Duration = Duration::from_millis(100);

/// The time of one permit. A shorter write, such as that of a lock, never waits.
const UNIT: Duration = Duration::from_micros(100);

const UNITS_MAX: u32 = (TIME_MAX.as_micros() / UNIT.as_micros()) as u32;

/// Time for which a write waits for its part of that.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Measured time stays taken for this many times as long, so that such writes leave apply idle for
/// most of the time. Other members may need longer for them, and would fall behind.
const PAUSE_FACTOR: u32 = 2;

/// A low estimate of the stored bytes that a scan covers in a [`UNIT`].
const BYTES_PER_UNIT: usize = 12 << 10;

static UNITS: Semaphore = Semaphore::const_new(UNITS_MAX as usize);

/// A write's part of the time, which it keeps until it is applied.
#[derive(Default)]
pub(super) struct ScanTime {
    permit: Option<SemaphorePermit<'static>>,
    /// How long the part stays taken after it is dropped. That also covers the write of a cancelled
    /// call, which is still applied.
    pause: Duration,
}

impl ScanTime {
    /// Waits until apply can take a write whose scans take `time`.
    pub(super) async fn wait_for(time: Duration) -> Result<ScanTime, Error> {
        let units = (time.min(TIME_MAX).as_micros() / UNIT.as_micros()) as u32;
        if units == 0 {
            return Ok(ScanTime::default());
        }
        let permit = timeout(WAIT_MAX, UNITS.acquire_many(units)).await;
        let permit = permit.map_err(|_| Error::TooManyRequests)?.ok();
        let pause = time.max(TIME_MAX) * PAUSE_FACTOR;
        Ok(ScanTime { permit, pause: pause.min(WAIT_MAX / 2) })
    }

    /// Takes the time for scanning `bytes`, if that much is free.
    pub(super) fn try_for_bytes(bytes: usize) -> Option<ScanTime> {
        let units = u32::try_from(bytes / BYTES_PER_UNIT).ok().filter(|it| *it <= UNITS_MAX)?;
        Some(ScanTime { permit: Some(UNITS.try_acquire_many(units).ok()?), pause: Duration::ZERO })
    }
}

impl Drop for ScanTime {
    fn drop(&mut self) {
        let pause = self.pause;
        if let Some(permit) = self.permit.take().filter(|_| !pause.is_zero()) {
            tokio::spawn(async move {
                sleep(pause).await;
                drop(permit);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_scans_wait_for_each_other_and_short_ones_do_not() {
        let scan = |micros| ScanTime::wait_for(Duration::from_micros(micros));
        let longest = scan(300_000).await.unwrap();
        assert!(scan(90).await.is_ok() && ScanTime::try_for_bytes(BYTES_PER_UNIT).is_none());
        assert!(matches!(scan(100).await, Err(Error::TooManyRequests)));
        drop(longest);
        let start = Instant::now();
        let _half = scan(50_000).await.unwrap();
        assert_eq!(start.elapsed(), Duration::from_millis(600));
        drop(ScanTime::try_for_bytes(500 * BYTES_PER_UNIT).unwrap());
        assert_eq!(UNITS.available_permits(), 500);
    }
}
