//! The wall clock used by the leader to timestamp commands. Detects clock steps by comparison with
//! the monotonic clock.

use std::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};

use orrery_proto::{
    care::{Clock, Stamp},
    mark::now_ms,
};

/// The smallest clock step that is detected, in milliseconds.
const STEP_MIN_MS: i64 = 250;

/// This member's wall clock and its confirmation status.
pub struct WallClock {
    started: Instant,
    state: Mutex<State>,
}

struct State {
    clock: Clock,
    /// Bounds on the offset of the wall clock from the monotonic clock at the last reading.
    offset_ms: (i64, i64),
    is_suspended: bool,
    /// Whether other members have ever contradicted this clock.
    has_drifted: bool,
}

impl WallClock {
    pub(super) fn new() -> WallClock {
        let clock = Clock { process: rand::random::<u32>().max(1), ..Clock::default() };
        let state = State {
            clock,
            offset_ms: (i64::MIN, i64::MAX),
            is_suspended: false,
            has_drifted: false,
        };
        WallClock { started: Instant::now(), state: Mutex::new(state) }
    }

    /// Returns the current time. After a clock step it is marked unconfirmed.
    pub fn now(&self) -> Stamp {
        let mut state = self.lock();
        let monotonic = || i64::try_from(self.started.elapsed().as_millis()).unwrap_or(i64::MAX);
        // The thread may be preempted between the readings.
        let before = monotonic();
        let wall = now_ms();
        let after = monotonic();
        fail::fail_point!("clock-trusted", |_| Stamp {
            unix_ms: wall,
            clock: Some(Clock { is_confirmed: true, ..state.clock })
        });
        let (min, max) = std::mem::replace(&mut state.offset_ms, (wall - after, wall - before));
        if wall - after - STEP_MIN_MS > max || wall - before + STEP_MIN_MS < min {
            state.clock.steps = state.clock.steps.wrapping_add(1);
            state.clock.is_confirmed = false;
        }
        let is_confirmed = state.clock.is_confirmed && !state.is_suspended;
        // Round up, so that the state at a timestamp never includes a write sent after it.
        Stamp { unix_ms: wall + 1, clock: Some(Clock { is_confirmed, ..state.clock }) }
    }

    /// Records whether other members agree with a reading, unless the clock has stepped since.
    pub fn confirm(&self, reading: &Stamp, is_confirmed: bool) {
        let clock = &mut self.lock().clock;
        if reading.clock.is_some_and(|read| read.steps == clock.steps) {
            clock.is_confirmed = is_confirmed;
        }
    }

    /// Records that other members contradict this clock.
    pub fn note_drift(&self) {
        self.lock().has_drifted = true;
    }

    /// Returns whether the clock is confirmed, or has neither stepped nor been contradicted.
    pub fn is_plausible(&self) -> bool {
        let clock = self.now().clock.unwrap_or_default();
        clock.is_confirmed || clock.steps == 0 && !self.lock().has_drifted
    }

    /// Suspends or resumes the clock. Timestamps taken while suspended cover no point in time. Used
    /// by a lagging standby, which records writes long after they happened.
    pub fn suspend(&self, is_suspended: bool) {
        let mut state = self.lock();
        if state.is_suspended != is_suspended {
            state.is_suspended = is_suspended;
            state.clock.steps = state.clock.steps.wrapping_add(1);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("clock lock poisoned")
    }
}
