//! The key history page, newest version first.

use std::time::{Duration, Instant};

use maud::{Markup, PreEscaped, Render, html};

use super::html::{self, LINES_BYTES_MAX, history_link};
use orrery_proto::{care::HistoryResponse, mvccpb::KeyValue};
use orrery_values::Tag;

/// Time after which the remaining versions are left to the next page, because rendering occupies a
/// thread that other requests need.
const RENDER_TIME_MAX: Duration = Duration::from_millis(500);

/// One page of a key's versions.
pub(super) struct Page {
    pub(super) history: HistoryResponse,
    /// The revision below which the page starts; 0 for the first page.
    pub(super) before: i64,
    /// The first version of the next page.
    pub(super) older: Option<KeyValue>,
}

/// Renders the page. Without versions it shows only the search form.
pub(super) fn page(key: &[u8], versions: Option<&Page>) -> Markup {
    let body = html! {
        section {
            h1 { "Key history" }
            (html::key_form("Key", "/registry/pods/default/web", key))
        }
        @if let Some(page) = versions { (sections(key, page)) }
    };
    html::page("History", &html! {}, &body)
}

/// Renders as many versions as fit, but at least one, and the footer.
fn sections(key: &[u8], page: &Page) -> Markup {
    let (start, mut markup, versions) = (Instant::now(), String::new(), &page.history.versions);
    for (i, version) in versions.iter().enumerate() {
        let next = versions.get(i + 1);
        let older = next.map_or(&page.older, |older| &older.kv);
        let section = html! {
            section {
                h2 { (html::text(version)) }
                @if let Some(kv) = &version.kv { (changes(older.as_ref(), kv)) }
            }
        };
        section.render_to(&mut markup);
        let is_full = markup.len() > LINES_BYTES_MAX || start.elapsed() > RENDER_TIME_MAX;
        if let Some(kv) = version.kv.as_ref().filter(|_| is_full && next.is_some()) {
            return html! { (PreEscaped(markup)) p { (older_link(key, kv)) } };
        }
    }
    html! { (PreEscaped(markup)) p { (footer(key, page)) } }
}

fn changes(older: Option<&KeyValue>, version: &KeyValue) -> Markup {
    let class = |tag| match tag {
        Tag::Removed => "bad",
        Tag::Added => "good",
        Tag::Unchanged | Tag::Position | Tag::Note => "faint",
    };
    let mut markup = String::new();
    for block in orrery_values::version_diff(older, version) {
        // Leaves room for the old and the new value.
        if markup.len() > 2 * LINES_BYTES_MAX {
            html! { div { (html::too_long()) } }.render_to(&mut markup);
            break;
        }
        let lines = html::lines(block.tag.margin(), &block.text);
        html! { div class=(class(block.tag)) { (lines) } }.render_to(&mut markup);
    }
    html! { code { (PreEscaped(markup)) } }
}

fn older_link(key: &[u8], oldest: &KeyValue) -> Markup {
    history_link(key, oldest.mod_revision, &html! { "Older versions" })
}

fn footer(key: &[u8], Page { history, before, older }: &Page) -> Markup {
    let oldest = history.versions.last().and_then(|version| version.kv.as_ref());
    let compact_rev = history.compact_revision;
    let command = html! { code { "orrery history --since" } };
    html! {
        @match oldest {
            Some(oldest) if older.is_some() => {
                (older_link(key, oldest))
            },
            Some(oldest) if oldest.version != 1 => {
                "Older versions are compacted. " (command) " reads them from a backup."
            },
            _ => {
                @if oldest.is_some() { "This is the first version." }
                @else if *before > 0 { "There is no version before revision " (before) "." }
                @else { "There is no such key." }
                @if compact_rev > 0 {
                    " If a key of this name was deleted before revision " (compact_rev) ", "
                    (command) " finds it in a backup."
                }
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::care::KeyVersion;

    #[test]
    fn invisible_characters_cannot_make_a_page_large() {
        let version = |version: u8| {
            let (value, version) = (vec![version; 1_500_000].into(), i64::from(version));
            let kv = KeyValue { value, version, mod_revision: version, ..KeyValue::default() };
            KeyVersion { kv: Some(kv), ..KeyVersion::default() }
        };
        let versions = vec![version(3), version(2), version(1)];
        let history = HistoryResponse { versions, ..HistoryResponse::default() };
        let markup = page(b"k", Some(&Page { history, before: 0, older: None })).into_string();
        assert!(markup.len() < 3 * LINES_BYTES_MAX, "{}", markup.len());
        for part in ["- <u>⟨U+0002⟩", "+ <u>⟨U+0003⟩", "too long", "before=3\">Older versions"]
        {
            assert!(markup.contains(part), "{part}");
        }
    }
}
