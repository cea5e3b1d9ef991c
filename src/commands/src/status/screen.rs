//! Lays out an assessment in 24 lines of 100 columns.

use indicatif::HumanBytes;

use orrery_cli::table::{Column, table};
use orrery_diagnosis::{Assessment, Finding, MemberRow, Severity, format_age};

const LINES: usize = 24;
const COLUMNS: usize = 100;

/// The columns of the member table that precede the numbers.
const TEXT_COLUMNS: usize = 5;

/// Rows beyond which healthy members are left out, to make room for the findings.
const ROWS_MAX: usize = 7;

/// Renders the screen. With `all`, nothing is left out.
pub(crate) fn render(health: &Assessment, all: bool) -> String {
    let tolerance = health.tolerance_sentence().map(|text| format!(" {text}")).unwrap_or_default();
    let mut lines = vec![format!("{}.{tolerance}", health.heading())];
    lines.extend(wrap(&summary(health), "", ""));
    lines.extend(members(&health.members, all));
    lines.extend(backup(health).iter().flat_map(|text| wrap(text, "", "  ")));
    lines.extend((!health.findings.is_empty()).then(String::new));
    for (i, finding) in health.findings.iter().enumerate() {
        let (text, left) = (self::finding(finding), health.findings.len() - i);
        if !all && i > 0 && lines.len() + text.len() + usize::from(left > 1) > LINES {
            lines.push(format!("{left} more; `orrery status --all` shows them."));
            break;
        }
        lines.extend(text);
    }
    lines.join("\n") + "\n"
}

fn summary(health: &Assessment) -> String {
    let parts = [
        health.cluster_id.as_ref().map(|id| format!("Cluster {id}, revision {}", health.revision)),
        health.write_region.as_ref().map(|region| format!("write region {region}")),
        health.read_mode.map(|mode| format!("read mode {mode}")),
        (!health.wanted.is_empty()).then(|| format!("wanted members {}", health.wanted.join(","))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn members(members: &[MemberRow], all: bool) -> Vec<String> {
    let mut shown: Vec<&MemberRow> = members.iter().collect();
    if !all && shown.len() > ROWS_MAX {
        shown.sort_by_key(|member| (member.role != "leader", member.state == "up"));
        shown.truncate(ROWS_MAX - 1);
    }
    let columns = std::array::from_fn(|i| match MemberRow::HEADINGS[i] {
        heading if i < TEXT_COLUMNS => Column::left(heading),
        heading => Column::right(heading),
    });
    let text = table(columns, shown.iter().map(|member| cells(member, all)));
    let mut lines: Vec<String> = [""].into_iter().chain(text.lines()).map(str::to_owned).collect();
    let hidden = members.len() - shown.len();
    lines.extend((hidden > 0).then(|| format!("{hidden} more; `orrery status --all` shows them.")));
    if members.is_empty() { Vec::new() } else { lines }
}

fn cells(member: &MemberRow, all: bool) -> [String; 10] {
    let mut cells = member.cells();
    let [name, zone, _, _, release, ..] = &mut cells;
    for (cell, width) in [(name, 16), (zone, 12), (release, 11)] {
        *cell = shorten(cell, if all { usize::MAX } else { width });
    }
    cells
}

/// Keeps the end of `text`, where the names of one cluster's members usually differ.
fn shorten(text: &str, width: usize) -> String {
    let text = orrery_values::escape(text);
    match text.chars().count().checked_sub(width) {
        Some(excess @ 1..) => format!("…{}", text.chars().skip(excess + 1).collect::<String>()),
        _ => text,
    }
}

fn backup(health: &Assessment) -> Option<String> {
    let (url, status) = health.backup.as_ref()?;
    let revision = status.shipped?.revision;
    let (behind, size) = (format_age(status.behind_ms / 1000), HumanBytes(status.checkpoint_bytes));
    Some(format!("Backup: revision {revision}, {behind} behind, {size} checkpoint, in {url}"))
}

fn finding(finding: &Finding) -> Vec<String> {
    let label = match finding.severity {
        Severity::Critical => "CRITICAL ",
        Severity::Warning => "WARNING  ",
        Severity::Note => "NOTE     ",
    };
    let indent = " ".repeat(label.len());
    [wrap(&finding.message, label, &indent), wrap(&finding.fix, &indent, &indent)].concat()
}

/// Breaks `text` at spaces, but not within a command in backquotes. Escapes control characters,
/// because members and their names come from the network.
fn wrap(text: &str, first: &str, indent: &str) -> Vec<String> {
    let (text, mut is_command) = (orrery_values::escape(text), false);
    let words = text.split(|c| {
        is_command ^= c == '`';
        c == ' ' && !is_command
    });
    let mut lines: Vec<String> = Vec::new();
    for word in words.filter(|word| !word.is_empty()) {
        match lines.last_mut() {
            None => lines.push(format!("{first}{word}")),
            Some(line) if line.chars().count() + word.chars().count() < COLUMNS => {
                line.extend([" ", word])
            }
            Some(_) => lines.push(format!("{indent}{word}")),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_diagnosis::Observation;

    #[test]
    fn large_cluster_fits_one_screen() {
        let mut health = Observation::default().assess();
        let member = |i: usize| MemberRow {
            name: format!("a-long-release-name-orrery-{i}"),
            region: "australiasoutheast".to_owned(),
            zone: "1".to_owned(),
            role: "witness",
            state: if i == 8 { "down" } else { "up" },
            release: Some("etcd 3.5.21".to_owned()),
            lag: Some(12_345),
            fsync_p99_seconds: Some(0.128),
            disk_free_bytes: Some(900 << 30),
            certificate_seconds_left: Some(-1),
            ..MemberRow::default()
        };
        health.members = (0..9).map(member).collect();
        let message = "word\x1b[2J ".repeat(20);
        health.findings = vec![Finding { message, ..health.findings[0].clone() }; 9];
        let screen = render(&health, false);
        assert!(screen.lines().count() <= LINES && !screen.contains('\x1b'), "{screen}");
        assert!(screen.lines().all(|line| line.chars().count() <= COLUMNS), "{screen}");
        assert!(
            screen.contains("orrery-8 ") && screen.ends_with("--all` shows them.\n"),
            "{screen}"
        );
        assert_eq!(render(&health, true).matches("CRITICAL").count(), 9);
    }
}
