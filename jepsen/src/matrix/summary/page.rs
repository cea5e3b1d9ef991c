//! Renders the matrix summary as an HTML index page.

use std::{collections::BTreeSet, fmt::Write as _};

use orrery_plot::{
    Axis, Bars, Column, Entry, Group, PALETTE, Scale, Swatch, Unit,
    markup::{escape, grouped, shorten},
    page, table,
};

use super::{Cell, Comparison, Recovery, Tally, Validity, comparisons, sorted};

/// Maximum number of bars in the etcd comparison. The table is complete.
const MAX_BARS: usize = 30;
/// Maximum length of a reason. The cell's report has the full text.
const MAX_REASON_CHARS: usize = 1500;

/// Renders the overall verdict, failures, grid, recovery times and cell table.
pub fn index_html(cells: &[Cell]) -> String {
    let orrery: Vec<_> = cells.iter().filter(|cell| !cell.is_etcd()).collect();
    let tally = Tally::new(orrery.iter().copied());
    let label = tally.worst().as_str();
    let headline = match tally.worst() {
        Validity::Valid => "Every cell is valid",
        Validity::Unknown if tally.total() == 0 => "Nothing was run yet",
        Validity::Unknown => "Some cells are inconclusive",
        Validity::Violated => "A guarantee was violated",
    };
    let sum = |field: fn(&Cell) -> u64| grouped(orrery.iter().map(|cell| field(cell)).sum());
    let mut body = String::from("<h1>Fault tests</h1>\n");
    let _ = writeln!(
        body,
        "<section class=\"banner {label}\"><div class=\"verdict {label}\">{headline}</div><p>{}. {} \
         operations, {} requests, {} faults, {} leaders lost.</p></section>",
        tally.summary(),
        sum(|cell| cell.steps.total()),
        sum(|cell| cell.calls),
        sum(|cell| cell.faults.len() as u64),
        sum(|cell| cell.leaders_lost),
    );
    failures(&mut body, cells);
    grid(&mut body, &orrery);
    recovery(&mut body, cells);
    cell_table(&mut body, cells);
    page(&format!("{label}: fault tests"), &body, "")
}

fn tag(validity: Validity) -> String {
    let label = validity.as_str();
    format!("<span class=\"tag {label}\">{label}</span>")
}

/// Renders `name`, linked to the cell's report if there is one.
fn link(cell: &Cell, name: &str) -> String {
    match cell.report.as_str() {
        "" => escape(name),
        url => format!("<a href=\"{}\">{}</a>", escape(url), escape(name)),
    }
}

fn full_name(cell: &Cell) -> String {
    let Cell { server, workload, nemesis, seed, members, .. } = cell;
    format!("{workload} under {nemesis}, seed {seed}, {members} members ({server})")
}

fn failures(html: &mut String, cells: &[Cell]) {
    for cell in sorted(cells).into_iter().filter(|cell| cell.verdict != Validity::Valid) {
        let _ = writeln!(html, "<h3>{} {}</h3>", tag(cell.verdict), link(cell, &full_name(cell)));
        let reasons = cell.reasons();
        if reasons.is_empty() {
            html.push_str("<p>Nothing was checked.</p>\n");
        }
        for (checker, label, reason) in reasons {
            let reason = escape(&shorten(reason, MAX_REASON_CHARS));
            let _ = writeln!(html, "<pre>{} ({label}): {reason}</pre>", escape(checker));
        }
    }
}

/// Renders one mark per cell, by workload (rows) and nemesis (columns).
fn grid(html: &mut String, orrery: &[&Cell]) {
    let workloads: BTreeSet<_> = orrery.iter().map(|cell| cell.workload.as_str()).collect();
    let nemeses: BTreeSet<_> = orrery.iter().map(|cell| cell.nemesis.as_str()).collect();
    if workloads.is_empty() {
        return;
    }
    html.push_str("<h2>Workloads and nemeses</h2>\n<div class=\"wide\"><table class=\"grid\">");
    html.push_str("<thead><tr><th></th>");
    for nemesis in &nemeses {
        let _ = write!(html, "<th scope=\"col\"><span>{}</span></th>", escape(nemesis));
    }
    html.push_str("</tr></thead>\n<tbody>\n");
    for workload in workloads {
        let _ = write!(html, "<tr><th scope=\"row\">{}</th>", escape(workload));
        for nemesis in &nemeses {
            html.push_str("<td>");
            let matches = orrery.iter().filter(|c| c.workload == workload && c.nemesis == *nemesis);
            for cell in matches {
                html.push_str(&mark(cell));
            }
            html.push_str("</td>");
        }
        html.push_str("</tr>\n");
    }
    html.push_str("</tbody></table></div>\n");
}

