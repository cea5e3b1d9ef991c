//! Adds alarms, membership changes and capacity changes to the member's timeline.

use crate::status::StatusHandle;
use orrery_proto::{activity::EventKind, health::Condition};
use orrery_tables::{alarm::Alarms, membership::Members};

/// Records changes until the member stops.
pub(super) async fn record_changes(status: &StatusHandle) {
    let mut alarms = status.watch_alarms();
    let mut members = status.members();
    let mut old = (alarms.borrow_and_update(), members.borrow_and_update());
    loop {
        let changed = tokio::select! {
            biased;
            changed = alarms.changed() => changed,
            changed = members.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
        let new = (alarms.borrow_and_update(), members.borrow_and_update());
        // A member that catches up applies changes long after they happened.
        if status.health().state().condition == Condition::Healthy {
            let changes = member_changes(&old.1, &new.1).map(|text| (EventKind::Change, text));
            for (kind, summary) in changes.chain(alarm_changes(&old.0, &new.0, &new.1)) {
                status.health().timeline().push(kind, summary, "");
            }
        }
        old = new;
    }
}

fn alarm_changes(old: &Alarms, new: &Alarms, members: &Members) -> Vec<(EventKind, String)> {
    let mut events = Vec::new();
    for (with, without, kind, verb) in
        [(new, old, EventKind::Fault, "raised"), (old, new, EventKind::Recovery, "disarmed")]
    {
        for alarm in with.iter().filter(|alarm| !without.contains(*alarm)) {
            let (alarm, member) = (alarm.kind.name(), members.name(alarm.member));
            events.push((kind, format!("The {alarm} alarm of {member} was {verb}")));
        }
    }
    events
}

fn member_changes(old: &Members, new: &Members) -> impl Iterator<Item = String> {
    let removed = old.ids().filter(|id| new.get(*id).is_none());
    let others = new.ids().filter_map(|id| match old.get(id) {
        None => Some(format!("{} was added", new.name(id))),
        Some(_) => (new.is_voter(id) && !old.is_voter(id))
            .then(|| format!("{} became a voter", new.name(id))),
    });
    let capacity =
        (old.capacity != new.capacity).then(|| format!("New settings: {}", new.capacity));
    removed.map(|id| format!("{} was removed", old.name(id))).chain(others).chain(capacity)
}
