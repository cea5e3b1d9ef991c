//! Terminal output of `orrery sla`: a progress bar and the final tables.

use std::{
    fmt::Write as _,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::{Instant, sleep};

use super::{
    page::{self, objectives},
    probe::Probe,
    run::Run,
    stats::{NANOS, Tally},
    summary::{Gaps, Summary},
};
use orrery_cli::table::{self, Column};
use orrery_values::escape;

const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Live progress of a run.
pub(super) struct Progress {
    duration: Duration,
    start: Instant,
    probes: Arc<Mutex<Vec<Probe>>>,
}

impl Progress {
    pub(super) fn new(duration: Duration, start: Instant, probes: Arc<Mutex<Vec<Probe>>>) -> Self {
        Self { duration, start, probes }
    }

    /// Updates the display until the task is aborted. Without a terminal, prints one line at the
    /// start, which scripts can wait for before injecting faults.
    pub(super) async fn show(self) {
        let bar = ProgressBar::new(self.duration.as_secs());
        if bar.is_hidden() {
            eprintln!("probing for {:?}", self.duration);
        }
        if let Ok(style) = ProgressStyle::with_template("probing [{bar:40}] {pos}/{len} s  {msg}") {
            bar.set_style(style.progress_chars("=> "));
        }
        let mut seen = 0;
        let mut tally = Tally::default();
        loop {
            sleep(REFRESH_INTERVAL).await;
            {
                let probes = self.probes.lock().unwrap_or_else(PoisonError::into_inner);
                let new = Tally::new(&probes[seen.min(probes.len())..]);
                seen = probes.len();
                tally.done += new.done;
                tally.failed += new.failed;
            }
            bar.set_position(self.start.elapsed().as_secs().min(self.duration.as_secs()));
            bar.set_message(format!("{} succeeded, {} failed", tally.done, tally.failed));
        }
    }
}

/// Formats the summary as tables.
pub(super) fn table(summary: &Summary) -> String {
    let rows = summary.rows.iter().map(|row| {
        [
            row.region.clone().unwrap_or_else(|| format!("({})", summary.run.aggregate())),
            row.act.to_string(),
            row.tally.done.to_string(),
            row.tally.failed.to_string(),
            page::percent(row.availability_minutes),
            page::failures(row.failures_at_most),
            page::latency(row.p50),
            page::latency(row.p99),
            page::latency(row.max),
            row.success_percent.map_or("–".to_owned(), page::percent),
        ]
    });
    let columns = [
        Column::left("FROM"),
        Column::left("REQUEST"),
        Column::right("DONE"),
        Column::right("FAILED"),
        Column::right("AVAILABILITY"),
        Column::right("FAILURE BOUND"),
        Column::right("P50"),
        Column::right("P99"),
        Column::right("MAX"),
        Column::right("SUCCEEDED"),
    ];
    let mut text = table::table(columns, rows) + "\n" + &objectives(summary);
    if !summary.gaps.is_empty() {
        let _ = writeln!(text, "\n{}", gaps(summary));
    }
    if let Some(line) = summary.run.read_mode_line() {
        let _ = writeln!(text, "{}", escape(&line));
    }
    for level in &summary.consistency {
        let (name, reads, violations) = (level.level.name(), level.reads, level.violations);
        let _ = writeln!(text, "{name}: {violations} of {reads} reads violated the level");
    }
    for (error, count) in &summary.errors {
        let _ = writeln!(text, "{count} requests failed with: {}", escape(error));
    }
    if summary.is_unchecked() {
        let _ = writeln!(text, "{}", Summary::UNCHECKED);
    }
    let Run { lost, unread, .. } = &summary.run;
    let _ = writeln!(text, "acknowledged writes lost: {lost} (keys not read: {unread})");
    text
}

fn objectives(summary: &Summary) -> String {
    let columns = [
        Column::left("OBJECTIVE"),
        Column::right("MEASURED"),
        Column::right("COSMOS DB PUBLISHES"),
    ];
    let rows = objectives::rows(&[summary]).into_iter();
    table::table(columns, rows.filter_map(|row| <[String; 3]>::try_from(row).ok()))
}

fn gaps(summary: &Summary) -> String {
    let latency = |seconds: f64| page::latency(Some((seconds * NANOS as f64) as u64));
    let rows = summary.gaps.iter().map(|Gaps { what, act, faults, p50, max }| {
        [what.clone(), act.to_string(), faults.to_string(), latency(*p50), latency(*max)]
    });
    let columns = [
        Column::left("FAULT"),
        Column::left("LONGEST WITHOUT A"),
        Column::right("TIMES"),
        Column::right("P50"),
        Column::right("MAX"),
    ];
    table::table(columns, rows)
}
