//! Recognizes lines of a key file that are evidently not secrets. Anything else, including a
//! passphrase, is accepted.

use std::path::Path;

use zeroize::Zeroizing;

/// A longer line between dashes may hold a whole key whose line breaks were removed.
const HEADER_BYTES_MAX: usize = 64;

/// `-----BEGIN` in base64, and the width at which `base64` wraps.
const BASE64_HEADER: &str = "LS0tLS1CRUdJT";
const BASE64_LINE_BYTES: usize = 76;

const PREFIXES: [(&[&str], &str); 3] = [
    (&["ssh-rsa ", "ssh-ed25519 ", "ssh-dss ", "ecdsa-sha2-"], "a public key"),
    (
        &["PuTTY-User-Key-File", "Private-Key: (", "untrusted comment:", "<?xml ", "<!DOCTYPE "],
        "a file header",
    ),
    (&["apiVersion: ", "kind: ", "$ANSIBLE_VAULT;", "version https://git-lfs"], "a file header"),
];

const PLACEHOLDERS: [(&str, &str); 4] = [("${", "}"), ("<path:", ">"), ("$(", ")"), ("{{", "}}")];

/// Returns what `line` is, such as "a PEM header", if anyone could know it.
pub(super) fn describe(line: &str) -> Option<&'static str> {
    let line = line.trim_matches(['"', '\'']);
    let is_variable = |name: &str| name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    let is_between = |(start, end)| line.starts_with(start) && line.ends_with(end);
    if is_between(("----", "----")) && line.len() <= HEADER_BYTES_MAX {
        Some("a PEM header")
    } else if line.starts_with(BASE64_HEADER) && line.len() <= BASE64_LINE_BYTES {
        Some("a PEM header in base64")
    } else if PLACEHOLDERS.into_iter().any(is_between)
        || line.strip_prefix('$').is_some_and(is_variable)
    {
        Some("an unexpanded placeholder")
    } else if line.len() > 1 && line.trim_end_matches('=').chars().all(|c| line.starts_with(c)) {
        Some("one repeated character")
    } else {
        let matches = |prefixes: &[&str]| prefixes.iter().any(|prefix| line.starts_with(prefix));
        PREFIXES.into_iter().find_map(|(prefixes, kind)| matches(prefixes).then_some(kind))
    }
}

/// Returns what the file is, if all of it is one line that anyone could know.
pub fn describe_file(path: &Path) -> Option<&'static str> {
    let text = Zeroizing::new(base::small_file::read_text(path).ok()?);
    Some(text.trim()).filter(|text| !text.contains('\n')).and_then(describe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_further_lines_may_hold_a_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, is_weak) in [("${BACKUP_KEY}\n", true), ("kind: Key\nkey: 4f1c", false)] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(describe_file(file.path()).is_some(), is_weak, "{text}");
        }
    }

    #[test]
    fn recognizes_quoted_and_base64_forms() {
        let header = "LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0t";
        for line in [header, "\"${KEY}\"", "$MASTER_KEY", "<path:a#b>", "AAAAAAA="] {
            assert!(describe(line).is_some(), "{line}");
        }
        for line in [&header.repeat(4), "$2b$10$abcdefghijklmnopqrstuv", "'twas a long passphrase"]
        {
            assert_eq!(describe(line), None, "{line}");
        }
    }
}
