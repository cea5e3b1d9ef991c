//! Validates flag values with the rules and error messages of Go's `flag` package.

use super::{Features, url};
use orrery_input::{duration, size};
use orrery_settings::{
    Flag, Kind,
    number::{ParseError, SYNTAX, bool, int, uint},
};
use orrery_tables::membership::Role;

/// Checks that `value` is valid for `kind`. The error is the reason.
pub(crate) fn check(kind: Kind, value: &str) -> Result<(), String> {
    match kind {
        Kind::Text | Kind::List | Kind::Any => Ok(()),
        Kind::Bool => bool(value).map(drop).ok_or_else(|| SYNTAX.to_owned()),
        Kind::Uint => uint(value).map(drop).map_err(|err| err.to_string()),
        Kind::Uint32 => check_u32(value),
        Kind::Int => int(value).map(drop).map_err(|err| err.to_string()),
        Kind::Duration => duration::parse(value).map(drop).ok_or_else(|| SYNTAX.to_owned()),
        Kind::Urls if value.is_empty() => Ok(()),
        // An out-of-range port is syntactically valid; etcd reports it only when listening.
        Kind::Urls => match urls(value) {
            Ok(_) | Err(url::Error::Port(_)) => Ok(()),
            Err(error) => Err(error.to_string()),
        },
        Kind::Origins if value.is_empty() || value == "*" => Ok(()),
        Kind::Origins => urls(value).map(drop).map_err(|error| error.to_string()),
        Kind::Choice(choices) if choices.contains(&value) => Ok(()),
        Kind::Choice(_) => Err("invalid value".to_owned()),
        Kind::Choices(choices) => match value.split(',').find(|item| !choices.contains(item)) {
            Some(item) => Err(format!("invalid value {item:?}")),
            None => Ok(()),
        },
        Kind::Gates => Features::parse(value).map(drop).map_err(|error| error.to_string()),
        Kind::Label if value.is_empty() || orrery_region_policy::is_valid_name(value) => Ok(()),
        Kind::Label => Err(orrery_region_policy::NAME_RULE.to_owned()),
        Kind::Role => match Role::parse(value) {
            Some(_) => Ok(()),
            None => Err("expected voter, read or witness".to_owned()),
        },
    }
}

/// Converts a size with a unit, such as `8GiB`, to bytes if `flag` takes bytes.
pub(crate) fn in_bytes(flag: &Flag, value: &str) -> Option<String> {
    let has_unit = flag.is_size() && value.ends_with(char::is_alphabetic);
    size::parse(value).ok().filter(|_| has_unit).map(|bytes| bytes.to_string())
}

/// Returns whether two strings parse to the same value.
pub(crate) fn equal(kind: Kind, a: &str, b: &str) -> bool {
    match kind {
        Kind::Bool => bool(a) == bool(b),
        Kind::Uint | Kind::Uint32 => uint(a).ok() == uint(b).ok(),
        Kind::Int => int(a).ok() == int(b).ok(),
        Kind::Duration => duration::parse(a) == duration::parse(b),
        Kind::Gates => Features::parse(a).ok() == Features::parse(b).ok(),
        Kind::Text
        | Kind::Urls
        | Kind::Origins
        | Kind::List
        | Kind::Choice(_)
        | Kind::Choices(_)
        | Kind::Label
        | Kind::Role
        | Kind::Any => a == b,
    }
}

pub(crate) fn urls(text: &str) -> Result<Vec<url::Url>, url::Error> {
    text.split(',').map(url::Url::parse).collect()
}

fn check_u32(text: &str) -> Result<(), String> {
    let err = match uint(text) {
        Ok(number) if u32::try_from(number).is_ok() => return Ok(()),
        Ok(_) | Err(ParseError::Range) => "value out of range",
        Err(ParseError::Syntax) => "invalid syntax",
    };
    Err(format!("strconv.ParseUint: parsing {text:?}: {err}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn rejects(kind: Kind, value: &str, reason: &str) {
        assert_eq!(check(kind, value).unwrap_err(), reason, "{kind:?} {value:?}");
    }

    #[test]
    fn errors_match_go() {
        rejects(Kind::Bool, "yes", "parse error");
        rejects(Kind::Uint, "fast", "parse error");
        rejects(Kind::Uint, "18446744073709551616", "value out of range");
        rejects(Kind::Int, "1e9", "parse error");
        rejects(Kind::Duration, "5", "parse error");
        let expected = r#"strconv.ParseUint: parsing "99999999999": value out of range"#;
        rejects(Kind::Uint32, "99999999999", expected);
        let expected = r#"strconv.ParseUint: parsing "x": invalid syntax"#;
        rejects(Kind::Uint32, "x", expected);
        rejects(Kind::Choice(&["new", "existing"]), "old", "invalid value");
        rejects(Kind::Choices(&["gone"]), "gone,foo", r#"invalid value "foo""#);
        rejects(Kind::Label, "East US", "expected 1 to 63 of a-z, 0-9 and -");
        rejects(Kind::Role, "Voter", "expected voter, read or witness");
        rejects(Kind::Urls, "x", "URL scheme must be http, https, unix, or unixs: x");
        rejects(Kind::Origins, "http://a:1,*", "URL scheme must be http, https, unix, or unixs: *");
    }
}