/// Renders a verdict symbol with a tooltip.
fn mark(cell: &Cell) -> String {
    let (label, sign) = match cell.verdict {
        Validity::Valid => ("valid", "✓"),
        Validity::Unknown => ("unknown", "?"),
        Validity::Violated => ("violated", "✗"),
    };
    let title = escape(&format!("{label}: {}", full_name(cell)));
    let sign = link(cell, sign);
    format!("<span class=\"tag {label}\" title=\"{title}\">{sign}</span>")
}

fn recovery(html: &mut String, cells: &[Cell]) {
    let pairs = comparisons(cells);
    if pairs.is_empty() {
        return;
    }
    html.push_str(
        "<h2>Recovery</h2>\n<p class=\"soft\">Time from the end of a fault to the next \
         acknowledged write. etcd ran with the same workload, nemesis and seed.</p>\n",
    );
    let median = |recovery: Option<Recovery>| recovery.and_then(|r| r.p50);
    let both = pairs.iter().filter(|p| median(p.orrery).and(median(p.etcd)).is_some());
    let groups = both.take(MAX_BARS).map(|pair| Group {
        name: format!("{} · {} · {}", pair.cell.workload, pair.fault, pair.cell.seed),
        values: vec![median(pair.orrery), median(pair.etcd)],
    });
    let groups: Vec<_> = groups.collect();
    if !groups.is_empty() {
        let entry = |name: &str, colour| {
            let name = name.to_owned();
            Entry { name, colour, swatch: Swatch::Area }
        };
        let bars = Bars {
            title: "Median recovery time per cell and fault, compared with etcd".to_owned(),
            axis: Axis::fitted("median recovery", Scale::Linear, Unit::Latency),
            series: vec![entry("orrery", PALETTE[0]), entry("etcd", PALETTE[7])],
            reference: Some(1),
            groups,
        };
        html.push_str(&bars.figure());
    }
    let columns = [
        Column::Text("workload"),
        Column::Text("nemesis"),
        Column::Number("members"),
        Column::Number("seed"),
        Column::Text("fault"),
        Column::Number("times"),
        Column::Number("p50"),
        Column::Number("max"),
        Column::Number("etcd p50"),
        Column::Number("etcd max"),
    ];
    let rows: Vec<_> = pairs.iter().map(recovery_row).collect();
    table(html, &columns, &rows);
}

fn recovery_row(pair: &Comparison<'_>) -> Vec<String> {
    let median = |stats: Option<Recovery>| match stats.and_then(|r| r.p50) {
        Some(seconds) => Unit::Latency.format(seconds),
        None => "–".to_owned(),
    };
    let max = |stats: Option<Recovery>| match stats {
        Some(Recovery { timeouts: 1.., .. }) => {
            "<span class=\"violated\">not in time</span>".into()
        }
        Some(Recovery { max: Some(seconds), .. }) => Unit::Latency.format(seconds),
        Some(Recovery { max: None, .. }) | None => "–".to_owned(),
    };
    vec![
        link(pair.cell, &pair.cell.workload),
        escape(&pair.cell.nemesis),
        pair.cell.members.to_string(),
        pair.cell.seed.to_string(),
        escape(pair.fault),
        pair.orrery.map_or(0, |r| r.count).to_string(),
        median(pair.orrery),
        max(pair.orrery),
        median(pair.etcd),
        max(pair.etcd),
    ]
}

fn cell_table(html: &mut String, cells: &[Cell]) {
    html.push_str("<h2>Cells</h2>\n");
    let columns = [
        Column::Text("verdict"),
        Column::Text("workload"),
        Column::Text("nemesis"),
        Column::Text("server"),
        Column::Number("members"),
        Column::Number("seed"),
        Column::Number("ok"),
        Column::Number("fail"),
        Column::Number("info"),
        Column::Number("leaders lost"),
        Column::Number("faults"),
        Column::Number("p50"),
        Column::Number("p99"),
        Column::Number("ok/s"),
        Column::Text("when"),
    ];
    let rows: Vec<_> = sorted(cells).into_iter().map(row).collect();
    table(html, &columns, &rows);
}

fn row(cell: &Cell) -> Vec<String> {
    let ms = |value: Option<f64>| {
        value.map_or("–".to_owned(), |milliseconds| Unit::Latency.format(milliseconds / 1e3))
    };
    let date: String = cell.began_at.chars().take(10).collect();
    vec![
        tag(cell.verdict),
        link(cell, &cell.workload),
        escape(&cell.nemesis),
        escape(&cell.server),
        cell.members.to_string(),
        cell.seed.to_string(),
        grouped(cell.steps.ok),
        grouped(cell.steps.fail),
        grouped(cell.steps.info),
        cell.leaders_lost.to_string(),
        cell.faults.len().to_string(),
        ms(cell.p50_ms),
        ms(cell.p99_ms),
        format!("{:.0}", cell.throughput),
        format!("<span class=\"date\">{}</span>", escape(&date)),
    ]
}
