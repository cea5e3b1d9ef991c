//! The key history page, newest version first.

use super::html::{self, escaped, key_link};
use base::{
    kubernetes,
    proto::care::{HistoryResponse, KeyVersion},
};

/// Maximum number of changed fields shown per version.
const LINES_MAX: usize = 200;

/// Renders the page. Without a history it shows only the search form.
pub(super) fn page(key: &[u8], found: Option<&HistoryResponse>) -> String {
    let mut body = format!(
        r#"<header><a href="/ui">Orrery</a></header><section><h1>The history of a key</h1>
<form><input name="key" value="{}" aria-label="Key" placeholder="/registry/pods/default/web"
autocapitalize="off" required><button>Show</button></form></section>"#,
        escaped(&String::from_utf8_lossy(key))
    );
    if let Some(found) = found {
        for (at, version) in found.versions.iter().enumerate() {
            let changes = changes(version, found.versions.get(at + 1));
            body += &format!("<section><h2>{version}</h2><code>{changes}</code></section>");
        }
        body += &format!("<p>{}</p>", end(key, found));
    }
    html::page("History", None, &body)
}

fn changes(version: &KeyVersion, before: Option<&KeyVersion>) -> String {
    let fields = |version: &KeyVersion| {
        let kv = version.kv.as_ref().filter(|kv| kv.version > 0)?;
        Some(kubernetes::fields(&kv.key, &kv.value))
    };
    let Some(now) = fields(version) else { return String::new() };
    let lines = kubernetes::difference(&before.and_then(fields).unwrap_or_default(), &now);
    let shown = lines.iter().take(LINES_MAX).map(|line| {
        let class = if line.starts_with('-') { "bad" } else { "good" };
        format!(r#"<div class="{class}">{}</div>"#, escaped(line))
    });
    shown.chain((lines.len() > LINES_MAX).then(|| "<div>…</div>".to_owned())).collect()
}

fn end(key: &[u8], found: &HistoryResponse) -> String {
    let oldest = found.versions.last().and_then(|it| it.kv.as_ref()).map(|kv| kv.mod_revision);
    match (oldest, found.compact_revision) {
        (Some(oldest), floor) if oldest > floor => key_link(key, oldest, "Older versions"),
        (_, 0) => "There are no more versions.".to_owned(),
        (_, floor) => format!(
            "Versions before revision {floor} are compacted. <code>orrery history --since</code> \
             reads them from a backup."
        ),
    }
}
