//! The clocks that local reads depend on. Simulations replace them.

use nix::{libc, time::ClockId};

/// A time or a duration, in microseconds.
pub type Micros = i64;

/// The clocks of one machine.
pub trait Clocks: Send + Sync {
    /// Returns the time since the Unix epoch. It may step.
    fn wall(&self) -> Micros;

    /// Returns a time that advances like [`Clocks::wall`], but never steps, and stands still while
    /// the machine is suspended.
    fn monotonic(&self) -> Micros;

    /// Returns for how long the machine has been suspended since it booted.
    fn suspended(&self) -> Micros;

    /// Returns the largest error of [`Clocks::wall`], or `None` if no time daemon reports one.
    fn error_bound(&self) -> Option<Micros>;
}

/// The kernel's clocks.
pub struct SystemClocks;

impl Clocks for SystemClocks {
    fn wall(&self) -> Micros {
        read(ClockId::CLOCK_REALTIME)
    }

    fn monotonic(&self) -> Micros {
        read(ClockId::CLOCK_MONOTONIC)
    }

    fn suspended(&self) -> Micros {
        read(ClockId::CLOCK_BOOTTIME) - self.monotonic()
    }

    fn error_bound(&self) -> Option<Micros> {
        let mut state = empty_timex();
        // SAFETY: the pointer is valid for the call. With `modes` zero, the call changes nothing.
        let status = unsafe { libc::adjtimex(&raw mut state) };
        synchronized_error(status, &state)
    }
}

fn read(clock: ClockId) -> Micros {
    let time = clock.now().expect("Linux has this clock");
    time.tv_sec() * 1_000_000 + time.tv_nsec() / 1000
}

fn empty_timex() -> libc::timex {
    // SAFETY: `timex` consists of integers, for which zero is valid.
    unsafe { std::mem::zeroed() }
}

/// Interprets the result of `adjtimex`.
fn synchronized_error(status: libc::c_int, state: &libc::timex) -> Option<Micros> {
    // During a leap second, the time is ambiguous.
    let is_synchronized =
        matches!(status, libc::TIME_OK | libc::TIME_INS | libc::TIME_DEL | libc::TIME_WAIT);
    // systemd-timesyncd resets both errors to zero, however wrong the clock is.
    let is_reset = state.status & libc::STA_PLL != 0 && state.esterror == 0;
    // phc2sys and OpenNTPD reset only the maximum error, which leaves it below the estimated one.
    let is_measured = !is_reset && state.esterror <= state.maxerror;
    let per_microsecond = if state.status & libc::STA_NANO == 0 { 1 } else { 1000 };
    let uncorrected = state.offset.abs() / per_microsecond;
    (is_synchronized && is_measured).then_some(state.maxerror + uncorrected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_needs_a_daemon_that_measures_it() {
        let mut state = empty_timex();
        state.maxerror = 700;
        let statuses = [libc::TIME_OK, libc::TIME_ERROR, libc::TIME_OOP, -1];
        assert_eq!(statuses.map(|s| synchronized_error(s, &state)), [Some(700), None, None, None]);
        (state.status, state.offset) = (libc::STA_PLL | libc::STA_NANO, -2_000_000);
        assert_eq!(synchronized_error(libc::TIME_OK, &state), None);
        state.esterror = 30;
        assert_eq!(synchronized_error(libc::TIME_OK, &state), Some(2700));
    }

    #[test]
    fn maximum_below_the_estimated_error_is_no_bound() {
        let mut state = empty_timex();
        // The estimate is the kernel's initial value.
        (state.maxerror, state.esterror) = (500, 16_000_000);
        assert_eq!(synchronized_error(libc::TIME_OK, &state), None);
        state.esterror = 500;
        assert_eq!(synchronized_error(libc::TIME_OK, &state), Some(500));
    }
}
