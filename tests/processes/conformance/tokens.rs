//! Script tokenizer. Words are bare, or quoted if they contain special characters.

use bytes::Bytes;

/// One word of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Word {
    pub text: Bytes,
    /// A quoted word is never an option.
    pub quoted: bool,
}

impl Word {
    /// Splits an unquoted word into an option name and the value after `=`.
    pub(crate) fn option(&self) -> Option<(&str, Option<&str>)> {
        let text = std::str::from_utf8(&self.text).ok().filter(|_| !self.quoted)?;
        Some(text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value))))
    }
}

/// Splits a line into words.
pub(crate) fn split(line: &str) -> Result<Vec<Word>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() {
        let (word, after) = match rest.strip_prefix('"') {
            Some(quoted) => unquote(quoted)?,
            None => {
                let end = rest.find(' ').unwrap_or(rest.len());
                let text = Bytes::copy_from_slice(&rest.as_bytes()[..end]);
                (Word { text, quoted: false }, &rest[end..])
            }
        };
        if !after.is_empty() && !after.starts_with(' ') {
            return Err(format!("expected a space before {after:?}"));
        }
        words.push(word);
        rest = after.trim_start();
    }
    Ok(words)
}

/// Parses up to the closing quote. Returns the word and the remaining input.
fn unquote(text: &str) -> Result<(Word, &str), String> {
    let mut bytes = Vec::new();
    let mut rest = text.char_indices();
    while let Some((i, char)) = rest.next() {
        match char {
            '"' => return Ok((Word { text: bytes.into(), quoted: true }, &text[i + 1..])),
            '\\' => match rest.next().map(|(_, escaped)| escaped) {
                Some('0') => bytes.push(0),
                Some('n') => bytes.push(b'\n'),
                Some('x') => {
                    let digits = text.get(i + 2..i + 4).unwrap_or_default();
                    bytes.push(u8::from_str_radix(digits, 16).map_err(|error| error.to_string())?);
                    rest.nth(1);
                }
                Some(same @ ('"' | '\\')) => bytes.push(same as u8),
                other => return Err(format!("invalid escape {other:?}")),
            },
            other => bytes.extend_from_slice(other.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    Err("unterminated quote".to_owned())
}

/// Formats `bytes` as a word, quoting and escaping as needed.
pub(crate) fn word(bytes: &[u8]) -> String {
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.:/-".contains(byte);
    if !bytes.is_empty() && bytes.iter().all(plain) {
        return String::from_utf8_lossy(bytes).into_owned();
    }
    let mut text = String::from("\"");
    for byte in bytes {
        match byte {
            b'"' => text.push_str("\\\""),
            b'\\' => text.push_str("\\\\"),
            b'\n' => text.push_str("\\n"),
            0 => text.push_str("\\0"),
            b' '..=b'~' => text.push(char::from(*byte)),
            other => text.push_str(&format!("\\x{other:02x}")),
        }
    }
    text + "\""
}

#[test]
fn arbitrary_bytes_round_trip() {
    for bytes in [&b""[..], b"a/b-1", b"a b", b"\"\\\n\0", b"\xff\xfe", b"x=1", "\u{e4}".as_bytes()]
    {
        let parsed = split(&word(bytes)).unwrap();
        assert_eq!(parsed.len(), 1);
        assert_eq!(parsed[0].text, bytes);
    }
    assert!(split("\"open").is_err());
    assert!(split("\"a\"b").is_err());
    assert!(split("\"\\q\"").is_err());
}
