//! HTML layout and escaping helpers.

/// Wraps `body` in the page layout. `refresh` is the auto-reload interval in seconds.
pub(super) fn page(title: &str, refresh: Option<u32>, body: &str) -> String {
    let refresh = refresh.map(|secs| format!(r#"<meta http-equiv="refresh" content="{secs}">"#));
    format!(
        r#"<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">{}
<link rel="icon" href="data:,"><title>{} · Orrery</title><style>{}</style>{body}</html>"#,
        refresh.unwrap_or_default(),
        escape(title),
        include_str!("style.css")
    )
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// Links to the history of `key` before revision `before`, or to all of it if `before` is 0.
pub(super) fn key_link(key: &[u8], before: i64, text: &str) -> String {
    format!(r#"<a href="/ui/history?key={}&amp;before={before}">{}</a>"#, encode(key), escape(text))
}

/// Encodes a key as the value of a query parameter.
pub(super) fn encode(key: &[u8]) -> String {
    key.iter().map(|byte| format!("%{byte:02X}")).collect()
}

/// Renders the navigation. `note` is HTML.
pub(super) fn header(note: &str) -> String {
    format!(
        r#"<header><a href="/ui">Orrery</a><span>{note}</span><nav><a href="/ui">Overview</a>
<a href="/ui/keys">Keys</a> <a href="/ui/history">Key history</a></nav></header>"#
    )
}

/// Escapes `text`, and marks the parts in backquotes as code.
pub(super) fn with_code(text: &str) -> String {
    let part = |(i, part)| {
        if i % 2 == 1 { format!("<code>{}</code>", escape(part)) } else { escape(part) }
    };
    text.split('`').enumerate().map(part).collect()
}

/// Renders a card with a table of HTML cells. The header row is omitted if all headings are empty.
/// `placeholder` is shown if there are no rows.
pub(super) fn card<const COLUMNS: usize>(
    (title, placeholder): (&str, &str),
    headings: [&str; COLUMNS],
    rows: impl IntoIterator<Item = [String; COLUMNS]>,
) -> String {
    let rows: String =
        rows.into_iter().map(|row| format!("<tr><td>{}", row.join("<td>"))).collect();
    let head = if headings.concat().is_empty() {
        String::new()
    } else {
        format!("<tr><th>{}", headings.join("<th>"))
    };
    let content = if rows.is_empty() {
        format!("<p>{placeholder}</p>")
    } else {
        format!("<table>{head}{rows}</table>")
    };
    format!("<section><h2>{title}</h2>{content}</section>")
}
