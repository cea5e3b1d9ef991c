//! The clocks of a simulated machine. Timers keep true time; the read modes do not rely on them.

use std::sync::{Mutex, MutexGuard};

use orrery_raft::{Clocks, Micros};

/// True time per step.
const STEP: Micros = 1000;

#[derive(Default)]
pub(crate) struct SimulatedClock(Mutex<ClockState>);

#[derive(Default)]
pub(crate) struct ClockState {
    /// By how much the clocks run fast, in thousandths.
    pub drift: Micros,
    /// Added to the wall clock.
    pub offset: Micros,
    /// What the kernel reports.
    pub bound: Option<Micros>,
    /// The number of steps for which the machine stays suspended.
    pub suspend_for: u64,
    monotonic: Micros,
    suspended: Micros,
}

impl SimulatedClock {
    pub(crate) fn state(&self) -> MutexGuard<'_, ClockState> {
        self.0.lock().unwrap()
    }

    pub(super) fn step(&self) {
        let mut state = self.state();
        if state.suspend_for > 0 {
            state.suspend_for -= 1;
            state.suspended += STEP;
        } else {
            state.monotonic += STEP + state.drift;
        }
    }
}

impl Clocks for SimulatedClock {
    fn wall(&self) -> Micros {
        let state = self.state();
        state.monotonic + state.suspended + state.offset
    }

    fn monotonic(&self) -> Micros {
        self.state().monotonic
    }

    fn suspended(&self) -> Micros {
        self.state().suspended
    }

    fn error_bound(&self) -> Option<Micros> {
        self.state().bound
    }

    /// The simulated daemon notices every step by itself.
    fn note_step(&self) {}
}
