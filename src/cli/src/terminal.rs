//! Keeps names, keys and error texts from acting as control sequences in a terminal.
//!
//! All output of the tools passes through [`escape`]: standard output in [`print`](super::print),
//! and standard error in this crate's `eprint!` and `eprintln!`. The crates of the tools import
//! these with `#[macro_use]`, which replaces the standard macros in all their modules.

use std::{
    borrow::Cow,
    fmt::{Arguments, Write as _},
    io::Write as _,
};

use orrery_values::is_invisible;

/// Like [`std::eprint!`], but [escapes](escape) the text, and ignores a closed stderr.
#[macro_export]
macro_rules! eprint {
    ($($arguments:tt)*) => {
        $crate::terminal::print_error(format_args!($($arguments)*))
    };
}

/// Like [`std::eprintln!`], but [escapes](escape) the text, and ignores a closed stderr.
#[macro_export]
macro_rules! eprintln {
    ($($arguments:tt)*) => {
        $crate::terminal::print_error(format_args!("{}\n", format_args!($($arguments)*)))
    };
}

/// Escapes all but printable characters, newlines and tabs. It uses JSON's notation, so JSON output
/// stays valid and keeps its meaning.
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_if(text, |c| c != '\n' && c != '\t' && is_invisible(c))
}

/// Like [`escape`], for a text that must stay within its line and column.
pub fn escape_line(text: &str) -> Cow<'_, str> {
    escape_if(text, is_invisible)
}

/// Implements the macros.
#[doc(hidden)]
pub fn print_error(text: Arguments<'_>) {
    let _ = std::io::stderr().write_all(escape(&text.to_string()).as_bytes());
}

fn escape_if(text: &str, is_escaped: fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_escaped(c) {
            for unit in c.encode_utf16(&mut [0; 2]) {
                let _ = write!(escaped, "\\u{unit:04x}");
            }
        } else {
            escaped.push(c);
        }
    }
    escaped.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn escapes_control_sequences_but_not_layout() {
        assert_eq!(escape("é\t\x1b[2J\r\u{9b}\u{202e}\n"), "é\t\\u001b[2J\\u000d\\u009b\\u202e\n");
    }

    proptest! {
        #[test]
        fn json_keeps_its_meaning(text in r"(\\|\pC|\PC){0,8}") {
            let json = serde_json::json!({ "name": text });
            let printed = escape(&format!("{json:#}")).into_owned();
            prop_assert_eq!(serde_json::from_str::<serde_json::Value>(&printed).unwrap(), json);
        }
    }
}
