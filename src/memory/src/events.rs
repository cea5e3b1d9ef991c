//! Undelivered watch events. Apply creates them and never waits, so they are counted instead of
//! admitted, and streams react to the resulting [`Pressure`].

use std::sync::atomic::Ordering::Relaxed;

use crate::{ACCOUNT, target};

/// Memory of a watch event without its keys and values, in bytes.
const EVENT_OVERHEAD: usize = 300;

/// How little memory is left for undelivered watch events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    Low,
    /// Streams buffer less.
    High,
    /// Streams load no further events, and stalled ones are closed.
    Full,
}

/// Charges the account for watch events until it is dropped.
#[derive(Debug, Default)]
pub struct EventMemory(usize);

/// Returns the pressure on events. They may always take an eighth of the account.
pub fn pressure() -> Pressure {
    let events = ACCOUNT.events.load(Relaxed);
    let is_crowded = ACCOUNT.is_crowded();
    if events > target() / 4 || is_crowded && events > ACCOUNT.size() / 8 {
        Pressure::Full
    } else if events > target() / 16 || is_crowded {
        Pressure::High
    } else {
        Pressure::Low
    }
}

impl EventMemory {
    /// Counts `events` with `bytes` of keys and values, which are held both decoded and encoded.
    pub fn new(events: usize, bytes: usize) -> EventMemory {
        EventMemory::of_bytes(events * EVENT_OVERHEAD + 2 * bytes)
    }

    /// Counts other memory that is freed when events are delivered.
    pub fn of_bytes(bytes: usize) -> EventMemory {
        ACCOUNT.events.fetch_add(bytes, Relaxed);
        EventMemory(bytes)
    }
}

impl Drop for EventMemory {
    fn drop(&mut self) {
        if self.0 > 0 {
            ACCOUNT.events.fetch_sub(self.0, Relaxed);
        }
    }
}
