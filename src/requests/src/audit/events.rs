//! The task that writes a member's stream of events.
//!
//! Each run of the member begins with `started` and ends with `stopped`. If the latter is missing,
//! queued events may have been lost, and the next run says so with `interrupted`.

use std::{io, sync::atomic::Ordering};

use tokio::{sync::mpsc, time::sleep};

use super::{
    AuditDeps, Auditor, QUEUE_MAX, QueuedEvent,
    writer::{INTERVAL, Stream, report, write},
};
use orrery_audit::{
    EVENTS,
    chain::{Chain, Destination, LineHash},
    line::Line,
};
use orrery_proto::mark::{format_time, now_ms};
use orrery_tables::membership::history;
use orrery_types::KeyRange;

/// Keys in events are cut to this length, since a denied client chooses them.
const KEY_BYTES_MAX: usize = 1024;

/// The lines of one write.
struct Round {
    events: Vec<QueuedEvent>,
    dropped: u64,
    history: String,
    /// Whether it is the first of this run, and the last.
    is_first: bool,
    is_last: bool,
}

/// Writes the events until the log is closed.
pub(super) async fn run(
    auditor: &Auditor,
    deps: &AuditDeps,
    mut queue: mpsc::Receiver<QueuedEvent>,
) {
    let Some(to) = &deps.destination else { return };
    let mut members = deps.members.clone();
    let closing = &auditor.0.closing;
    let mut chain = None;
    let mut events = Vec::new();
    let mut is_first = true;
    loop {
        let is_last = closing.is_cancelled();
        let mut has_failed = false;
        events.extend(auditor.newly_audited_watches(&members.borrow_and_update().audit));
        events.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(QUEUE_MAX));
        let dropped = auditor.0.dropped.swap(0, Ordering::Relaxed);
        let count = events.len() as u64;
        // A restored history has no ID until a member has started.
        let has_started = || members.borrow().rows.iter().any(|row| row.incarnation.is_some());
        if !is_first || dropped + count > 0 || auditor.is_enabled() && has_started() {
            let history = history::read(&deps.storage.snapshot()).unwrap_or_default();
            let events = std::mem::take(&mut events);
            let history = orrery_audit::history_name(history.id);
            let round = Round { events, dropped, history, is_first, is_last };
            let open = chain.take();
            let destination = to.clone();
            let work = move || round.append(open, &destination);
            let (result, is_late) = write(auditor, deps, Stream::Events, work).await;
            has_failed = is_late || result.is_err();
            match result {
                Ok(open) => {
                    let hash = open.hash().as_str().to_owned();
                    auditor.0.progress.send_modify(|progress| progress.events_hash = hash);
                    (chain, is_first) = (Some(open), false);
                }
                Err(error) => {
                    auditor.0.dropped.fetch_add(dropped, Ordering::Relaxed);
                    auditor.count_dropped(count);
                    let error = format!("cannot write events to {}: {error}", to.dir.display());
                    report(auditor, deps, Stream::Events, Some(error));
                }
            }
        }
        if is_last {
            return;
        } else if !has_failed {
            report(auditor, deps, Stream::Events, None);
        }
        closing.run_until_cancelled(sleep(INTERVAL)).await;
        if !has_failed {
            tokio::select! {
                event = queue.recv() => events.extend(event),
                Ok(()) = members.changed() => {}
                () = closing.cancelled() => {}
            }
        }
    }
}

impl Round {
    fn append(&self, open: Option<Chain>, to: &Destination) -> io::Result<Chain> {
        let (mut chain, last) = open.map_or_else(|| Chain::open(to, EVENTS), |c| Ok((c, None)))?;
        if self.is_first {
            if last.is_some_and(|line| line["event"] != "stopped") {
                self.note(&mut chain, "interrupted", None);
            }
            self.note(&mut chain, "started", None);
        }
        for event in &self.events {
            chain.append(|line| {
                describe(line, event);
                line.text("history", &self.history);
            });
        }
        if self.dropped > 0 {
            self.note(&mut chain, "dropped", Some(self.dropped));
        }
        if self.is_last {
            self.note(&mut chain, "stopped", None);
        }
        chain.sync().map(|()| chain)
    }

    /// Adds a line about the stream itself.
    fn note(&self, chain: &mut Chain, event: &str, count: Option<u64>) {
        chain.append(|line| {
            line.text("event", event).text("time", &format_time(now_ms()));
            if let Some(count) = count {
                line.number("count", count);
            }
            line.text("history", &self.history);
        });
    }
}

fn describe(line: &mut Line<'_>, QueuedEvent { unix_ms, origin, event }: &QueuedEvent) {
    line.text("event", event.name).text("time", &format_time(*unix_ms));
    line.text("method", event.method.unwrap_or_default()).origin(origin);
    let end = event.range.as_ref().and_then(|range| match range {
        KeyRange::One(_) => None,
        KeyRange::Between(_, end) => Some(&end[..]),
        KeyRange::From(_) => Some(&[0]),
    });
    let start = event.range.as_ref().map(|range| &range.start()[..]);
    for (name, hash, key) in [("key", "keyHash", start), ("rangeEnd", "rangeEndHash", end)] {
        let Some(key) = key else { continue };
        line.key(name, &key[..key.len().min(KEY_BYTES_MAX)]);
        if key.len() > KEY_BYTES_MAX {
            line.text(hash, LineHash::of(key).as_str());
        }
    }
    line.text("error", &event.error);
}
