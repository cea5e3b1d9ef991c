//! Renders the report as a self-contained HTML file.

pub(super) mod objectives;
mod plots;

use std::fmt::Write as _;

use orrery_plot::{
    Column, Unit,
    markup::{escape, grouped},
    table,
};

use super::{
    diagram::{self, Width},
    probe::Op,
    run::History,
    stats::NANOS,
    summary::{HOUR, Summary},
};

/// Renders the report of a run. `other` is another server's run under the same faults.
pub(crate) fn html(
    (history, summary): (&History, &Summary),
    other: Option<(&History, &Summary)>,
) -> String {
    let mut body = String::new();
    header(&mut body, summary);
    let runs: Vec<_> = std::iter::once((history, summary)).chain(other).collect();
    for (class, width) in [("broad", Width::Wide), ("narrow", Width::Narrow)] {
        let _ = writeln!(body, "<div class=\"{class}\">{}</div>", diagram::svg(&runs, width));
    }
    let _ = writeln!(body, "<div class=\"wide\">{}</div>", super::timeline::svg(&runs));
    objectives::write(&mut body, summary, other.map(|(_, summary)| summary));
    round_trips(&mut body, summary);
    plots::latencies(&mut body, history, other.map(|(history, _)| history));
    details(&mut body, history, summary);
    if let Some((history, summary)) = other {
        let server = escape(&summary.run.label());
        let _ = writeln!(body, "<details><summary>Details for {server}</summary>");
        details(&mut body, history, summary);
        body.push_str("</details>\n");
    }
    methodology(&mut body, summary);
    orrery_plot::page(&title(summary), &body, "")
}

fn details(html: &mut String, history: &History, summary: &Summary) {
    plots::availability(html, history);
    violations(html, summary);
    if !summary.run.is_remote() {
        faults(html, summary);
    }
    rows(html, summary);
    for (error, count) in &summary.errors {
        let _ =
            writeln!(html, "<p>{} requests failed with: {}</p>", grouped(*count), escape(error));
    }
}

fn title(summary: &Summary) -> String {
    let regions: Vec<&str> = summary.run.regions.iter().map(|r| r.name.as_str()).collect();
    format!("Availability of {} in {}", summary.run.server, regions.join(", "))
}

fn header(html: &mut String, summary: &Summary) {
    let run = &summary.run;
    let _ = writeln!(html, "<h1>{}</h1>", escape(&title(summary)));
    let regional = summary.rows.iter().filter(|row| row.region.is_some());
    let requests: u64 = regional.map(|row| row.tally.total() + row.tally.excluded).sum();
    let _ = writeln!(
        html,
        "<p class=\"soft\">{} · {} requests in {} · {} per second of each kind from each region \
         · {}{}</p>",
        escape(&start_time(run.began_unix_ms)),
        grouped(requests),
        Unit::Latency.format(run.seconds.round()),
        Unit::Count.format(run.rate),
        match run.faults.len() {
            0 if run.is_remote() => "faults unknown".to_owned(),
            0 => "no faults".to_owned(),
            1 => "1 fault".to_owned(),
            faults => format!("{faults} faults"),
        },
        run.read_mode_line().map(|line| format!(" · {}", escape(&line))).unwrap_or_default(),
    );
    let (class, verdict) = match summary.passed() {
        true => ("valid", "PASSED"),
        false => ("violated", "FAILED"),
    };
    let violations: u64 = summary.consistency.iter().map(|level| level.violations).sum();
    let reads: u64 = summary.consistency.iter().map(|level| level.reads).sum();
    let _ = writeln!(
        html,
        "<section class=\"banner {class}\"><div class=\"verdict {class}\">{verdict}</div>\n<p>{} of \
         {} reads violated their consistency level; {} acknowledged writes were \
         lost{}.</p></section>",
        grouped(violations),
        grouped(reads),
        grouped(run.lost),
        match run.unread {
            0 if summary.is_unchecked() => format!("; {}", Summary::UNCHECKED),
            0 => String::new(),
            unread => format!("; {} keys could not be read at the end", grouped(unread)),
        }
    );
}

