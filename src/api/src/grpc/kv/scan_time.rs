//! Bounds the time that apply will spend on the ranges of this member's unapplied writes. Every
//! later write, of any client, waits for them.

use std::time::Duration;

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

use orrery_requests::Error;

/// The time that all unapplied writes may take. A longer one is admitted alone.
const MILLIS_MAX: u32 = 100;

/// Time for which a write waits for its part of that.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// A low estimate of the stored bytes that a scan covers in a millisecond.
const BYTES_PER_MILLI: usize = 128 << 10;

static MILLIS: Semaphore = Semaphore::const_new(MILLIS_MAX as usize);

/// A write's part of the time, which it keeps until it is applied.
#[derive(Default)]
pub(super) struct ScanTime {
    permit: Option<SemaphorePermit<'static>>,
    time: Duration,
    is_unapplied: bool,
}

impl ScanTime {
    /// Waits until apply can take a write whose scans take `time`.
    pub(super) async fn wait_for(time: Duration) -> Result<ScanTime, Error> {
        let millis = u32::try_from(time.as_millis()).unwrap_or(u32::MAX).min(MILLIS_MAX);
        if millis == 0 {
            return Ok(ScanTime::default());
        }
        let permit = timeout(WAIT_MAX, MILLIS.acquire_many(millis)).await;
        let permit = permit.map_err(|_| Error::TooManyRequests)?.ok();
        Ok(ScanTime { permit, time, is_unapplied: false })
    }

    /// Takes the time for scanning `bytes`, if that much is free.
    pub(super) fn try_for_bytes(bytes: usize) -> Option<ScanTime> {
        let millis = u32::try_from(bytes / BYTES_PER_MILLI).ok().filter(|it| *it <= MILLIS_MAX)?;
        let permit = if millis == 0 { None } else { Some(MILLIS.try_acquire_many(millis).ok()?) };
        Some(ScanTime { permit, time: Duration::from_millis(millis.into()), is_unapplied: false })
    }

    /// Notes that the write is about to be proposed.
    pub(super) fn unapplied(mut self) -> ScanTime {
        self.is_unapplied = true;
        self
    }

    /// Frees the time, because the write has its result.
    pub(super) fn release(mut self) {
        self.is_unapplied = false;
    }
}

impl Drop for ScanTime {
    /// The write of a cancelled call is still applied, after those that were admitted before it.
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take().filter(|_| self.is_unapplied) {
            let time = self.time + Duration::from_millis(MILLIS_MAX.into());
            tokio::spawn(async move {
                sleep(time).await;
                drop(permit);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_scans_wait_for_each_other_and_short_ones_do_not() {
        let scan = |micros| ScanTime::wait_for(Duration::from_micros(micros));
        let longest = scan(8_000_000).await.unwrap().unapplied();
        assert!(scan(900).await.is_ok() && ScanTime::try_for_bytes(BYTES_PER_MILLI).is_none());
        drop(longest);
        assert!(matches!(scan(1000).await, Err(Error::TooManyRequests)));
        scan(100_000).await.unwrap().unapplied().release();
        let _both = (ScanTime::try_for_bytes(50 * BYTES_PER_MILLI).unwrap(), scan(50_000).await);
        assert_eq!(MILLIS.available_permits(), 0);
    }
}
