//! A timer with finer resolution than tokio's 1 ms.

use std::{
    io,
    os::fd::{AsFd, AsRawFd, RawFd},
};

use nix::{
    errno::Errno,
    sys::{
        time::TimeSpec,
        timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags},
    },
};
use tokio::{
    io::unix::AsyncFd,
    time::{Instant, sleep_until},
};

/// Timer for link delays. A round trip waits twice, so an error of 1 ms per wait would be as large
/// as the latency between zones.
pub(super) enum Timer {
    /// A kernel timerfd.
    Fine(AsyncFd<Clock>),
    /// tokio's timer. Used with a paused clock, or when no file descriptor is available.
    Coarse,
}

/// Adapts `TimerFd` to `AsyncFd`.
pub(super) struct Clock(TimerFd);

impl AsRawFd for Clock {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl Timer {
    pub(super) fn fine() -> Timer {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let clock = TimerFd::new(ClockId::CLOCK_MONOTONIC, flags).map_err(io::Error::from);
        #[expect(deprecated, reason = "the replacement is unsafe; the fd is not shared")]
        match clock.and_then(|clock| AsyncFd::new(Clock(clock))) {
            Ok(clock) => Timer::Fine(clock),
            Err(_) => Timer::Coarse,
        }
    }

    /// Waits until `due`, and never returns early. Cancel-safe.
    pub(super) async fn wait_until(&self, due: Instant) {
        let Timer::Fine(clock) = self else { return sleep_until(due).await };
        loop {
            let remaining = due.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return;
            }
            let once = Expiration::OneShot(TimeSpec::from_duration(remaining));
            if clock.get_ref().0.set(once, TimerSetTimeFlags::empty()).is_err() {
                return sleep_until(due).await;
            }
            loop {
                let Ok(mut ready) = clock.readable().await else { return sleep_until(due).await };
                match clock.get_ref().0.wait() {
                    // Stale readiness from a cancelled wait.
                    Err(Errno::EAGAIN) => ready.clear_ready(),
                    Ok(()) | Err(_) => break,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn never_fires_early_after_cancelled_wait() {
        let timer = Timer::fine();
        assert!(matches!(timer, Timer::Fine(_)));
        let long = Instant::now() + Duration::from_secs(600);
        tokio::select! {
            biased;
            () = timer.wait_until(long) => panic!("timer fired early"),
            () = tokio::task::yield_now() => (),
        }
        for micros in [100, 1_000, 3_300] {
            let due = Instant::now() + Duration::from_micros(micros);
            timer.wait_until(due).await;
            assert!(Instant::now() >= due);
        }
    }
}
