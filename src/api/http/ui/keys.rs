//! The key browser: the entries under a prefix, and the decoded value of the key that equals it.

use indicatif::HumanBytes;

use super::html::{self, card, encode, escape, key_link};
use base::{kubernetes, proto::mvccpb::KeyValue};
use store::mvcc::{Directory, DirectoryEntry};

/// Entries per page.
pub(super) const ENTRIES_MAX: usize = 200;

pub(super) fn page(prefix: &[u8], directory: &Directory) -> String {
    let mut body = format!(
        r#"{}<section><h1>Keys</h1><form><input name="prefix" value="{}" aria-label="Prefix"
placeholder="/registry/pods/" autocapitalize="off"><button>Show</button></form><p>{}</p></section>"#,
        html::header(""),
        escape(&String::from_utf8_lossy(prefix)),
        breadcrumbs(prefix),
    );
    body.extend(directory.own.as_ref().map(value));
    // Names are shown from the last separator on.
    let start = prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
    let rows = directory.entries.iter().map(|entry| match entry {
        DirectoryEntry::Prefix(path) => [link(path, &path[start..]), String::new(), String::new()],
        DirectoryEntry::Key(kv) => {
            [link(&kv.key, &kv.key[start..]), kv.mod_revision.to_string(), kv.version.to_string()]
        }
    });
    if directory.own.is_none() || !directory.entries.is_empty() {
        body +=
            &card(("Entries", "No key has this prefix."), ["name", "revision", "version"], rows);
    }
    if let Some(next) = &directory.next {
        let (prefix, next) = (encode(prefix), encode(next));
        body +=
            &format!(r#"<p><a href="/ui/keys?prefix={prefix}&amp;from={next}">Next page</a></p>"#);
    }
    html::page("Keys", None, &body)
}

fn link(prefix: &[u8], text: &[u8]) -> String {
    format!(
        r#"<a href="/ui/keys?prefix={}">{}</a>"#,
        encode(prefix),
        escape(&kubernetes::key(text))
    )
}

fn breadcrumbs(prefix: &[u8]) -> String {
    let (mut links, mut end) = (vec![link(b"", b"All keys")], 0);
    for part in prefix.split_inclusive(|byte| *byte == b'/') {
        end += part.len();
        links.push(link(&prefix[..end], part));
    }
    links.join(" › ")
}

fn value(kv: &KeyValue) -> String {
    let fields = kubernetes::fields(&kv.key, &kv.value);
    let lines = fields.iter().map(|field| kubernetes::whole_field("", field));
    let lines: String = lines.map(|line| format!("<div>{}</div>", escape(&line))).collect();
    let lease = if kv.lease == 0 { String::new() } else { format!(", lease {:x}", kv.lease) };
    format!(
        "<section><h2>Value</h2><small>{}, version {}, created at revision {}, changed at {}{lease}. \
         {}</small><code>{lines}</code></section>",
        HumanBytes(kv.value.len() as u64),
        kv.version,
        kv.create_revision,
        kv.mod_revision,
        key_link(&kv.key, 0, "History"),
    )
}
