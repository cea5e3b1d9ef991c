//! Watch checker. Verifies etcd's guarantees (ordered, unique, atomic, reliable, resumable,
//! bookmarkable) for every stream against the event log, along with filters, `prev_kv`, and creates
//! versus updates.

use std::collections::BTreeMap;

use base::{
    proto::{
        etcdserverpb::{WatchCreateRequest, WatchResponse, watch_create_request::FilterType},
        mvccpb::{Event, KeyValue, event::EventType},
    },
    types::KeyRange,
};
use bytes::Bytes;

use super::{Checked, Verdict, replay::revision_log::Story};
use crate::history::{History, Watch};

pub fn check(history: &History) -> Checked {
    let mut counted = Counted::default();
    let verdict = match Story::of(history) {
        Err(fault) => fault.into(),
        Ok(story) => {
            let told = Told::new(&story);
            let mut verdicts = history.watches.iter().map(|watch| told.check(watch, &mut counted));
            match verdicts.find_map(Result::err) {
                Some(proof) => Verdict::Violated(proof),
                None if counted.events == 0 => Verdict::Unknown("no events received".to_owned()),
                None => Verdict::Valid,
            }
        }
    };
    let Counted { streams, events, bookmarks, compacted } = counted;
    let note = format!("{streams} streams, {bookmarks} bookmarks, {compacted} compacted");
    Checked { name: "watch".to_owned(), verdict, checked: events, notes: vec![note] }
}

#[derive(Default)]
struct Counted {
    streams: u64,
    events: u64,
    bookmarks: u64,
    compacted: u64,
}

/// All events of the run in order, each with the key's previous value.
struct Told {
    events: Vec<(Event, Option<KeyValue>)>,
}

/// A stream's position in its expected events.
struct Reading<'a> {
    watch: &'a Watch,
    expected: Vec<&'a (Event, Option<KeyValue>)>,
    /// Number of expected events received so far.
    told: usize,
    is_created: bool,
    is_canceled: bool,
    /// Revision left incomplete by the last fragment.
    fragmented: Option<i64>,
    bookmark: i64,
}

impl Told {
    fn new(story: &Story) -> Told {
        let mut map: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
        let mut events = Vec::new();
        for revision in 2..=story.last() {
            // Within a revision each key changes once; a deletion may come before others.
            for event in story.events(revision).0 {
                let kv = event.kv.clone().unwrap_or_default();
                let before = match event.r#type == EventType::Put as i32 {
                    true => map.insert(kv.key.clone(), kv),
                    false => map.remove(&kv.key),
                };
                events.push((Event { prev_kv: None, ..event.clone() }, before));
            }
        }
        Told { events }
    }

    fn check(&self, watch: &Watch, counted: &mut Counted) -> Result<(), String> {
        let mut reading = Reading {
            watch,
            expected: Vec::new(),
            told: 0,
            is_created: false,
            is_canceled: false,
            fragmented: None,
            bookmark: 0,
        };
        counted.streams += 1;
        for (at, response) in &watch.received {
            let fault = |what: String| {
                let place = format!("{} at {} from {}", watch.name, watch.member, watch.began);
                format!("{place}: {what}\nat {at}: {response:?}\nrequest: {:?}", watch.request)
            };
            if reading.is_canceled {
                return Err(fault("response after cancellation".to_owned()));
            }
            if response.created {
                reading.is_created = true;
                reading.expected = self.expected(&watch.request, response);
            } else if !reading.is_created {
                return Err(fault("response before creation".to_owned()));
            }
            reading.is_canceled = response.canceled;
            if response.canceled && response.compact_revision > 0 {
                counted.compacted += 1;
            }
            if response.events.is_empty() && !response.created && !response.canceled {
                counted.bookmarks += 1;
                reading.pass_bookmark(response).map_err(fault)?;
            }
            counted.events += response.events.len() as u64;
            reading.read(response).map_err(fault)?;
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
        let wanted = self.events.iter().filter(|(event, _)| {
            revision(event) >= from && range.contains(&key(event)) && !filtered(event)
        });
        wanted.collect()
    }
}

impl Reading<'_> {
    fn read(&mut self, response: &WatchResponse) -> Result<(), String> {
        let header = crate::history::revision(response.header.as_ref());
        for event in &response.events {
            let Some((expected, before)) = self.expected.get(self.told) else {
                return Err(format!("unexpected event: {event:?}"));
            };
            let bare = Event { prev_kv: None, ..Event::clone(event) };
            if bare != *expected {
                return Err(format!("got      {bare:?}\nexpected {expected:?}"));
            }
            if revision(event) > header {
                return Err(format!("event at {} exceeds header revision {header}", revision(event)));
            }
            if revision(event) <= self.bookmark {
                return Err(format!("event at or before bookmark {}", self.bookmark));
            }
            self.check_before(event, before.as_ref())?;
            self.told += 1;
        }
        self.check_whole(response)
    }

    fn check_before(&self, event: &Event, before: Option<&KeyValue>) -> Result<(), String> {
        let kv = event.kv.clone().unwrap_or_default();
        let is_put = event.r#type == EventType::Put as i32;
        if is_put && (kv.create_revision == kv.mod_revision) != before.is_none() {
            return Err(format!("create revision contradicts previous value {before:?}"));
        }
        match (self.watch.request.prev_kv, &event.prev_kv) {
            (false, Some(_)) => Err("unrequested prev_kv".to_owned()),
            // The previous value may have been compacted away.
            (_, None) => Ok(()),
            (true, Some(told)) if Some(told) == before => Ok(()),
            (true, Some(told)) => Err(format!("prev_kv is {told:?}, expected {before:?}")),
        }
    }

    /// Checks that each revision arrives in one response, or in consecutive fragments.
    fn check_whole(&mut self, response: &WatchResponse) -> Result<(), String> {
        let first = response.events.first().map(|event| revision(event));
        if let (Some(open), Some(first)) = (self.fragmented, first)
            && open != first
            && self.is_cut(open)
        {
            return Err(format!("the rest of revision {open} is missing"));
        }
        let Some(last) = response.events.last().map(|event| revision(event)) else { return Ok(()) };
        self.fragmented = response.fragment.then_some(last);
        if !response.fragment && self.is_cut(last) {
            return Err(format!("revision {last} is incomplete"));
        }
        Ok(())
    }

    /// Returns whether the next expected event also belongs to revision `rev`.
    fn is_cut(&self, at: i64) -> bool {
        self.expected.get(self.told).is_some_and(|(next, _)| revision(next) == at)
    }

    fn pass_bookmark(&mut self, response: &WatchResponse) -> Result<(), String> {
        let bookmark = crate::history::revision(response.header.as_ref());
        if let Some((next, _)) = self.expected.get(self.told)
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
