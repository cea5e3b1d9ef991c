//! Watch checker. Verifies etcd's guarantees (ordered, unique, atomic, reliable, resumable,
//! bookmarkable) for every stream against the event log, along with filters, `prev_kv`, and creates
//! versus updates.

use std::collections::BTreeMap;

use bytes::Bytes;
use orrery_proto::{
    etcdserverpb::{WatchCreateRequest, WatchResponse, watch_create_request::FilterType},
    mvccpb::{Event, KeyValue, event::EventType},
};
use orrery_types::KeyRange;

use super::{CheckResult, Verdict, replay::revision_log::EventLog};
use crate::history::{History, Watch};

pub fn check(history: &History) -> CheckResult {
    let mut stats = Stats::default();
    let verdict = match EventLog::new(history) {
        Err(err) => err.into(),
        Ok(log) => {
            let checker = WatchChecker::new(&log);
            let mut verdicts = history.watches.iter().map(|watch| checker.check(watch, &mut stats));
            match verdicts.find_map(Result::err) {
                Some(proof) => Verdict::Violated(proof),
                None if stats.events == 0 => Verdict::Unknown("no events received".to_owned()),
                None => Verdict::Valid,
            }
        }
    };
    let Stats { streams, events, bookmarks, compacted } = stats;
    let note = format!("{streams} streams, {bookmarks} bookmarks, {compacted} compacted");
    CheckResult { name: "watch".to_owned(), verdict, checked: events, notes: vec![note] }
}

#[derive(Default)]
struct Stats {
    streams: u64,
    events: u64,
    bookmarks: u64,
    compacted: u64,
}

/// All events of the run in order, each with the key's previous value.
struct WatchChecker {
    events: Vec<(Event, Option<KeyValue>)>,
}

/// A stream's position in its expected events.
struct Cursor<'a> {
    watch: &'a Watch,
    expected: Vec<&'a (Event, Option<KeyValue>)>,
    /// Number of expected events received so far.
    received: usize,
    is_created: bool,
    is_canceled: bool,
    /// Revision left incomplete by the last fragment.
    fragmented: Option<i64>,
    bookmark: i64,
}

impl WatchChecker {
    fn new(log: &EventLog) -> WatchChecker {
        let mut map: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
        let mut events = Vec::new();
        for revision in 2..=log.last() {
            // Within a revision each key changes once; a deletion may come before others.
            for event in log.events(revision).0 {
                let kv = event.kv.clone().unwrap_or_default();
                let prev = match event.r#type == EventType::Put as i32 {
                    true => map.insert(kv.key.clone(), kv),
                    false => map.remove(&kv.key),
                };
                events.push((Event { prev_kv: None, ..event.clone() }, prev));
            }
        }
        WatchChecker { events }
    }

    fn check(&self, watch: &Watch, stats: &mut Stats) -> Result<(), String> {
        let mut cursor = Cursor {
            watch,
            expected: Vec::new(),
            received: 0,
            is_created: false,
            is_canceled: false,
            fragmented: None,
            bookmark: 0,
        };
        stats.streams += 1;
        for (at, response) in &watch.received {
            let context = |message: String| {
                let stream = format!("{} at {} from {}", watch.name, watch.member, watch.began);
                format!("{stream}: {message}\nat {at}: {response:?}\nrequest: {:?}", watch.request)
            };
            if cursor.is_canceled {
                return Err(context("response after cancellation".to_owned()));
            }
            if response.created {
                cursor.is_created = true;
                cursor.expected = self.expected(&watch.request, response);
            } else if !cursor.is_created {
                return Err(context("response before creation".to_owned()));
            }
            cursor.is_canceled = response.canceled;
            if response.canceled && response.compact_revision > 0 {
                stats.compacted += 1;
            }
            if response.events.is_empty() && !response.created && !response.canceled {
                stats.bookmarks += 1;
                cursor.check_bookmark(response).map_err(context)?;
            }
            stats.events += response.events.len() as u64;
            cursor.check_events(response).map_err(context)?;
        }
        Ok(())
    }

    /// Returns the events that a watch should receive from its start revision on.
    fn expected(
        &self,
        request: &WatchCreateRequest,
        created: &WatchResponse,
    ) -> Vec<&(Event, Option<KeyValue>)> {
        let now = crate::history::revision(created.header.as_ref());
        let from = if request.start_revision > 0 { request.start_revision } else { now + 1 };
        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let filtered = |event: &Event| {
            request.filters.iter().any(|filter| {
                let is_put = event.r#type == EventType::Put as i32;
                (*filter == FilterType::Noput as i32 && is_put)
                    || (*filter == FilterType::Nodelete as i32 && !is_put)
            })
        };
        let matching = self.events.iter().filter(|(event, _)| {
            revision(event) >= from && range.contains(&key(event)) && !filtered(event)
        });
        matching.collect()
    }
}

