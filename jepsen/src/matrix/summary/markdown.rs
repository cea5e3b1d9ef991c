//! Renders the matrix summary as Markdown.

use std::{collections::BTreeSet, fmt::Write as _};

use orrery_plot::markup::{grouped, shorten};

use super::{Cell, Comparison, Recovery, Tally, Validity, comparisons, sorted};

/// Line and column limits for a reason. The full text is in the stored result.
const REASON_LINES: usize = 20;
const REASON_COLUMNS: usize = 300;

/// Renders the summary of all cells.
pub fn results_markdown(cells: &[Cell]) -> String {
    let mut text = String::from("## Summary\n\n");
    summary(&mut text, cells);
    failures(&mut text, cells);
    grid(&mut text, cells);
    recovery(&mut text, cells);
    cell_table(&mut text, cells);
    text
}

fn summary(text: &mut String, cells: &[Cell]) {
    let orrery: Vec<_> = cells.iter().filter(|cell| !cell.is_etcd()).collect();
    let tally = Tally::new(orrery.iter().copied());
    let _ = writeln!(
        text,
        "**{}.** An unknown verdict is not a pass.\n\n| | |\n|---|---|",
        tally.summary()
    );
    let sum = |field: fn(&Cell) -> u64| grouped(orrery.iter().map(|cell| field(cell)).sum());
    let kinds = [sum(|c| c.steps.ok), sum(|c| c.steps.fail), sum(|c| c.steps.info)];
    let large = orrery.iter().filter(|cell| cell.members >= 5).count();
    let seconds: f64 = orrery.iter().map(|cell| cell.duration_s).sum();
    let servers: BTreeSet<_> = cells.iter().map(|cell| escape(&cell.server)).collect();
    let commits: BTreeSet<_> = orrery.iter().map(|cell| escape(&cell.commit)).collect();
    let list = |set: BTreeSet<String>| set.into_iter().collect::<Vec<_>>().join(", ");
    let rows = [
        ("Operations", sum(|cell| cell.steps.total())),
        ("of which ok / fail / info", kinds.join(" / ")),
        ("Requests checked", sum(|cell| cell.calls)),
        ("Faults", sum(|cell| cell.faults.len() as u64)),
        ("Leaders lost", sum(|cell| cell.leaders_lost)),
        ("Under load", format!("{:.1} h", seconds / 3600.0)),
        ("Cells with 5 or more members", large.to_string()),
        ("etcd reference cells", (cells.len() - orrery.len()).to_string()),
        ("Servers", list(servers)),
        ("Commits", list(commits)),
    ];
    for (name, value) in rows {
        let _ = writeln!(text, "| {name} | {value} |");
    }
}

fn failures(text: &mut String, cells: &[Cell]) {
    let bad = |cell: &&Cell| cell.verdict != Validity::Valid;
    let bad: Vec<_> = sorted(cells).into_iter().filter(bad).collect();
    if bad.is_empty() {
        return;
    }
    text.push_str("\n## Not valid\n");
    for cell in bad {
        let _ = writeln!(
            text,
            "\n### {}: {} under {}, seed {}, {} members ({})\n",
            cell.verdict.as_str(),
            escape(&cell.workload),
            escape(&cell.nemesis),
            cell.seed,
            cell.members,
            escape(&cell.server)
        );
        let reasons = cell.reasons();
        if reasons.is_empty() {
            text.push_str("Nothing was checked.\n");
        }
        for (checker, label, reason) in reasons {
            let _ = writeln!(text, "{} ({label}):\n", escape(checker));
            // An indented code block needs no escaping.
            for line in reason.lines().take(REASON_LINES) {
                let line = line.replace(|c: char| c.is_control(), " ");
                let _ = writeln!(text, "    {}", shorten(&line, REASON_COLUMNS));
            }
            if reason.lines().count() > REASON_LINES {
                text.push_str("    …\n");
            }
            text.push('\n');
        }
    }
}