fn start_time(unix_ms: u64) -> String {
    let at = i64::try_from(unix_ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    at.map_or_else(String::new, |at| at.format("%Y-%m-%d %H:%M:%S UTC").to_string())
}

/// Renders the matrix of round-trip times between regions.
fn round_trips(html: &mut String, summary: &Summary) {
    let run = &summary.run;
    if run.round_trips_ms.is_empty() {
        return;
    }
    html.push_str(
        "<h2>Round trips between regions</h2>\n<div class=\"wide\"><table class=\"grid\"><thead>\
         <tr><td></td>",
    );
    for region in &run.regions {
        let _ = write!(html, "<th scope=\"col\">{}</th>", escape(&region.name));
    }
    let all = || run.round_trips_ms.iter().flatten().copied();
    let longest = all().fold(1.0, f64::max);
    html.push_str("</tr></thead>\n<tbody>\n");
    for (region, times) in run.regions.iter().zip(&run.round_trips_ms) {
        let priority = match region.failover_priority {
            Some(0) => " (write region)".to_owned(),
            Some(priority) => format!(" (priority {priority})"),
            None => String::new(),
        };
        let _ = write!(html, "<tr><th scope=\"row\">{}{priority}</th>", escape(&region.name));
        for time in times {
            // Color intensity grows with the round-trip time.
            let share = 8.0 + 40.0 * time / longest;
            let _ = match *time > 0.0 {
                true => write!(
                    html,
                    "<td style=\"background:color-mix(in srgb, var(--series-1) {share:.0}%, \
                     transparent)\">{} ms</td>",
                    Unit::Count.format(*time)
                ),
                false => write!(html, "<td></td>"),
            };
        }
        html.push_str("</tr>\n");
    }
    html.push_str("</tbody></table></div>\n");
}

fn rows(html: &mut String, summary: &Summary) {
    html.push_str("<h2>Requests</h2>\n");
    let columns = [
        Column::Text("from"),
        Column::Text("request"),
        Column::Number("succeeded"),
        Column::Number("failed"),
        Column::Number("availability, by minutes"),
        Column::Number("by hours"),
        Column::Number("failure rate bound (95 %)"),
        Column::Number("p50"),
        Column::Number("p99"),
        Column::Number("max"),
    ];
    let aggregate = format!("<em>{} regions</em>", summary.run.aggregate());
    let cells = summary.rows.iter().map(|row| {
        vec![
            row.region.as_deref().map_or(aggregate.clone(), escape),
            row.act.to_string(),
            grouped(row.tally.done),
            grouped(row.tally.failed),
            percent(row.availability_minutes),
            percent(row.availability_hours),
            failures(row.failures_at_most),
            latency(row.p50),
            latency(row.p99),
            latency(row.max),
        ]
    });
    table(html, &columns, &cells.collect::<Vec<_>>());
    if summary.run.seconds < HOUR as f64 {
        html.push_str(
            "<p class=\"soft\">The run was shorter than the SLA's one-hour window, so the hourly \
             figures cover the whole run.</p>\n",
        );
    }
}

/// Formats a percentage with 3 decimals, never rounding up to 100.
pub(crate) fn percent(value: f64) -> String {
    let floor = (value * 1000.0).floor() / 1000.0;
    if floor >= 100.0 { "100 %".to_owned() } else { format!("{floor:.3} %") }
}

/// Formats the 95% upper bound of the failure rate, in percent.
pub(crate) fn failures(at_most: Option<f64>) -> String {
    at_most.map_or("–".to_owned(), |rate| format!("{rate:.4} %"))
}

pub(crate) fn latency(nanos: Option<u64>) -> String {
    nanos.map_or("–".to_owned(), |nanos| Unit::Latency.format(nanos as f64 / NANOS as f64))
}

fn faults(html: &mut String, summary: &Summary) {
    html.push_str("<h2>Faults</h2>\n");
    let columns = [
        Column::Number("at (s)"),
        Column::Text("fault"),
        Column::Number("lasted"),
        Column::Text("longest time without a success, of clients elsewhere (RTO)"),
        Column::Number("writes lost (RPO)"),
    ];
    let cells = summary.faults.iter().map(|effect| {
        let fault = &effect.fault;
        let gap = |(op, gap): &(Op, f64)| format!("{op} {}", Unit::Latency.format(*gap));
        let gaps: Vec<String> = effect.longest_gap.iter().map(gap).collect();
        vec![
            Unit::Time.format(fault.from),
            escape(&fault.name()),
            Unit::Latency.format(fault.until - fault.from),
            gaps.join(" · "),
            grouped(effect.lost),
        ]
    });
    if summary.faults.is_empty() {
        html.push_str("<p>No faults were injected.</p>\n");
        return;
    }
    gaps(html, summary);
    html.push_str("<details><summary>Individual faults</summary>\n");
    table(html, &columns, &cells.collect::<Vec<_>>());
    html.push_str("</details>\n");
}

fn gaps(html: &mut String, summary: &Summary) {
    let columns = [
        Column::Text("fault"),
        Column::Text("longest time without a"),
        Column::Number("times"),
        Column::Number("p50"),
        Column::Number("max"),
    ];
    let cells = summary.gaps.iter().map(|gaps| {
        vec![
            escape(&gaps.what),
            gaps.act.to_string(),
            gaps.faults.to_string(),
            Unit::Latency.format(gaps.p50),
            Unit::Latency.format(gaps.max),
        ]
    });
    table(html, &columns, &cells.collect::<Vec<_>>());
}

fn violations(html: &mut String, summary: &Summary) {
    if summary.violations.is_empty() {
        return;
    }
    html.push_str("<h2>Consistency violations</h2>\n");
    let columns = [
        Column::Number("at (s)"),
        Column::Text("from"),
        Column::Text("level"),
        Column::Text("read result"),
    ];
    let region = |index: usize| summary.run.regions.get(index).map(|r| escape(&r.name));
    let cells = summary.violations.iter().map(|violation| {
        vec![
            Unit::Time.format(violation.sent as f64 / NANOS as f64),
            region(violation.region).unwrap_or_default(),
            violation.level.name().to_owned(),
            escape(&violation.text),
        ]
    });
    table(html, &columns, &cells.collect::<Vec<_>>());
}

/// Renders the methodology section.
fn methodology(html: &mut String, summary: &Summary) {
    let bound = Unit::Latency.format(summary.run.max_staleness_ms as f64 / 1000.0);
    let setup = match summary.run.is_remote() {
        true => "All clients ran on one host, so latency includes its distance from each region.",
        false => {
            "All regions run on one machine and share its CPUs and disk; the delays in the \
                  table above are simulated."
        }
    };
    let denials = if summary.run.is_remote() { "" } else { "; client errors are excluded" };
    let _ = writeln!(
        html,
        "<h2>Methodology</h2>\n<p>Clients in each region query that region's members in an open \
         loop: a request is sent when it is due, its latency counts from then, and it is never \
         retried. A request fails if it returns an error or takes more than 5 s{denials}. \
         Availability is 100 % minus the mean error rate per minute (or hour), as \
         in the Cosmos DB SLA. P99 uses the nearest rank. Each writer writes counters to its own \
         keys, and every read is checked against the writes acknowledged before it; bounded reads \
         allow a staleness of {bound}. {setup}</p>"
    );
}

#[cfg(test)]
mod tests;