impl Cursor<'_> {
    fn check_events(&mut self, response: &WatchResponse) -> Result<(), String> {
        let header = crate::history::revision(response.header.as_ref());
        for event in &response.events {
            let Some((expected, prev)) = self.expected.get(self.received) else {
                return Err(format!("unexpected event: {event:?}"));
            };
            let actual = Event { prev_kv: None, ..Event::clone(event) };
            if actual != *expected {
                return Err(format!("got      {actual:?}\nexpected {expected:?}"));
            }
            let rev = revision(event);
            if rev > header {
                return Err(format!("event at {rev} exceeds header revision {header}"));
            }
            if rev <= self.bookmark {
                return Err(format!("event at or before bookmark {}", self.bookmark));
            }
            self.check_prev_kv(event, prev.as_ref())?;
            self.received += 1;
        }
        self.check_atomic(response)
    }

    fn check_prev_kv(&self, event: &Event, prev: Option<&KeyValue>) -> Result<(), String> {
        let kv = event.kv.clone().unwrap_or_default();
        let is_put = event.r#type == EventType::Put as i32;
        if is_put && (kv.create_revision == kv.mod_revision) != prev.is_none() {
            return Err(format!("create revision contradicts previous value {prev:?}"));
        }
        match (self.watch.request.prev_kv, &event.prev_kv) {
            (false, Some(_)) => Err("unrequested prev_kv".to_owned()),
            // The previous value may have been compacted away.
            (_, None) => Ok(()),
            (true, Some(actual)) if Some(actual) == prev => Ok(()),
            (true, Some(actual)) => Err(format!("prev_kv is {actual:?}, expected {prev:?}")),
        }
    }

    /// Checks that each revision arrives in one response, or in consecutive fragments.
    fn check_atomic(&mut self, response: &WatchResponse) -> Result<(), String> {
        let first = response.events.first().map(|event| revision(event));
        if let (Some(open), Some(first)) = (self.fragmented, first)
            && open != first
            && self.is_partial(open)
        {
            return Err(format!("the rest of revision {open} is missing"));
        }
        let Some(last) = response.events.last().map(|event| revision(event)) else { return Ok(()) };
        self.fragmented = response.fragment.then_some(last);
        if !response.fragment && self.is_partial(last) {
            return Err(format!("revision {last} is incomplete"));
        }
        Ok(())
    }

    /// Returns whether the next expected event also belongs to revision `rev`.
    fn is_partial(&self, rev: i64) -> bool {
        self.expected.get(self.received).is_some_and(|(next, _)| revision(next) == rev)
    }

    fn check_bookmark(&mut self, response: &WatchResponse) -> Result<(), String> {
        let bookmark = crate::history::revision(response.header.as_ref());
        if let Some((next, _)) = self.expected.get(self.received)
            && revision(next) <= bookmark
        {
            return Err(format!("bookmark skips undelivered event {next:?}"));
        }
        self.bookmark = self.bookmark.max(bookmark);
        Ok(())
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn key(event: &Event) -> Bytes {
    event.kv.as_ref().map_or_else(Bytes::new, |kv| kv.key.clone())
}
