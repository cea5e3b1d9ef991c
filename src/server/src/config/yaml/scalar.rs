//! Scalar type resolution by yaml.v2's rules: `yes` is a boolean, `0x10` a number, and `1.2.3` a
//! string.

use base64::{Engine, engine::general_purpose::STANDARD};

use orrery_settings::number;

#[derive(Debug)]
pub(super) struct Scalar {
    /// As written in the file, without quotes.
    pub(super) text: String,
    pub(super) kind: ScalarKind,
}

#[derive(Debug, PartialEq)]
pub(super) enum ScalarKind {
    Null,
    Bool(bool),
    /// The number in its JSON form.
    Number(String),
    Text,
    /// `<<`, which is a string unless it is used as a key.
    Merge,
}

/// Prefix of the standard tags. A scalar with any other tag is a string.
const TAG_PREFIX: &str = "tag:yaml.org,2002:";

impl Scalar {
    /// # Errors
    /// Fails, with yaml.v2's message, if the value does not match its tag.
    pub(super) fn read(text: String, tag: Option<&str>, is_plain: bool) -> Result<Scalar, String> {
        let expected = match tag {
            None if is_plain => return Ok(Scalar { kind: plain(&text).1, text }),
            None => return Ok(Scalar { kind: ScalarKind::Text, text }),
            Some(tag) => tag.strip_prefix(TAG_PREFIX).unwrap_or_default(),
        };
        let kind = match expected {
            "bool" | "int" | "float" | "null" => match plain(&text) {
                (actual, kind) if actual == expected => kind,
                ("int", kind) if expected == "float" => kind,
                (actual, _) => {
                    return Err(format!("cannot decode !!{actual} `{text}` as a !!{expected}"));
                }
            },
            "binary" => {
                let bytes = STANDARD.decode(&text);
                let bytes = bytes.map_err(|_| "!!binary value contains invalid base64 data")?;
                let text = String::from_utf8_lossy(&bytes).into_owned();
                return Ok(Scalar { text, kind: ScalarKind::Text });
            }
            "merge" if text == "<<" => ScalarKind::Merge,
            _ => ScalarKind::Text,
        };
        Ok(Scalar { text, kind })
    }
}

/// Resolves an unquoted scalar to its tag name and type.
fn plain(text: &str) -> (&'static str, ScalarKind) {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => ("null", ScalarKind::Null),
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            ("bool", ScalarKind::Bool(true))
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            ("bool", ScalarKind::Bool(false))
        }
        ".nan" | ".NaN" | ".NAN" => ("float", ScalarKind::Number("NaN".to_owned())),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => {
            ("float", ScalarKind::Number("+Inf".to_owned()))
        }
        "-.inf" | "-.Inf" | "-.INF" => ("float", ScalarKind::Number("-Inf".to_owned())),
        "<<" => ("merge", ScalarKind::Merge),
        _ => match number(text) {
            Some((tag, json)) => (tag, ScalarKind::Number(json)),
            None => ("str", ScalarKind::Text),
        },
    }
}

/// Parses an integer (decimal, `0x10`, `0b10`, `0o17` or `017`) or a float. `_` is allowed anywhere
/// but at the start.
fn number(text: &str) -> Option<(&'static str, String)> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let text = text.replace('_', "");
    let int = number::int(&text).map(|number| number.to_string());
    let int = int.or_else(|_| number::uint(&text).map(|number| number.to_string()));
    match int {
        Ok(json) => Some(("int", json)),
        Err(_) => Some(("float", float(&text)?)),
    }
}

fn float(text: &str) -> Option<String> {
    // Reject `inf` and `nan`, which Rust would parse.
    if text.contains(|c: char| c.is_alphabetic() && !"eE".contains(c)) {
        return None;
    }
    let number: f64 = text.parse().ok()?;
    let abs = number.abs();
    // Go uses exponent notation outside this range.
    let json = if abs == 0.0 || (1e-6..1e21).contains(&abs) {
        number.to_string()
    } else if abs < 1.0 {
        format!("{number:e}")
    } else {
        format!("{number:e}").replace('e', "e+")
    };
    abs.is_finite().then_some(json)
}
