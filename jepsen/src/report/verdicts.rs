//! Report section: checker verdicts and their evidence.

use std::fmt::Write as _;

use orrery_plot::{
    Column,
    markup::{escape, grouped},
    table,
};

use crate::check::{CheckResult, Verdict};

/// Returns the verdict's name, which is also its CSS class.
pub(crate) fn label(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::Valid => "valid",
        Verdict::Unknown(_) => "unknown",
        Verdict::Violated(_) => "violated",
    }
}

/// Returns the evidence for a violation, or the reason for an unknown verdict.
pub(crate) fn reason(verdict: &Verdict) -> Option<&str> {
    match verdict {
        Verdict::Valid => None,
        Verdict::Unknown(reason) | Verdict::Violated(reason) => Some(reason),
    }
}

pub(crate) fn tag(verdict: &Verdict) -> String {
    let label = label(verdict);
    format!("<span class=\"tag {label}\">{label}</span>")
}

/// Renders the evidence first, as it matters most after a violation, then the table.
pub(super) fn write(html: &mut String, results: &[CheckResult]) {
    html.push_str("<section id=\"checkers\"><h2>Checkers</h2>\n");
    let mut sorted: Vec<_> = results.iter().collect();
    sorted.sort_by_key(|result| match result.verdict {
        Verdict::Violated(_) => 0,
        Verdict::Unknown(_) => 1,
        Verdict::Valid => 2,
    });
    for result in &sorted {
        if let Some(reason) = reason(&result.verdict) {
            let _ = write!(
                html,
                "<h3>{} {}</h3>\n<pre>{}</pre>\n",
                tag(&result.verdict),
                escape(&result.name),
                escape(reason)
            );
        }
    }
    let rows: Vec<_> = sorted.iter().map(|result| row(result)).collect();
    let columns = [
        Column::Text("checker"),
        Column::Text("verdict"),
        Column::Number("checked"),
        Column::Text("measured"),
    ];
    table(html, &columns, &rows);
    html.push_str("</section>\n");
}

fn row(result: &CheckResult) -> Vec<String> {
    let mut notes = String::new();
    if !result.notes.is_empty() {
        notes.push_str("<ul>");
        for note in &result.notes {
            let _ = write!(notes, "<li>{}</li>", escape(note));
        }
        notes.push_str("</ul>");
    }
    let count = match result.checked {
        0 => "<span class=\"unknown\">nothing</span>".to_owned(),
        checked => grouped(checked),
    };
    vec![escape(&result.name), tag(&result.verdict), count, notes]
}