/// Renders the count of valid cells per workload (rows) and nemesis (columns).
fn grid(text: &mut String, cells: &[Cell]) {
    let orrery = || cells.iter().filter(|cell| !cell.is_etcd());
    let workloads: BTreeSet<_> = orrery().map(|cell| cell.workload.as_str()).collect();
    let nemeses: BTreeSet<_> = orrery().map(|cell| cell.nemesis.as_str()).collect();
    text.push_str("\n## Workloads and nemeses\n\nValid cells out of all cells run.\n\n| |");
    for nemesis in &nemeses {
        let _ = write!(text, " {} |", escape(nemesis));
    }
    let _ = writeln!(text, "\n|---|{}", ":---:|".repeat(nemeses.len()));
    for workload in workloads {
        let _ = write!(text, "| {} |", escape(workload));
        for nemesis in &nemeses {
            let matching =
                orrery().filter(|cell| cell.workload == workload && cell.nemesis == *nemesis);
            let tally = Tally::new(matching);
            let _ = match (tally.total(), tally.valid) {
                (0, _) => write!(text, " |"),
                (all, valid) if all == valid => write!(text, " {valid} of {all} |"),
                (all, valid) => write!(text, " **{valid} of {all}** |"),
            };
        }
        text.push('\n');
    }
}

fn cell_table(text: &mut String, cells: &[Cell]) {
    text.push_str(
        "\n## Cells\n\n| verdict | workload | nemesis | members | seed | server | s | ok | fail | \
         info | requests | leaders lost | faults | p50 ms | p99 ms | ok/s | when | commit |\n\
         |---|---|---|---:|---:|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|---|---|\n",
    );
    for cell in sorted(cells) {
        let verdict = match cell.verdict {
            Validity::Valid => "valid".to_owned(),
            bad => format!("**{}**", bad.as_str()),
        };
        let ms = |value: Option<f64>| value.map_or("–".to_owned(), |ms| format!("{ms:.2}"));
        let date: String = cell.began_at.chars().take(10).collect();
        let commit: String = cell.commit.chars().take(10).collect();
        let row = [
            verdict,
            escape(&cell.workload),
            escape(&cell.nemesis),
            cell.members.to_string(),
            cell.seed.to_string(),
            escape(&cell.server),
            format!("{:.0}", cell.duration_s),
            grouped(cell.steps.ok),
            grouped(cell.steps.fail),
            grouped(cell.steps.info),
            grouped(cell.calls),
            cell.leaders_lost.to_string(),
            cell.faults.len().to_string(),
            ms(cell.p50_ms),
            ms(cell.p99_ms),
            format!("{:.0}", cell.throughput),
            escape(&date),
            escape(&commit),
        ];
        let _ = writeln!(text, "| {} |", row.join(" | "));
    }
}

fn recovery(text: &mut String, cells: &[Cell]) {
    let rows = comparisons(cells);
    if rows.is_empty() {
        return;
    }
    text.push_str(
        "\n## Recovery\n\nTime from the end of a fault to the next response, and the longest \
         outage across all clients, in seconds. etcd values, where present, use the \
         same workload, nemesis and seed.\n\n| workload | nemesis | members | seed | fault | \
         count | p50 | max | outage | timeouts | etcd p50 | etcd max | etcd outage | etcd \
         timeouts |\n|---|---|---:|---:|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|\n",
    );
    for Comparison { cell, fault, orrery, etcd } in rows {
        let show = |stats: Option<Recovery>, field: fn(Recovery) -> Option<f64>| {
            stats.and_then(field).map_or("–".to_owned(), |seconds| format!("{seconds:.3}"))
        };
        let timeouts = |stats: Option<Recovery>| match stats {
            None | Some(Recovery { timeouts: 0, .. }) => String::new(),
            Some(Recovery { timeouts, .. }) => format!("**{timeouts}**"),
        };
        let row = [
            escape(&cell.workload),
            escape(&cell.nemesis),
            cell.members.to_string(),
            cell.seed.to_string(),
            escape(fault),
            orrery.map_or(0, |r| r.count).to_string(),
            show(orrery, |r| r.p50),
            show(orrery, |r| r.max),
            show(orrery, |r| Some(r.outage)),
            timeouts(orrery),
            show(etcd, |r| r.p50),
            show(etcd, |r| r.max),
            show(etcd, |r| Some(r.outage)),
            timeouts(etcd),
        ];
        let _ = writeln!(text, "| {} |", row.join(" | "));
    }
}

/// Escapes text for a table cell, so that it cannot start a line, cell, link, element or emphasis.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in shorten(text, 80).chars() {
        match character {
            '|' | '<' | '[' | '*' | '`' | '\\' | '&' | '_' => escaped.extend(['\\', character]),
            hidden if hidden.is_control() => escaped.push(' '),
            other => escaped.push(other),
        }
    }
    escaped
}
