//! The frame of the pages, and texts made safe for them.

/// `refresh` is in seconds.
pub(super) fn page(title: &str, refresh: Option<u32>, body: &str) -> String {
    let refresh = refresh.map(|secs| format!(r#"<meta http-equiv="refresh" content="{secs}">"#));
    format!(
        r#"<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">{}
<link rel="icon" href="data:,"><title>{} · Orrery</title><style>{}</style>{body}</html>"#,
        refresh.unwrap_or_default(),
        escaped(title),
        include_str!("style.css")
    )
}

pub(super) fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// To the history of a key before a revision; 0 for all of it.
pub(super) fn key_link(key: &[u8], before: i64, text: &str) -> String {
    let key: String = key.iter().map(|byte| format!("%{byte:02X}")).collect();
    format!(r#"<a href="/ui/history?key={key}&amp;before={before}">{}</a>"#, escaped(text))
}

/// A card with rows of HTML, under headings unless these are empty; `none` is said without rows.
pub(super) fn card<const COLUMNS: usize>(
    (title, none): (&str, &str),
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
        format!("<p>{none}</p>")
    } else {
        format!("<table>{head}{rows}</table>")
    };
    format!("<section><h2>{title}</h2>{content}</section>")
}
