//! The timeline: the events that the members have observed, each shown once.

use std::cmp::Reverse;

use chrono::DateTime;
use maud::{Markup, html};

use super::html::{card, text};
use orrery_proto::activity::{ActivityEvent, EventKind, MemberActivity};

/// Time within which different members observe the same event.
const SAME_EVENT_MS: u64 = 5000;

const EVENTS_SHOWN: usize = 200;

/// What all members report about one period.
pub(super) struct RecentActivity {
    /// The end of the period, by this member's clock.
    pub(super) unix_ms: i64,
    pub(super) span_seconds: u32,
    /// Each member's name, and its activity if it has reported any.
    pub(super) members: Vec<(String, Option<MemberActivity>)>,
    /// Each event as it was first observed, with all observers. Oldest first.
    pub(super) events: Vec<(ActivityEvent, Vec<String>)>,
}

impl RecentActivity {
    pub(super) fn new(
        unix_ms: i64,
        span_seconds: u32,
        members: Vec<(String, Option<MemberActivity>)>,
    ) -> RecentActivity {
        let mut observed = Vec::new();
        for (name, activity) in &members {
            observed.extend(activity.iter().flat_map(|all| &all.events).map(|event| (event, name)));
        }
        observed.sort_by_key(|(event, _)| Reverse(event.age_ms));
        let mut events: Vec<(ActivityEvent, Vec<String>)> = Vec::new();
        for (event, name) in observed {
            // The term identifies an election, however late a member learns of it.
            let is_same = |(first, observers): &&mut (ActivityEvent, Vec<String>)| {
                first.summary == event.summary
                    && !observers.contains(name)
                    && (event.kind() == EventKind::Election
                        || first.age_ms - event.age_ms <= SAME_EVENT_MS)
            };
            match events.iter_mut().rfind(is_same) {
                Some((_, observers)) => observers.push(name.clone()),
                None => events.push((event.clone(), vec![name.clone()])),
            }
        }
        events.iter_mut().for_each(|(_, observers)| observers.sort());
        RecentActivity { unix_ms, span_seconds, members, events }
    }

    /// Formats the time that was `age_ms` ago, in UTC, with a pattern of `strftime`.
    pub(super) fn time(&self, age_ms: u64, pattern: &str) -> String {
        let time = DateTime::from_timestamp_millis(self.unix_ms.saturating_sub_unsigned(age_ms));
        time.unwrap_or_default().format(pattern).to_string()
    }
}

/// Renders the events, newest first.
pub(super) fn section(recent: &RecentActivity) -> Markup {
    let row = |(event, observers): &(ActivityEvent, Vec<String>)| {
        let class = match event.kind() {
            EventKind::Fault => "bad",
            EventKind::Recovery => "good",
            EventKind::Election => "warn",
            EventKind::Change => "",
        };
        let [time, date] = ["%H:%M:%S", "%F"].map(|pattern| recent.time(event.age_ms, pattern));
        [
            html! { (time) small { (date) } },
            html! {
                span class=(class) { (text(&event.summary)) }
                small { (text(&event.cause)) }
                small { "seen by " (text(observers.join(", "))) }
            },
        ]
    };
    let omitted = recent.events.len().saturating_sub(EVENTS_SHOWN);
    let more = (omitted > 0).then(|| [html! {}, html! { (omitted) " earlier events" }]);
    let rows = recent.events[omitted..].iter().rev().map(row).chain(more);
    let card = card(("Timeline", "No event in this period."), ["UTC", "event"], rows);
    html! { div id="timeline" { (card) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_observations_but_not_repetitions() {
        let member = |name: &str, ages: &[u64]| {
            let event = |age_ms: &u64| ActivityEvent { age_ms: *age_ms, ..Default::default() };
            let events = ages.iter().map(event).collect();
            (name.to_owned(), Some(MemberActivity { points: Vec::new(), events }))
        };
        let members = vec![member("a", &[60_000, 2000, 1000]), member("b", &[30_000, 2100])];
        let events = RecentActivity::new(0, 900, members).events;
        let seen =
            Vec::from_iter(events.iter().map(|(e, by)| format!("{} {}", e.age_ms, by.concat())));
        assert_eq!(seen, ["60000 a", "30000 b", "2100 ab", "1000 a"]);
    }
}
