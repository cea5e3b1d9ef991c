//! Scalar type resolution by yaml.v2's rules: `yes` is a boolean, `0x10` a number, and `1.2.3` a
//! string.

use base64::{Engine, engine::general_purpose::STANDARD};

use crate::settings::number;

#[derive(Debug)]
pub(super) struct Scalar {
    /// As written in the file, without quotes.
    pub(super) text: String,
    pub(super) meaning: Meaning,
}

#[derive(Debug, PartialEq)]
pub(super) enum Meaning {
    Null,
    Bool(bool),
    /// The number in its JSON form.
    Number(String),
    Text,
    /// `<<`, which is a string unless it is used as a key.
    Merge,
}

/// Prefix of the standard tags. A scalar with any other tag is a string.
const TAGS: &str = "tag:yaml.org,2002:";

impl Scalar {
    /// # Errors
    /// Fails, with yaml.v2's message, if the value does not match its tag.
    pub(super) fn read(text: String, tag: Option<&str>, is_plain: bool) -> Result<Scalar, String> {
        let wanted = match tag {
            None if is_plain => return Ok(Scalar { meaning: plain(&text).1, text }),
            None => return Ok(Scalar { meaning: Meaning::Text, text }),
            Some(tag) => tag.strip_prefix(TAGS).unwrap_or_default(),
        };
        let meaning = match wanted {
            "bool" | "int" | "float" | "null" => match plain(&text) {
                (found, meaning) if found == wanted => meaning,
                ("int", meaning) if wanted == "float" => meaning,
                (found, _) => {
                    return Err(format!("cannot decode !!{found} `{text}` as a !!{wanted}"));
                }
            },
            "binary" => {
                let bytes = STANDARD.decode(&text);
                let bytes = bytes.map_err(|_| "!!binary value contains invalid base64 data")?;
                let text = String::from_utf8_lossy(&bytes).into_owned();
                return Ok(Scalar { text, meaning: Meaning::Text });
            }
            "merge" if text == "<<" => Meaning::Merge,
            _ => Meaning::Text,
        };
        Ok(Scalar { text, meaning })
    }
}

/// Resolves an unquoted scalar to its tag name and type.
fn plain(text: &str) -> (&'static str, Meaning) {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => ("null", Meaning::Null),
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            ("bool", Meaning::Bool(true))
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            ("bool", Meaning::Bool(false))
        }
        ".nan" | ".NaN" | ".NAN" => ("float", Meaning::Number("NaN".to_owned())),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => {
            ("float", Meaning::Number("+Inf".to_owned()))
        }
        "-.inf" | "-.Inf" | "-.INF" => ("float", Meaning::Number("-Inf".to_owned())),
        "<<" => ("merge", Meaning::Merge),
        _ => match number(text) {
            Some((tag, json)) => (tag, Meaning::Number(json)),
            None => ("str", Meaning::Text),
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
    let whole = number::number(&text).map(|number| number.to_string());
    let whole = whole.or_else(|_| number::count(&text).map(|number| number.to_string()));
    match whole {
        Ok(json) => Some(("int", json)),
        Err(_) => Some(("float", fraction(&text)?)),
    }
}

fn fraction(text: &str) -> Option<String> {
    // Reject `inf` and `nan`, which Rust would parse.
    if text.contains(|c: char| c.is_alphabetic() && !"eE".contains(c)) {
        return None;
    }
    let number: f64 = text.parse().ok()?;
    let size = number.abs();
    // Go uses exponent notation outside this range.
    let json = match size == 0.0 || (1e-6..1e21).contains(&size) {
        true => number.to_string(),
        false if size < 1.0 => format!("{number:e}"),
        false => format!("{number:e}").replace('e', "e+"),
    };
    size.is_finite().then_some(json)
}
