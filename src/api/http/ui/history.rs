//! The key history page, newest version first.

use super::html::{self, escape, key_link};
use base::{
    kubernetes,
    proto::care::{HistoryResponse, KeyVersion},
};

/// Renders the page. Without a history it shows only the search form.
pub(super) fn page(key: &[u8], history: Option<&HistoryResponse>) -> String {
    let mut body = format!(
        r#"{}<section><h1>Key history</h1>
<form><input name="key" value="{}" aria-label="Key" placeholder="/registry/pods/default/web"
autocapitalize="off" required><button>Show</button></form></section>"#,
        html::header(""),
        escape(&String::from_utf8_lossy(key))
    );
    if let Some(history) = history {
        for (i, version) in history.versions.iter().enumerate() {
            let changes = changes(version, history.versions.get(i + 1));
            let version = escape(&version.to_string());
            body += &format!("<section><h2>{version}</h2><code>{changes}</code></section>");
        }
        body += &format!("<p>{}</p>", footer(key, history));
    }
    html::page("History", None, &body)
}

fn changes(version: &KeyVersion, prev: Option<&KeyVersion>) -> String {
    let fields = |version: &KeyVersion| {
        let kv = version.kv.as_ref().filter(|kv| kv.version > 0)?;
        Some(kubernetes::fields(&kv.key, &kv.value))
    };
    let Some(current) = fields(version) else { return String::new() };
    let blocks = kubernetes::whole_diff(&prev.and_then(fields).unwrap_or_default(), &current);
    if blocks.is_empty() {
        return "<small>No visible field has changed.</small>".to_owned();
    }
    let render = |block: String| {
        let class = match block.chars().next() {
            Some('-') => "bad",
            Some('+') => "good",
            _ => "faint",
        };
        format!(r#"<div class="{class}">{}</div>"#, escape(&block))
    };
    blocks.into_iter().map(render).collect()
}

fn footer(key: &[u8], history: &HistoryResponse) -> String {
    let oldest = history.versions.last().and_then(|v| v.kv.as_ref()).map(|kv| kv.mod_revision);
    match (oldest, history.compact_revision) {
        (Some(rev), compact_rev) if rev > compact_rev => key_link(key, rev, "Older versions"),
        (_, 0) => "There are no more versions.".to_owned(),
        (_, compact_rev) => format!(
            "Versions before revision {compact_rev} are compacted. <code>orrery history --since</code> \
             reads them from a backup."
        ),
    }
}
