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

    /// Returns the largest error of [`Clocks::wall`], or `None` if it is not synchronized.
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
        // SAFETY: `timex` consists of integers, for which zero is valid.
        let mut state: libc::timex = unsafe { std::mem::zeroed() };
        // SAFETY: the pointer is valid for the call. With `modes` zero, the call changes nothing.
        let status = unsafe { libc::adjtimex(&raw mut state) };
        synchronized_error(status, state.maxerror)
    }
}

fn read(clock: ClockId) -> Micros {
    let time = clock.now().expect("Linux has this clock");
    time.tv_sec() * 1_000_000 + time.tv_nsec() / 1000
}

/// Interprets the result of `adjtimex`. During a leap second, the time is ambiguous.
fn synchronized_error(status: libc::c_int, max_error: Micros) -> Option<Micros> {
    matches!(status, libc::TIME_OK | libc::TIME_INS | libc::TIME_DEL | libc::TIME_WAIT)
        .then_some(max_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_needs_a_synchronized_clock() {
        let statuses = [libc::TIME_OK, libc::TIME_ERROR, libc::TIME_OOP, -1];
        assert_eq!(statuses.map(|s| synchronized_error(s, 700)), [Some(700), None, None, None]);
    }
}
