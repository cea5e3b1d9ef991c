//! Tests of listing keys by directory.

use super::Store;
use crate::mvcc::{DirectoryEntry, View};

/// `expected` has the value of the prefix itself, the entries, and the start of the next page.
#[track_caller]
fn check(prefix: &str, from: &'static str, limit: usize, expected: [&str; 3]) {
    let store = Store::parse("/a=1 /a/x=2 /a/y/z=3 /a0=4 /b/x=5 /c/x=6 -/b/x top=7");
    let view = View::new(store.storage.snapshot()).unwrap();
    let page = view.directory(prefix.as_bytes(), from.into(), limit).unwrap();
    let names = page.entries.iter().map(|entry| match entry {
        DirectoryEntry::Prefix(name) => &name[..],
        DirectoryEntry::Key(kv) => &kv.key[..],
    });
    let names = names.collect::<Vec<_>>().join(&b' ');
    let found = [&page.own.unwrap_or_default().value[..], &names, &page.next.unwrap_or_default()];
    assert_eq!(found.map(|bytes| str::from_utf8(bytes).unwrap().to_owned()), expected);
}

#[test]
fn lists_one_level_in_pages() {
    check("", "", 9, ["", "/ top", ""]);
    check("/", "", 9, ["", "/a /a/ /a0 /c/", ""]);
    check("/", "", 2, ["", "/a /a/", "/a0"]);
    check("/", "/a0", 2, ["", "/a0 /c/", ""]);
    check("/a", "", 9, ["1", "/a/ /a0", ""]);
    check("/a/", "", 9, ["", "/a/x /a/y/", ""]);
    check("/b/", "", 9, ["", "", ""]);
}
