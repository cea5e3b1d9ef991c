//! Integer and boolean parsing, hand-written to match Go's `flag` package exactly.

/// Go's message for a malformed value.
pub const SYNTAX: &str = "parse error";

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("{SYNTAX}")]
    Syntax,
    #[error("value out of range")]
    Range,
}

pub fn bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses an unsigned integer: decimal, or prefixed with `0x`, `0o`, `0b` or `0` (octal). `_` may
/// separate digits.
pub fn uint(text: &str) -> Result<u64, ParseError> {
    let (digits, radix) = match text.get(..2) {
        Some("0x" | "0X") => (&text[2..], 16),
        Some("0o" | "0O") => (&text[2..], 8),
        Some("0b" | "0B") => (&text[2..], 2),
        Some(_) if text.starts_with('0') => (&text[1..], 8),
        Some(_) | None => (text, 10),
    };
    let is_digit = |c: char| c.is_digit(radix);
    let bare = digits.replace('_', "");
    let valid_seps = !digits.ends_with('_') && !digits.contains("__") && !text.starts_with('_');
    if bare.is_empty() || !bare.chars().all(is_digit) || !valid_seps {
        return Err(ParseError::Syntax);
    }
    u64::from_str_radix(&bare, radix).map_err(|_| ParseError::Range)
}

pub fn int(text: &str) -> Result<i64, ParseError> {
    match text.strip_prefix('-') {
        Some(digits) => 0i64.checked_sub_unsigned(uint(digits)?).ok_or(ParseError::Range),
        None => {
            let digits = text.strip_prefix('+').unwrap_or(text);
            i64::try_from(uint(digits)?).map_err(|_| ParseError::Range)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_integers_like_go() {
        for (text, expected) in [
            ("0", Ok(0)),
            ("16", Ok(16)),
            ("0x10", Ok(16)),
            ("0b11", Ok(3)),
            ("0o17", Ok(15)),
            ("017", Ok(15)),
            ("1_000", Ok(1000)),
            ("18446744073709551615", Ok(u64::MAX)),
            ("18446744073709551616", Err(ParseError::Range)),
            ("", Err(ParseError::Syntax)),
            ("-1", Err(ParseError::Syntax)),
            ("+1", Err(ParseError::Syntax)),
            ("1__0", Err(ParseError::Syntax)),
            ("08", Err(ParseError::Syntax)),
            ("1.5", Err(ParseError::Syntax)),
        ] {
            assert_eq!(uint(text), expected, "{text:?}");
        }
        assert_eq!(int("-9223372036854775808"), Ok(i64::MIN));
        assert_eq!(int("-9223372036854775809"), Err(ParseError::Range));
        assert_eq!(int("+7"), Ok(7));
    }
}
