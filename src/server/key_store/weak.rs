//! Recognizes lines of a key file that are evidently not secrets. Anything else, including a
//! passphrase, is accepted.

/// A longer line between dashes may hold a whole key whose line breaks were removed.
const HEADER_BYTES_MAX: usize = 64;

const PREFIXES: [(&[&str], &str); 3] = [
    (&["ssh-rsa ", "ssh-ed25519 ", "ssh-dss ", "ecdsa-sha2-"], "a public key"),
    (
        &["PuTTY-User-Key-File", "Private-Key: (", "untrusted comment:", "<?xml ", "<!DOCTYPE "],
        "a file header",
    ),
    (&["apiVersion: ", "kind: ", "$ANSIBLE_VAULT;", "version https://git-lfs"], "a file header"),
];

const PLACEHOLDERS: [(&str, &str); 3] = [("${", "}"), ("$(", ")"), ("{{", "}}")];

/// Returns what `line` is, such as "a PEM header", if anyone could know it.
pub(super) fn describe(line: &str) -> Option<&'static str> {
    let is_between = |(start, end)| line.starts_with(start) && line.ends_with(end);
    if is_between(("----", "----")) && line.len() <= HEADER_BYTES_MAX {
        Some("a PEM header")
    } else if PLACEHOLDERS.into_iter().any(is_between) {
        Some("an unexpanded placeholder")
    } else if line.len() > 1 && line.chars().all(|c| line.starts_with(c)) {
        Some("one repeated character")
    } else {
        let matches = |prefixes: &[&str]| prefixes.iter().any(|prefix| line.starts_with(prefix));
        PREFIXES.into_iter().find_map(|(prefixes, kind)| matches(prefixes).then_some(kind))
    }
}
