//! The event log of a run, as observed by the reference watchers.

use std::collections::BTreeMap;

use orrery_proto::mvccpb::Event;

use super::{CheckError, REFERENCE_WATCHER};
use crate::history::{History, Nanos};

/// Events of each revision from 2 on, with the time they were first observed.
pub(in crate::check) struct EventLog {
    revisions: BTreeMap<i64, (Nanos, Vec<Event>)>,
    last: i64,
}

impl EventLog {
    /// Merges the reference watchers' streams, which may overlap after reconnects.
    pub(in crate::check) fn new(history: &History) -> Result<EventLog, CheckError> {
        let mut revisions: BTreeMap<i64, (Nanos, Vec<Event>)> = BTreeMap::new();
        let watches =
            history.watches.iter().filter(|watch| watch.name.starts_with(REFERENCE_WATCHER));
        let mut any = false;
        for watch in watches {
            any = true;
            let mut seen: BTreeMap<i64, (Nanos, Vec<Event>)> = BTreeMap::new();
            for (at, response) in &watch.received {
                for event in &response.events {
                    let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                    let entry = seen.entry(revision).or_insert_with(|| (*at, Vec::new()));
                    entry.1.push(Event::clone(event));
                }
            }
            for (revision, (at, events)) in seen {
                match revisions.get_mut(&revision) {
                    // The last revision of a broken stream may be incomplete.
                    Some(entry) => {
                        entry.0 = entry.0.min(at);
                        if entry.1.len() < events.len() {
                            entry.1 = events;
                        }
                    }
                    None => drop(revisions.insert(revision, (at, events))),
                }
            }
        }
        if !any {
            return Err(CheckError::Unknown("no reference watcher".to_owned()));
        }
        let last = revisions.keys().next_back().copied().unwrap_or(1);
        let expected = history.ending.hash_revision;
        if expected > 0 && last < expected {
            let text = format!("reference watchers saw {last} of {expected} revisions");
            return Err(CheckError::Unknown(text));
        }
        for revision in 2..=last {
            if !revisions.contains_key(&revision) {
                let text = format!("no watcher received revision {revision} of {last}");
                return Err(CheckError::Violated(text));
            }
        }
        Ok(EventLog { revisions, last })
    }

    pub(in crate::check) fn last(&self) -> i64 {
        self.last
    }

    pub(in crate::check) fn events(&self, revision: i64) -> (&[Event], Nanos) {
        let (at, events) = &self.revisions[&revision];
        (events, *at)
    }
}
