//! Parsing of human-readable byte sizes: `1000`, `500MB`, `1.5GiB` and Kubernetes' `2Gi`.

use serde::{Deserialize, Deserializer, de::Error};
use serde_json::Value;

/// Parses a size. `kB`, `MB`, `GB` and `TB` are powers of 1000; units with an `i` are powers
/// of 1024. Units are case-insensitive and the `B` is optional. Fractional bytes are rounded down.
///
/// # Errors
/// Fails if `text` is not a valid size.
pub fn parse(text: &str) -> Result<u64, String> {
    parse_bytes(&text.trim().to_lowercase())
        .ok_or_else(|| "expected a size such as 1000, 500MB or 2GiB".to_owned())
}

fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = unit.strip_suffix('b').unwrap_or(unit);
    let binary = unit.strip_suffix('i').filter(|prefix| !prefix.is_empty());
    let power = ["", "k", "m", "g", "t"].iter().position(|p| *p == binary.unwrap_or(unit))?;
    let factor = u128::pow(if binary.is_some() { 1024 } else { 1000 }, power as u32);
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').filter(|_| power > 0).unwrap_or((number, ""));
    let digits: u128 = [whole, fraction].concat().parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    (digits.checked_mul(factor)? / divisor).try_into().ok()
}

/// Deserializes a size from a JSON number or string.
///
/// # Errors
/// Fails if the value is not a valid size.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) => parse(&text),
        other => parse(&other.to_string()),
    }
    .map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_decimal_and_binary_units() {
        for (text, expected) in [
            ("0", 0),
            ("18446744073709551615", u64::MAX),
            ("7B", 7),
            ("500MB", 500_000_000),
            ("500 mb", 500_000_000),
            ("2GiB", 2 << 30),
            ("1.5Ki", 1536),
            ("4.35kB", 4350),
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
        for text in ["", "MB", "-1", "1.5", "1e9", "1,5GB", "5iB", "5XB", "99999999TB"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
