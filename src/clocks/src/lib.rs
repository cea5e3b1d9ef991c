//! The clocks that local reads depend on. Simulations replace them.

mod chrony;

use std::sync::Mutex;

use nix::time::ClockId;

/// Does nothing until a bound is needed.
static CHRONY: Mutex<chrony::Client> = Mutex::new(chrony::Client::new(chrony::ADDRESS));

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

    /// Returns the largest error of [`Clocks::wall`], as of up to a second ago, or `None` unless a
    /// known time daemon vouches for it. Never blocks, so the first call may only start to ask.
    fn error_bound(&self) -> Option<Micros>;

    /// Reports that [`Clocks::wall`] has jumped, which the time daemon may not have noticed.
    fn note_step(&self);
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
        CHRONY.lock().expect("lock is not poisoned").error_bound(self.monotonic())
    }

    fn note_step(&self) {
        CHRONY.lock().expect("lock is not poisoned").note_step();
    }
}

fn read(clock: ClockId) -> Micros {
    let time = clock.now().expect("Linux has this clock");
    time.tv_sec() * 1_000_000 + time.tv_nsec() / 1000
}
