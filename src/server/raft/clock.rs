//! The wall clock with which a leader stamps its commands. It notices its own steps by comparing
//! itself with the monotonic clock.

use std::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};

use base::proto::{
    care::{Clock, Stamp},
    mark::now_ms,
};

/// A smaller step, in milliseconds, is not noticed.
const STEP_MIN_MS: i64 = 250;

/// This member's wall clock, and whether it can be relied on.
pub struct WallClock {
    started: Instant,
    state: Mutex<State>,
}

struct State {
    clock: Clock,
    /// Bounds of the wall clock's lead over the monotonic one at the last reading.
    offset_ms: (i64, i64),
    is_suspended: bool,
}

impl WallClock {
    pub(super) fn new() -> WallClock {
        let clock = Clock { process: rand::random::<u32>().max(1), ..Clock::default() };
        let state = State { clock, offset_ms: (i64::MIN, i64::MAX), is_suspended: false };
        WallClock { started: Instant::now(), state: Mutex::new(state) }
    }

    /// The current time. After a step it is not confirmed.
    pub fn now(&self) -> Stamp {
        let mut state = self.lock();
        let monotonic = || i64::try_from(self.started.elapsed().as_millis()).unwrap_or(i64::MAX);
        // The thread may be preempted between the readings.
        let (before, wall, after) = (monotonic(), now_ms(), monotonic());
        fail::fail_point!("clock-trusted", |_| Stamp {
            unix_ms: wall,
            clock: Some(Clock { is_confirmed: true, ..state.clock })
        });
        let (least, most) = std::mem::replace(&mut state.offset_ms, (wall - after, wall - before));
        if wall - after - STEP_MIN_MS > most || wall - before + STEP_MIN_MS < least {
            state.clock.steps = state.clock.steps.wrapping_add(1);
            state.clock.is_confirmed = false;
        }
        let is_confirmed = state.clock.is_confirmed && !state.is_suspended;
        // Rounded up, so that the state at a time has no write that was sent after it.
        Stamp { unix_ms: wall + 1, clock: Some(Clock { is_confirmed, ..state.clock }) }
    }

    /// Records whether other members agree with a reading, unless the clock has stepped since.
    pub fn confirm(&self, reading: &Stamp, is_confirmed: bool) {
        let clock = &mut self.lock().clock;
        if reading.clock.is_some_and(|read| read.steps == clock.steps) {
            clock.is_confirmed = is_confirmed;
        }
    }

    /// While it is suspended, stamps cover no time. A standby that lags behind its source records
    /// writes long after they were made.
    pub fn suspend(&self, is_suspended: bool) {
        let mut state = self.lock();
        if std::mem::replace(&mut state.is_suspended, is_suspended) != is_suspended {
            state.clock.steps = state.clock.steps.wrapping_add(1);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no code panics while it holds this lock")
    }
}
