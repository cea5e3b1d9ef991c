//! The task that writes a member's audit log, and then releases the rows that it came from.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use super::{AuditDeps, Auditor, QUEUE_MAX, QueuedEvent};
use crate::{
    audit::{
        self, EVENTS,
        chain::{Chain, Destination},
        export::Exporter,
        line::Line,
    },
    mvcc,
    node::Freshness,
    storage::{self, no_yield_if, off_thread},
};
use base::{
    proto::mark::{format_time, now_ms},
    types::KeyRange,
};

/// Interval between writes.
const INTERVAL: Duration = Duration::from_millis(250);

/// How far back the records that changed no key are kept, for members that receive a snapshot.
const KEPT_RECORDS: u64 = 10_000;

/// Records removed per write. Each write blocks the applier.
const TRIMMED_PER_WRITE: usize = 200;

/// Keys in events are cut to this length, since a denied client chooses them.
const KEY_BYTES_MAX: usize = 1024;

/// A stream of the audit log, as an index of the errors in [`Progress`](super::Progress).
#[derive(Clone, Copy)]
enum Stream {
    Changes,
    Events,
}

/// Writes both streams until it is dropped.
pub(super) async fn run(auditor: Auditor, deps: AuditDeps, events: mpsc::Receiver<QueuedEvent>) {
    tokio::join!(write_events(&auditor, &deps, events), write_changes(&auditor, &deps));
}

/// Exports records and trims them. While auditing is off, it runs only when the settings change, or
/// when a compaction waits for it.
async fn write_changes(auditor: &Auditor, deps: &AuditDeps) {
    let (mut exporter, mut trimmed, mut members) = (None, 0, deps.members.clone());
    loop {
        let is_enabled = members.borrow_and_update().audit.enabled;
        let result = export(auditor, deps, &mut exporter, &mut trimmed).await;
        if result != Ok(false) {
            report(auditor, Stream::Changes, result.clone().err());
        }
        if is_enabled || result != Ok(true) {
            sleep(INTERVAL).await;
            continue;
        }
        tokio::select! {
            changed = members.changed() => if changed.is_err() { return },
            () = deps.compactions.held() => {}
        }
    }
}

/// Returns whether the log has all records. It has to wait for a leader before it is opened.
async fn export(
    auditor: &Auditor,
    deps: &AuditDeps,
    exporter: &mut Option<Exporter>,
    trimmed: &mut u64,
) -> Result<bool, String> {
    let mut view = mvcc::View::new(deps.storage.snapshot()).map_err(|error| error.to_string())?;
    let mut exported = audit::position(view.snapshot()).map_err(|e| e.to_string())?.sequence;
    let mut revision = view.revision();
    if let Some(to) = deps.destination.clone().filter(|_| exported > 0) {
        if exporter.is_none() {
            let Ok(fresh) = deps.reader.view(Freshness::Linearizable).await else {
                return Ok(false);
            };
            view = fresh.into_keys();
            revision = view.revision();
        }
        let (open, dir) = (exporter.take(), to.dir.display().to_string());
        let work = move || {
            let mut exporter = open.map_or_else(|| Exporter::open(&to, &view), Ok)?;
            exporter.export(&view).map(|()| exporter)
        };
        // Yielding to writes would let the log fall behind for as long as the load lasts.
        let result = off_thread(move || no_yield_if(true, work)).await;
        let exporter =
            exporter.insert(result.map_err(|e| format!("cannot write changes to {dir}: {e}"))?);
        exported = exporter.sequence();
        auditor.0.progress.send_modify(|progress| {
            (progress.written, progress.hash) = (exported, exporter.hash().as_str().to_owned());
        });
    }
    if deps.destination.is_some() {
        deps.compactions.hold_after(revision.get());
    }
    trim(deps, trimmed, exported).await.map_err(|error| error.to_string())?;
    Ok(true)
}

async fn trim(deps: &AuditDeps, trimmed: &mut u64, exported: u64) -> Result<(), storage::Error> {
    let end = exported.saturating_sub(KEPT_RECORDS);
    while *trimmed + (TRIMMED_PER_WRITE as u64) < end {
        let (snapshot, from) = (deps.storage.snapshot(), *trimmed);
        let work = move || audit::trim(&snapshot, from..end, TRIMMED_PER_WRITE);
        *trimmed = off_thread(move || no_yield_if(true, work)).await?;
    }
    Ok(())
}

async fn write_events(auditor: &Auditor, deps: &AuditDeps, mut queue: mpsc::Receiver<QueuedEvent>) {
    let Some(to) = &deps.destination else { return };
    let (mut chain, mut has_failed) = (None, false);
    loop {
        let mut events = Vec::new();
        let receive = queue.recv_many(&mut events, QUEUE_MAX);
        match has_failed {
            true => drop(timeout(INTERVAL, receive).await),
            false => drop(receive.await),
        }
        let (dropped, count) = (auditor.0.dropped.swap(0, Ordering::Relaxed), events.len() as u64);
        let (open, destination) = (chain.take(), to.clone());
        let result = off_thread(move || append(open, &destination, &events, dropped)).await;
        has_failed = result.is_err();
        match result {
            Ok(open) => {
                chain = Some(open);
                report(auditor, Stream::Events, None);
            }
            Err(error) => {
                auditor.0.dropped.fetch_add(dropped + count, Ordering::Relaxed);
                let error = format!("cannot write events to {}: {error}", to.dir.display());
                report(auditor, Stream::Events, Some(error));
            }
        }
        sleep(INTERVAL).await;
    }
}

fn append(
    chain: Option<Chain>,
    to: &Destination,
    events: &[QueuedEvent],
    dropped: u64,
) -> std::io::Result<Chain> {
    let mut chain = chain.map_or_else(|| Chain::open(to, EVENTS).map(|(chain, _)| chain), Ok)?;
    events.iter().for_each(|event| chain.append(|line| describe(line, event)));
    if dropped > 0 {
        chain.append(|line| {
            line.text("event", "dropped").text("time", &format_time(now_ms()));
            line.number("count", dropped);
        });
    }
    chain.sync().map(|()| chain)
}

fn describe(line: &mut Line<'_>, QueuedEvent { unix_ms, origin, event }: &QueuedEvent) {
    line.text("event", event.name).text("time", &format_time(*unix_ms));
    line.text("method", event.method.unwrap_or_default()).origin(origin);
    let end = event.range.as_ref().and_then(|range| match range {
        KeyRange::One(_) => None,
        KeyRange::Between(_, end) => Some(&end[..]),
        KeyRange::From(_) => Some(&[0]),
    });
    for (name, key) in [("key", event.range.as_ref().map(|r| &r.start()[..])), ("rangeEnd", end)] {
        if let Some(key) = key {
            line.key(name, &key[..key.len().min(KEY_BYTES_MAX)]);
        }
    }
    line.text("error", &event.error);
}

/// Keeps a stream's error for the status, and logs when it begins or ends.
fn report(auditor: &Auditor, stream: Stream, error: Option<String>) {
    auditor.0.progress.send_if_modified(|progress| {
        let current = &mut progress.errors[stream as usize];
        match (&*current, &error) {
            (None, Some(error)) => warn!(error, "failed to write the audit log"),
            (Some(_), None) => info!("the audit log is written again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        std::mem::replace(current, error) != *current
    });
}
