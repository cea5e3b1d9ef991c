//! Quoting for the commands that advice and hints print, which operators paste into a shell.

use std::{ffi::OsStr, fmt::Write as _, os::unix::ffi::OsStrExt};

/// How a part of a word is written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Quotes {
    Single,
    Double,
    /// `$'…'` with octal escapes.
    Escapes,
}

/// Returns `word` as one word of a POSIX shell, unchanged if it needs no quotes.
///
/// The result has only visible characters and spaces, and no backquote. It therefore stays intact
/// when the output is escaped for a terminal, and within the backquotes that delimit a command in
/// advice. Quoting libraries leave such characters as they are.
pub fn quote(word: impl AsRef<OsStr>) -> String {
    let bytes = word.as_ref().as_bytes();
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"%+,-./:=@_".contains(byte);
    match bytes {
        [] => return "''".to_owned(),
        // zsh expands a leading equals sign.
        [first, ..] if *first != b'=' && bytes.iter().all(is_plain) => {
            return String::from_utf8_lossy(bytes).into_owned();
        }
        _ => (),
    }
    let mut parts: Vec<(Quotes, String)> = Vec::new();
    for chunk in bytes.utf8_chunks() {
        parts.extend(chunk.valid().chars().map(|c| match c {
            '\'' => (Quotes::Double, c.to_string()),
            _ if is_literal(c) => (Quotes::Single, c.to_string()),
            _ => (Quotes::Escapes, octal(c.to_string().as_bytes())),
        }));
        parts.extend(chunk.invalid().iter().map(|byte| (Quotes::Escapes, octal(&[*byte]))));
    }
    let enclose = |run: &[(Quotes, String)]| {
        let text = String::from_iter(run.iter().map(|(_, text)| text.as_str()));
        match run[0].0 {
            Quotes::Single => format!("'{text}'"),
            Quotes::Double => format!("\"{text}\""),
            Quotes::Escapes => format!("$'{text}'"),
        }
    };
    parts.chunk_by(|a, b| a.0 == b.0).map(enclose).collect()
}

/// A backslash is not literal, because fish interprets it within single quotes.
fn is_literal(c: char) -> bool {
    (c == ' ' || c.is_ascii_graphic() || c.is_alphanumeric()) && !['`', '\\'].contains(&c)
}

fn octal(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "\\{byte:03o}");
        text
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn quotes_only_where_needed() {
        for (word, expected) in [
            ("m1,m2", "m1,m2"),
            ("/var/lib/m1.orrery", "/var/lib/m1.orrery"),
            ("", "''"),
            ("=ls", "'=ls'"),
            ("Zürich 1;>x", "'Zürich 1;>x'"),
            ("it's", r#"'it'"'"'s'"#),
            ("a`\n", r"'a'$'\140\012'"),
        ] {
            assert_eq!(quote(word), expected);
        }
    }

    #[test]
    fn shell_reads_every_word_back() {
        let mut words = Vec::from_iter((1..=u8::MAX).flat_map(|b| [vec![b], vec![b'a', b, b'7']]));
        let others = ["$(echo x)", "`echo x`", "'\\''", "a{b,c}", "\u{202e}é\u{9b}", "a  b"];
        words.extend(others.map(Vec::from));
        let quoted = Vec::from_iter(words.iter().map(|word| quote(OsStr::from_bytes(word))));
        let line = quoted.join(" ");
        assert!(!line.contains(|c: char| c == '`' || c == '\u{202e}' || c.is_control()));
        let script = format!("printf '%s\\0' {line}");
        let output = Command::new("bash").args(["-c", &script]).output().unwrap();
        let read = output.stdout.strip_suffix(b"\0").unwrap().split(|byte| *byte == 0);
        assert_eq!(Vec::from_iter(read), words);
    }
}
