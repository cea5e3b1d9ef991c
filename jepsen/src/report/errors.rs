//! Report section: client errors by frequency.

use std::{cmp::Reverse, collections::BTreeMap};

use orrery_plot::{
    Column,
    markup::{escape, grouped, shorten},
    table,
};

use crate::{
    history::{Call, History, Nanos, Outcome},
    stats::seconds,
};

/// Maximum number of rows. Rarer messages are only counted.
const MAX_ROWS: usize = 60;
/// Maximum length of a message.
const MAX_MESSAGE_CHARS: usize = 400;

struct ErrorStats {
    count: u64,
    first: Nanos,
    last: Nanos,
}

/// Whether the error is definite, its code, and its message.
type Error<'a> = (bool, &'a str, &'a str);

pub(super) fn write(html: &mut String, history: &History) {
    html.push_str("<section id=\"errors\"><h2>Errors</h2>\n");
    let mut errors: BTreeMap<Error<'_>, ErrorStats> = BTreeMap::new();
    let calls = history.calls.iter().filter_map(call_error);
    let ops = history.ops.iter().filter(|op| !op.error.is_empty());
    let ops = ops.map(|op| {
        let definite = op.kind == crate::history::Kind::Fail;
        ((definite, "", op.error.as_str()), op.ended)
    });
    // Ops repeat the errors of their calls, so use only one of the two.
    let all: Vec<_> = match history.calls.is_empty() {
        true => ops.collect(),
        false => calls.collect(),
    };
    for (error, at) in all {
        let stats = errors.entry(error).or_insert(ErrorStats { count: 0, first: at, last: at });
        stats.count += 1;
        stats.first = stats.first.min(at);
        stats.last = stats.last.max(at);
    }
    if errors.is_empty() {
        html.push_str("<p>No errors.</p></section>\n");
        return;
    }
    let mut all: Vec<_> = errors.iter().collect();
    all.sort_by_key(|(_, stats)| Reverse(stats.count));
    let mut rows: Vec<_> = all.iter().take(MAX_ROWS).map(|(error, s)| row(error, s)).collect();
    let rest: u64 = all.iter().skip(MAX_ROWS).map(|(_, stats)| stats.count).sum();
    if rest > 0 {
        let more = format!("{} other messages", all.len() - MAX_ROWS);
        let none = String::new;
        rows.push(vec![grouped(rest), none(), none(), more, none(), none()]);
    }
    let columns = [
        Column::Number("count"),
        Column::Text("effect"),
        Column::Text("code"),
        Column::Text("message"),
        Column::Number("first"),
        Column::Number("last"),
    ];
    table(html, &columns, &rows);
    html.push_str("</section>\n");
}

fn call_error(call: &Call) -> Option<(Error<'_>, Nanos)> {
    let (definite, failure) = match &call.outcome {
        Outcome::Ok(_) => return None,
        Outcome::Fail(failure) => (true, failure),
        Outcome::Info(failure) => (false, failure),
    };
    Some(((definite, &failure.code, &failure.message), call.ended))
}

fn row((definite, code, message): &Error<'_>, stats: &ErrorStats) -> Vec<String> {
    let at = |nanos| format!("{:.1} s", seconds(nanos));
    vec![
        grouped(stats.count),
        if *definite { "none" } else { "unknown" }.to_owned(),
        escape(code),
        escape(&shorten(message, MAX_MESSAGE_CHARS)),
        at(stats.first),
        at(stats.last),
    ]
}
