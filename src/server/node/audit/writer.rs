//! The task that writes a member's audit log, and then releases the rows that it came from.

use std::{pin::pin, sync::atomic::Ordering, time::Duration};

use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tracing::{info, warn};

use super::{AuditDeps, Auditor, QUEUE_MAX, QueuedEvent};
use crate::{
    audit::{
        self, CHANGES, EVENTS,
        chain::{Chain, Destination},
        export::Exporter,
        line::Line,
    },
    mvcc,
    node::Freshness,
    storage::{self, no_yield_if, off_thread},
};
use base::{
    dependency::{Dependency, Kind, STALL_TIME},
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

/// The result of a round of exporting.
#[derive(PartialEq, Eq)]
enum Export {
    Complete,
    /// Complete, but so slow that the log counts as behind until a later round is in time.
    Late,
    /// The log cannot be opened without a leader.
    NoLeader,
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
        if let Ok(Export::Complete) | Err(_) = result {
            report(auditor, deps, Stream::Changes, result.as_ref().err().cloned());
        }
        if is_enabled || result != Ok(Export::Complete) {
            sleep(INTERVAL).await;
            continue;
        }
        tokio::select! {
            changed = members.changed() => if changed.is_err() { return },
            () = deps.compactions.held() => {}
        }
    }
}

/// Writes the records that the log lacks, and releases their rows.
async fn export(
    auditor: &Auditor,
    deps: &AuditDeps,
    exporter: &mut Option<Exporter>,
    trimmed: &mut u64,
) -> Result<Export, String> {
    let mut view = mvcc::View::new(deps.storage.snapshot()).map_err(|error| error.to_string())?;
    let mut exported = audit::position(view.snapshot()).map_err(|e| e.to_string())?.sequence;
    let (mut revision, mut is_late) = (view.revision(), false);
    if let Some(to) = deps.destination.as_ref().filter(|_| exported > 0) {
        if exporter.is_none() {
            let Ok(fresh) = deps.reader.view(Freshness::Linearizable).await else {
                return Ok(Export::NoLeader);
            };
            view = fresh.into_keys();
            revision = view.revision();
        }
        let (open, destination, dir) = (exporter.take(), to.clone(), to.dir.display());
        let work = move || {
            let mut exporter = open.map_or_else(|| Exporter::open(&destination, &view), Ok)?;
            exporter.export(&view).map(|()| exporter)
        };
        // Yielding to writes would let the log fall behind for as long as the load lasts.
        let work = move || no_yield_if(true, work);
        let result;
        (result, is_late) = write(auditor, deps, Stream::Changes, work).await;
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
    Ok(if is_late { Export::Late } else { Export::Complete })
}

/// Runs `work`, which writes to `stream`, and reports an error if it takes [`STALL_TIME`]. Returns
/// its result, and whether it took that long. Each stream thus holds at most one thread.
async fn write<T: Send + 'static>(
    auditor: &Auditor,
    deps: &AuditDeps,
    stream: Stream,
    work: impl FnOnce() -> T + Send + 'static,
) -> (T, bool) {
    let (dir, start, mut is_late) = (&auditor.0.directory, Instant::now(), false);
    let dependency = Dependency::new(Kind::AuditDirectory, format!("the audit directory {dir}"));
    let mut work = pin!(off_thread(move || {
        let _pending = dependency.begin();
        work()
    }));
    loop {
        if let Ok(result) = timeout(STALL_TIME, &mut work).await {
            return (result, is_late);
        }
        is_late = true;
        let name = match stream {
            Stream::Changes => CHANGES,
            Stream::Events => EVENTS,
        };
        let seconds = start.elapsed().as_secs();
        let error = format!("writing {name} to {dir} is over {seconds} s behind");
        report(auditor, deps, stream, Some(error));
    }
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
        let work = move || append(open, &destination, &events, dropped);
        let (result, is_late) = write(auditor, deps, Stream::Events, work).await;
        has_failed = is_late || result.is_err();
        match result {
            Ok(open) => {
                chain = Some(open);
                if !is_late {
                    report(auditor, deps, Stream::Events, None);
                }
            }
            Err(error) => {
                auditor.0.dropped.fetch_add(dropped + count, Ordering::Relaxed);
                let error = format!("cannot write events to {}: {error}", to.dir.display());
                report(auditor, deps, Stream::Events, Some(error));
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

/// Keeps a stream's error for the status and for compaction, and logs when it begins or ends.
fn report(auditor: &Auditor, deps: &AuditDeps, stream: Stream, error: Option<String>) {
    if let Stream::Changes = stream {
        deps.compactions.set_hold_error(error.clone());
    }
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
