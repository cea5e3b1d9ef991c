//! Makes every character of a key or value visible, so that different ones look different.

use std::fmt::{self, Write};

/// Opens the name of an invisible character. In a value it is itself shown by name.
const NAME_START: char = '⟨';

/// A part of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Span<'a> {
    Text(&'a str),
    /// Tabs, or the spaces at the end of the line.
    Blank(&'a str),
    Invisible(char),
}

/// Shows blanks and invisible characters by name, such as `⟨TAB⟩` or `⟨U+200B⟩`. Backslash escapes
/// could not be told from the backslashes of the text.
impl fmt::Display for Span<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut name = |c| match c {
            ' ' => f.write_str("⟨SP⟩"),
            '\t' => f.write_str("⟨TAB⟩"),
            '\r' => f.write_str("⟨CR⟩"),
            _ => write!(f, "⟨U+{:04X}⟩", u32::from(c)),
        };
        match *self {
            Span::Text(text) => f.write_str(text),
            Span::Blank(blanks) => blanks.chars().try_for_each(name),
            Span::Invisible(c) => name(c),
        }
    }
}

/// Divides a line into what can be shown as it is, and what must be marked.
pub fn spans(line: &str) -> impl Iterator<Item = Span<'_>> {
    let (mut rest, trailing) = line.split_at(line.trim_end_matches(' ').len());
    let is_marked = |c| c == NAME_START || is_invisible(c);
    let spans = std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let end = |found: Option<usize>| found.unwrap_or(rest.len());
        let (span, length) = if first == '\t' {
            let length = end(rest.find(|c| c != '\t'));
            (Span::Blank(&rest[..length]), length)
        } else if is_marked(first) {
            (Span::Invisible(first), first.len_utf8())
        } else {
            let length = end(rest.find(is_marked));
            (Span::Text(&rest[..length]), length)
        };
        rest = &rest[length..];
        Some(span)
    });
    spans.chain((!trailing.is_empty()).then_some(Span::Blank(trailing)))
}

/// Returns whether `c` is anything but a printable character or the ordinary space.
pub fn is_invisible(c: char) -> bool {
    match c {
        ' '..='~' => false,
        '\0'..='\u{9f}' => true,
        // Letters, marks and symbols without a glyph: fillers and variation selectors.
        '\u{34f}'
        | '\u{115f}'..='\u{1160}'
        | '\u{17b4}'..='\u{17b5}'
        | '\u{180b}'..='\u{180f}'
        | '\u{2800}'
        | '\u{3164}'
        | '\u{fe00}'..='\u{fe0f}'
        | '\u{ffa0}'
        | '\u{e0100}'..='\u{e01ef}' => true,
        // After its first character, `escape_debug` escapes exactly what is not printable.
        _ => String::from_iter([' ', c]).escape_debug().nth(1) != Some(c),
    }
}

/// Formats a key for people: as it is, or in quotes and with backslash escapes if it is empty or
/// has anything invisible, including a space. [`unquote`] is the inverse.
pub fn quote(key: &[u8]) -> String {
    if let Ok(text) = str::from_utf8(key)
        && !(text.is_empty() || text.starts_with('"') || text.contains(' '))
        && !text.contains(is_invisible)
    {
        return text.to_owned();
    }
    let mut quoted = String::from('"');
    for chunk in key.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' | '\n' | '\r' | '\t' => quoted.extend(c.escape_default()),
                _ if is_invisible(c) => quoted.extend(c.escape_unicode()),
                _ => quoted.push(c),
            }
        }
        let _ = write!(quoted, "{}", chunk.invalid().escape_ascii());
    }
    quoted + "\""
}

/// Reads a key in the form of [`quote`]. Any other input is the key itself.
pub fn unquote(input: &[u8]) -> Vec<u8> {
    let parse = || {
        let mut rest = str::from_utf8(input).ok()?.strip_prefix('"')?.strip_suffix('"')?;
        let mut key = Vec::new();
        while let Some((plain, escaped)) = rest.split_once('\\') {
            key.extend(plain.bytes());
            let (letter, after) = escaped.split_at_checked(1)?;
            rest = after;
            match letter {
                "\"" | "\\" => key.extend(letter.bytes()),
                "n" => key.push(b'\n'),
                "r" => key.push(b'\r'),
                "t" => key.push(b'\t'),
                "x" => {
                    key.push(u8::from_str_radix(after.get(..2)?, 16).ok()?);
                    rest = &after[2..];
                }
                "u" => {
                    let digits;
                    (digits, rest) = after.strip_prefix('{')?.split_once('}')?;
                    let c = char::from_u32(u32::from_str_radix(digits, 16).ok()?)?;
                    key.extend(c.to_string().bytes());
                }
                _ => return None,
            }
        }
        key.extend(rest.bytes());
        Some(key)
    };
    parse().unwrap_or_else(|| input.to_vec())
}

/// Formats a key as one line for JSON output and the audit log. Distinct keys differ.
pub fn key(key: &[u8]) -> String {
    str::from_utf8(key)
        .map_or_else(|_| key.escape_ascii().to_string(), |text| escape(&text.replace('\\', r"\\")))
}

/// Escapes control characters, and those that are invisible or change the direction of text. The
/// set is fixed, because members of all releases must write the same audit log.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\u{ad}'
            | '\u{61c}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{feff}' => escaped.extend(c.escape_unicode()),
            _ if c.is_control() => escaped.extend(c.escape_debug()),
            _ => escaped.push(c),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn shown(line: &str) -> String {
        spans(line).map(|span| span.to_string()).collect()
    }

    #[test]
    fn names_only_what_cannot_be_seen() {
        assert_eq!(shown(r#" C:\temp "é" कि 😀"#), r#" C:\temp "é" कि 😀"#);
        assert_eq!(shown("C:\temp \r"), "C:⟨TAB⟩emp ⟨CR⟩");
        assert_eq!(shown("a\u{a0}\u{202e}\x1b  "), "a⟨U+00A0⟩⟨U+202E⟩⟨U+001B⟩⟨SP⟩⟨SP⟩");
        assert_eq!(shown("⟨TAB⟩"), "⟨U+27E8⟩TAB⟩");
    }

    #[test]
    fn quotes_only_keys_that_need_it() {
        assert_eq!(quote(br"/a\b/c"), r"/a\b/c");
        assert_eq!(quote(b" "), r#"" ""#);
        assert_eq!(quote(b"a\\\n\xff\xc2\xa0"), r#""a\\\n\xff\u{a0}""#);
        assert_eq!(unquote(br#""a\q""#), br#""a\q""#);
    }

    proptest! {
        #[test]
        fn a_shown_key_can_be_entered_again(
            text in r#"(["\\ nxu{}0\n\t]|\PC|\pC){0,8}"#,
            bytes in prop::collection::vec(any::<u8>(), 0..3),
        ) {
            let key = [text.as_bytes(), &bytes].concat();
            prop_assert!(!quote(&key).contains(is_invisible));
            prop_assert_eq!(unquote(quote(&key).as_bytes()), key);
        }
    }
}
