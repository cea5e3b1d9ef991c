//! Go duration syntax (`300ms`, `1h30m`, `1.5s`), extended with 24-hour days (`2d`). Hand-written
//! so that etcd's flag values parse exactly as with Go's `time.ParseDuration`.

use std::time::Duration;

/// Units with their length in nanoseconds.
const UNITS: [(&str, u64); 9] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000), // U+00B5
    ("μs", 1_000), // U+03BC
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", 86_400_000_000_000),
];

/// Parses a duration. Returns `None` if it is invalid or negative.
pub fn parse(text: &str) -> Option<Duration> {
    let text = text.strip_prefix('+').unwrap_or(text);
    if text == "0" {
        return Some(Duration::ZERO);
    }
    if text.is_empty() {
        return None;
    }
    let (mut rest, mut nanos) = (text, 0u64);
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(end);
        // `m` would match the start of `ms` as well; the longest name wins.
        let (unit, length) = UNITS
            .iter()
            .filter(|(unit, _)| tail.starts_with(unit))
            .max_by_key(|(unit, _)| unit.len())?;
        nanos = nanos.checked_add(to_nanos(number, *length)?)?;
        rest = &tail[unit.len()..];
    }
    // Go's durations are signed 64-bit numbers.
    (nanos <= i64::MAX as u64).then(|| Duration::from_nanos(nanos))
}

/// Returns Go's error message for an invalid duration.
pub fn error_message(text: &str) -> String {
    let unsigned = text.trim_start_matches(['-', '+']);
    let digits = unsigned.len() - unsigned.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    if digits > 0 && digits == unsigned.len() {
        format!("time: missing unit in duration {text:?}")
    } else {
        format!("time: invalid duration {text:?}")
    }
}

/// Multiplies the decimal `number` by `unit`, rounding down to whole nanoseconds.
fn to_nanos(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return None;
    }
    let whole = if whole.is_empty() { 0 } else { whole.parse::<u64>().ok()? };
    let mut nanos = whole.checked_mul(unit)?;
    let mut scale = unit;
    for digit in fraction.bytes() {
        // A day has 14 digits of nanoseconds; further digits have no effect.
        nanos = nanos.checked_add(u64::from(digit - b'0') * scale / 10)?;
        scale /= 10;
    }
    Some(nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, millis: Option<u64>) {
        assert_eq!(parse(text), millis.map(Duration::from_millis), "{text:?}");
    }

    #[test]
    fn parses_go_durations() {
        check("0", Some(0));
        check("0s", Some(0));
        check("300ms", Some(300));
        check("5s", Some(5_000));
        check("+5s", Some(5_000));
        check("1h30m", Some(5_400_000));
        check("1d12h", Some(129_600_000));
        check("10m0s", Some(600_000));
        check("1.5s", Some(1_500));
        check(".5s", Some(500));
        check("2.h", Some(7_200_000));
        check("1000000µs", Some(1_000));
    }

    #[test]
    fn errors_match_go() {
        assert_eq!(error_message("x"), r#"time: invalid duration "x""#);
        assert_eq!(error_message("-1"), r#"time: missing unit in duration "-1""#);
    }

    #[test]
    fn rejects_invalid_durations() {
        check("", None);
        check("5", None);
        check("-5s", None);
        check("5 s", None);
        check("s", None);
        check(".s", None);
        check("1.2.3s", None);
        check("5w", None);
        check("9999999h", None);
    }
}
