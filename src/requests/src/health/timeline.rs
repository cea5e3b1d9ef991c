//! The latest events that this member has observed, for the web UI.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use orrery_proto::activity::{ActivityEvent, EventKind};

const EVENTS_MAX: usize = 200;

/// Events and their times, oldest first. Clones share them.
#[derive(Clone, Default)]
pub struct Timeline(Arc<Mutex<VecDeque<(Instant, ActivityEvent)>>>);

impl Timeline {
    /// Records an event that happens now. All members must use the same `summary` for it.
    pub fn push(&self, kind: EventKind, summary: String, cause: &str) {
        let event =
            ActivityEvent { age_ms: 0, kind: kind.into(), summary, cause: cause.to_owned() };
        let mut events = self.events();
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back((Instant::now(), event));
    }

    /// Returns the events of the last `span`, oldest first.
    pub fn recent(&self, span: Duration) -> Vec<ActivityEvent> {
        let with_age = |(at, event): &(Instant, ActivityEvent)| {
            let age = Some(at.elapsed()).filter(|age| *age <= span)?;
            Some(ActivityEvent { age_ms: age.as_millis() as u64, ..event.clone() })
        };
        self.events().iter().filter_map(with_age).collect()
    }

    fn events(&self) -> MutexGuard<'_, VecDeque<(Instant, ActivityEvent)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
