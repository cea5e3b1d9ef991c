//! Validates flag values with the rules and error messages of Go's `flag` package.

use super::{Features, url};
use crate::{
    membership::Role,
    settings::{
        Flag, Kind,
        number::{SYNTAX, Wrong, bool, count, number},
    },
};
use base::{duration, region, size};

/// Checks that `value` is valid for `kind`. The error is the reason.
pub(crate) fn check(kind: Kind, value: &str) -> Result<(), String> {
    match kind {
        Kind::Text | Kind::List | Kind::Anything => Ok(()),
        Kind::Bool => bool(value).map(drop).ok_or_else(|| SYNTAX.to_owned()),
        Kind::Count => count(value).map(drop).map_err(|wrong| wrong.to_string()),
        Kind::Count32 => check_32(value),
        Kind::Number => number(value).map(drop).map_err(|wrong| wrong.to_string()),
        Kind::Duration => duration::parse(value).map(drop).ok_or_else(|| SYNTAX.to_owned()),
        Kind::Urls if value.is_empty() => Ok(()),
        // An out-of-range port is syntactically valid; etcd reports it only when listening.
        Kind::Urls => match urls(value) {
            Ok(_) | Err(url::Error::Port(_)) => Ok(()),
            Err(error) => Err(error.to_string()),
        },
        Kind::Origins if value.is_empty() || value == "*" => Ok(()),
        Kind::Origins => urls(value).map(drop).map_err(|error| error.to_string()),
        Kind::Choice(words) if words.contains(&value) => Ok(()),
        Kind::Choice(_) => Err("invalid value".to_owned()),
        Kind::Choices(words) => match value.split(',').find(|word| !words.contains(word)) {
            Some(word) => Err(format!("invalid value {word:?}")),
            None => Ok(()),
        },
        Kind::Gates => Features::parse(value).map(drop).map_err(|error| error.to_string()),
        Kind::Label if value.is_empty() || region::is_name(value) => Ok(()),
        Kind::Label => Err(region::NAME_RULE.to_owned()),
        Kind::Role => match Role::parse(value) {
            Some(_) => Ok(()),
            None => Err("expected voter, read or witness".to_owned()),
        },
    }
}

/// Converts a size with a unit, such as `8GiB`, to bytes if `flag` takes bytes.
pub(crate) fn in_bytes(flag: &Flag, value: &str) -> Option<String> {
    let has_unit = flag.name.ends_with("-bytes") && value.ends_with(char::is_alphabetic);
    size::parse(value).ok().filter(|_| has_unit).map(|bytes| bytes.to_string())
}

/// Returns whether two strings parse to the same value.
pub(crate) fn same(kind: Kind, one: &str, other: &str) -> bool {
    match kind {
        Kind::Bool => bool(one) == bool(other),
        Kind::Count | Kind::Count32 => count(one).ok() == count(other).ok(),
        Kind::Number => number(one).ok() == number(other).ok(),
        Kind::Duration => duration::parse(one) == duration::parse(other),
        Kind::Gates => Features::parse(one).ok() == Features::parse(other).ok(),
        Kind::Text
        | Kind::Urls
        | Kind::Origins
        | Kind::List
        | Kind::Choice(_)
        | Kind::Choices(_)
        | Kind::Label
        | Kind::Role
        | Kind::Anything => one == other,
    }
}

pub(crate) fn urls(text: &str) -> Result<Vec<url::Url>, url::Error> {
    text.split(',').map(url::Url::parse).collect()
}

fn check_32(text: &str) -> Result<(), String> {
    let wrong = match count(text) {
        Ok(number) if u32::try_from(number).is_ok() => return Ok(()),
        Ok(_) | Err(Wrong::Range) => "value out of range",
        Err(Wrong::Syntax) => "invalid syntax",
    };
    Err(format!("strconv.ParseUint: parsing {text:?}: {wrong}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn refuses(kind: Kind, value: &str, why: &str) {
        assert_eq!(check(kind, value).unwrap_err(), why, "{kind:?} {value:?}");
    }

    #[test]
    fn what_is_no_value_is_refused_in_gos_words() {
        refuses(Kind::Bool, "yes", "parse error");
        refuses(Kind::Count, "fast", "parse error");
        refuses(Kind::Count, "18446744073709551616", "value out of range");
        refuses(Kind::Number, "1e9", "parse error");
        refuses(Kind::Duration, "5", "parse error");
        let words = r#"strconv.ParseUint: parsing "99999999999": value out of range"#;
        refuses(Kind::Count32, "99999999999", words);
        let words = r#"strconv.ParseUint: parsing "x": invalid syntax"#;
        refuses(Kind::Count32, "x", words);
        refuses(Kind::Choice(&["new", "existing"]), "old", "invalid value");
        refuses(Kind::Choices(&["gone"]), "gone,foo", r#"invalid value "foo""#);
        refuses(Kind::Label, "East US", "expected 1 to 63 of a-z, 0-9 and -");
        refuses(Kind::Role, "Voter", "expected voter, read or witness");
        refuses(Kind::Urls, "x", "URL scheme must be http, https, unix, or unixs: x");
        refuses(Kind::Origins, "http://a:1,*", "URL scheme must be http, https, unix, or unixs: *");
    }
}
