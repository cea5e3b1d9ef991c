//! The key browser: the entries under a prefix, and the value of the key that equals it.

use indicatif::HumanBytes;
use maud::{Markup, html};

use super::html::{self, card, encode, history_link, text};
use orrery_proto::mvccpb::KeyValue;
use orrery_tables::mvcc::{Directory, DirectoryEntry};

/// Entries per page.
pub(super) const ENTRIES_MAX: usize = 200;

/// Linked levels of the prefix. Each link repeats all levels above it.
const BREADCRUMBS_MAX: usize = 12;

pub(super) fn page(prefix: &[u8], directory: &Directory) -> Markup {
    // Names are shown from the last separator on.
    let start = prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
    let rows = directory.entries.iter().map(|entry| match entry {
        DirectoryEntry::Prefix(path) => [link(path, start), html! {}, html! {}],
        DirectoryEntry::Key(kv) => [link(&kv.key, start), text(kv.mod_revision), text(kv.version)],
    });
    let body = html! {
        section {
            h1 { "Keys" }
            (html::key_form("Prefix", "/registry/pods/", prefix))
            p { (breadcrumbs(prefix)) }
        }
        @if let Some(kv) = &directory.own { (value(kv)) }
        @if directory.own.is_none() || !directory.entries.is_empty() {
            (card(("Entries", "No key has this prefix."), ["name", "revision", "version"], rows))
        }
        @if let Some(next) = &directory.next {
            p {
                a href={ "/ui/keys?prefix=" (encode(prefix)) "&from=" (encode(next)) } {
                    "Next page"
                }
            }
        }
    };
    html::page("Keys", &html! {}, &body)
}

/// Links to `prefix`, and shows it from `start` on.
fn link(prefix: &[u8], start: usize) -> Markup {
    html! { a href={ "/ui/keys?prefix=" (encode(prefix)) } { (html::key(&prefix[start..])) } }
}

fn breadcrumbs(prefix: &[u8]) -> Markup {
    let (mut links, mut end) = (Vec::new(), prefix.len());
    for level in prefix.split_inclusive(|byte| *byte == b'/').rev().take(BREADCRUMBS_MAX) {
        links.push(link(&prefix[..end], end - level.len()));
        end -= level.len();
    }
    links.extend((end > 0).then(|| link(&prefix[..end], 0)));
    html! {
        a href="/ui/keys" { "All keys" }
        @for link in links.iter().rev() { " › " (link) }
    }
}

fn value(kv: &KeyValue) -> Markup {
    html! {
        section {
            h2 { "Value" }
            small {
                (HumanBytes(kv.value.len() as u64)) ", version " (kv.version)
                ", created at revision " (kv.create_revision) ", changed at " (kv.mod_revision)
                @if kv.lease != 0 { ", lease " (format!("{:x}", kv.lease)) }
                ". " (history_link(&kv.key, 0, &html! { "History" }))
            }
            code { div { (html::lines("", &orrery_values::value(&kv.key, &kv.value))) } }
        }
    }
}
