//! The task that writes a member's audit log, and then releases the rows that it came from.

use std::{pin::pin, time::Duration};

use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tracing::{info, warn};

use super::{AuditDeps, Auditor, QueuedEvent, events};
use crate::Freshness;
use orrery_audit::{CHANGES, EVENTS, chain::Chain, export::Exporter};
use orrery_concurrency::dependency::{Dependency, Kind, STALL_TIME};
use orrery_storage::{no_yield_if, off_thread};
use orrery_tables::{membership::history, mvcc};
use orrery_telemetry::METRICS;

/// Interval between writes.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);

/// How far back the records that changed no key are kept, for members that receive a snapshot.
const KEPT_RECORDS: u64 = 10_000;

/// Records removed per write. Each write blocks the applier.
const TRIMMED_PER_WRITE: usize = 200;

/// A stream of the audit log, as an index of the errors in [`Progress`](super::Progress).
#[derive(Clone, Copy)]
pub(super) enum Stream {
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

/// Writes both streams until the log is closed.
pub(super) async fn run(auditor: Auditor, deps: AuditDeps, queue: mpsc::Receiver<QueuedEvent>) {
    let _closed = auditor.0.closed.drop_guard_ref();
    tokio::join!(events::run(&auditor, &deps, queue), write_changes(&auditor, &deps));
}

/// Exports records and trims them. While auditing is off, it runs only when the settings change, or
/// when a compaction waits for it.
async fn write_changes(auditor: &Auditor, deps: &AuditDeps) {
    let mut exporter = None;
    let mut trimmed = 0;
    let mut members = deps.members.clone();
    loop {
        let is_enabled = members.borrow_and_update().audit.enabled;
        METRICS.admin.audit_enabled.set(is_enabled.into());
        let is_last = auditor.0.closing.is_cancelled();
        let result = export(auditor, deps, &mut exporter, &mut trimmed).await;
        if let Ok(Export::Complete) | Err(_) = result {
            report(auditor, deps, Stream::Changes, result.as_ref().err().cloned());
        }
        if is_last {
            return;
        } else if is_enabled || result != Ok(Export::Complete) {
            auditor.0.closing.run_until_cancelled(sleep(INTERVAL)).await;
            continue;
        }
        tokio::select! {
            changed = members.changed() => if changed.is_err() { return },
            () = deps.compactions.held() => {}
            () = auditor.0.closing.cancelled() => {}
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
    let mut exported = orrery_audit::position(view.snapshot()).map_err(|e| e.to_string())?.sequence;
    let mut revision = view.revision();
    let mut is_late = false;
    if let Some(to) = &deps.destination
        && (exported > 0 || has_earlier_log(auditor, deps).await)
    {
        if exporter.is_none() {
            let fresh = auditor.0.closing.run_until_cancelled(committed_view(deps)).await;
            let Some(fresh) = fresh.flatten() else { return Ok(Export::NoLeader) };
            view = fresh;
            revision = view.revision();
        }
        let open = exporter.take();
        let destination = to.clone();
        let dir = to.dir.display();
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
        METRICS.admin.audit_missing.inc_by(exporter.take_missing());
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

/// Returns whether the directory has a log, which must record that this history is not audited.
async fn has_earlier_log(auditor: &Auditor, deps: &AuditDeps) -> bool {
    let dir = deps.destination.as_ref().map(|to| to.dir.clone()).unwrap_or_default();
    write(auditor, deps, Stream::Changes, move || Chain::exists(&dir, CHANGES)).await.0
}

/// Returns a view with all committed entries. A restored history gets its ID from the first one.
async fn committed_view(deps: &AuditDeps) -> Option<mvcc::View> {
    let view = deps.reader.view(Freshness::Linearizable).await.ok()?.into_keys();
    (!history::owner(view.snapshot()).ok()?.incarnations.is_empty()).then_some(view)
}

/// Runs `work`, which writes to `stream`, and reports an error if it takes [`STALL_TIME`]. Returns
/// its result, and whether it took that long. Each stream thus holds at most one thread.
pub(super) async fn write<T: Send + 'static>(
    auditor: &Auditor,
    deps: &AuditDeps,
    stream: Stream,
    work: impl FnOnce() -> T + Send + 'static,
) -> (T, bool) {
    let dir = &auditor.0.directory;
    let start = Instant::now();
    let mut is_late = false;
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

async fn trim(
    deps: &AuditDeps,
    trimmed: &mut u64,
    exported: u64,
) -> Result<(), orrery_storage::Error> {
    let end = exported.saturating_sub(KEPT_RECORDS);
    while *trimmed + (TRIMMED_PER_WRITE as u64) < end {
        let snapshot = deps.storage.snapshot();
        let from = *trimmed;
        let work = move || orrery_audit::trim(&snapshot, from..end, TRIMMED_PER_WRITE);
        *trimmed = off_thread(move || no_yield_if(true, work)).await?;
    }
    Ok(())
}

/// Keeps a stream's error for the status and for compaction, and logs when it begins or ends.
pub(super) fn report(auditor: &Auditor, deps: &AuditDeps, stream: Stream, error: Option<String>) {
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
    let is_failing = auditor.0.progress.borrow().errors.iter().any(Option::is_some);
    METRICS.admin.audit_failing.set(is_failing.into());
    if let (Stream::Changes, Some(_)) = (stream, &deps.destination) {
        let status = auditor.status();
        let unwritten = status.sequence.saturating_sub(status.written);
        METRICS.admin.audit_unwritten.set(unwritten.cast_signed());
    }
}
