//! Default read consistency: per member, per listener and per client identity.

use std::{collections::BTreeMap, time::Duration};

use super::{Error, ListenUrl, Url, Warning, raw::RawConfig};
use orrery_requests::{Consistency, StalenessBound};
use orrery_settings::number::uint;

const MEMBER: &str = "default-consistency";
const LISTENERS: &str = "listen-consistency";
const IDENTITIES: &str = "identity-consistency";

const STALENESS_MS: &str = "max-staleness-ms";
const STALENESS_REVISIONS: &str = "max-staleness-revisions";

/// Consistency levels for reads that do not specify one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Defaults {
    pub member: Consistency,
    pub listeners: Vec<(Url, Consistency)>,
    pub identities: BTreeMap<String, Consistency>,
}

impl Defaults {
    /// Returns the listener's default, or `None` if the member's default applies.
    pub fn for_listener(&self, url: &Url) -> Option<Consistency> {
        self.listeners.iter().find(|(listen, _)| listen == url).map(|(_, default)| *default)
    }
}

/// Parses the consistency flags. `listeners` are all listeners that serve client requests.
pub(crate) fn defaults(
    raw: &RawConfig,
    listeners: [&Vec<ListenUrl>; 2],
    warnings: &mut Vec<Warning>,
) -> Result<Defaults, Error> {
    let invalid = |flag: &'static str| {
        let value = raw.text(flag).to_owned();
        move |reason: String| Error::BadConsistency { flag, value: value.clone(), reason }
    };
    let member = parse_levels(raw.text(MEMBER)).map_err(invalid(MEMBER))?;
    let member = match member.as_slice() {
        [(None, consistency)] => *consistency,
        _ => return Err(invalid(MEMBER)("expected one level".to_owned())),
    };
    let mut defaults = Defaults { member, ..Defaults::default() };
    for (url, default) in parse_named(raw.text(LISTENERS)).map_err(invalid(LISTENERS))? {
        let url = Url::parse(&url).map_err(|error| invalid(LISTENERS)(error.to_string()))?;
        if !listeners.into_iter().flatten().any(|listener| listener.url == url) {
            let reason = format!("{url} is not among --listen-client-urls");
            return Err(invalid(LISTENERS)(reason));
        }
        if defaults.for_listener(&url).is_some() {
            return Err(invalid(LISTENERS)(format!("{url} is listed twice")));
        }
        defaults.listeners.push((url, default));
    }
    for (name, default) in parse_named(raw.text(IDENTITIES)).map_err(invalid(IDENTITIES))? {
        if defaults.identities.contains_key(&name) {
            return Err(invalid(IDENTITIES)(format!("{name} is listed twice")));
        }
        defaults.identities.insert(name, default);
    }
    warnings.extend(weak_defaults(&defaults).map(Warning::WeakReads));
    Ok(defaults)
}

/// Returns the defaults weaker than `strong`, in flag syntax.
fn weak_defaults(defaults: &Defaults) -> impl Iterator<Item = String> {
    let is_weak = |default: &Consistency| *default != Consistency::Strong;
    let member = Some(defaults.member).filter(is_weak);
    let member = member.map(|default| format!("--{MEMBER} {default}"));
    let listeners = defaults.listeners.iter().filter(move |(_, default)| is_weak(default));
    let listeners = listeners.map(|(url, default)| format!("--{LISTENERS} {url}={default}"));
    let identities = defaults.identities.iter().filter(move |(_, default)| is_weak(default));
    let identities = identities.map(|(name, default)| format!("--{IDENTITIES} {name}={default}"));
    member.into_iter().chain(listeners).chain(identities)
}

/// Parses a list in which every level must have a name.
fn parse_named(text: &str) -> Result<Vec<(String, Consistency)>, String> {
    let levels = parse_levels(text)?.into_iter().map(|(name, consistency)| match name {
        Some(name) => Ok((name, consistency)),
        None => Err(format!("expected NAME=LEVEL, got {consistency}")),
    });
    levels.collect()
}

/// Parses a comma-separated list of `LEVEL` or `NAME=LEVEL`, each followed by its staleness bounds.
fn parse_levels(text: &str) -> Result<Vec<(Option<String>, Consistency)>, String> {
    let mut levels: Vec<(Option<String>, Consistency)> = Vec::new();
    for item in text.split(',').map(str::trim).filter(|_| !text.is_empty()) {
        // Split at the last `=`, because a name may contain one.
        let (name, level) = match item.rsplit_once('=') {
            Some((name @ (STALENESS_MS | STALENESS_REVISIONS), number)) => {
                let last = levels.last_mut().map(|(_, consistency)| consistency);
                add_bound(last, name, number)?;
                continue;
            }
            Some(("", _)) => return Err(format!("expected NAME=LEVEL, got {item:?}")),
            Some((name, level)) => (Some(name.to_owned()), level),
            None => (None, item),
        };
        levels.push((name, parse_level(level)?));
    }
    match levels.iter().find(|(_, c)| *c == Consistency::Bounded(StalenessBound::default())) {
        Some(_) => {
            Err(format!("bounded must be followed by {STALENESS_MS} or {STALENESS_REVISIONS}"))
        }
        None => Ok(levels),
    }
}

fn parse_level(level: &str) -> Result<Consistency, String> {
    match level {
        "strong" => Ok(Consistency::Strong),
        "bounded" => Ok(Consistency::Bounded(StalenessBound::default())),
        "session" => Ok(Consistency::Session),
        "prefix" => Ok(Consistency::Prefix),
        "eventual" => Ok(Consistency::Eventual),
        _ => Err(format!("{level:?} is not a level: strong, bounded, session, prefix or eventual")),
    }
}

fn add_bound(last: Option<&mut Consistency>, name: &str, number: &str) -> Result<(), String> {
    let Some(Consistency::Bounded(bound)) = last else {
        return Err(format!("{name} must follow bounded"));
    };
    let number = uint(number).map_err(|err| format!("{name}={number}: {err}"))?;
    let is_first = match name {
        STALENESS_MS => bound.time.replace(Duration::from_millis(number)).is_none(),
        _ => bound.revisions.replace(number).is_none(),
    };
    if is_first { Ok(()) } else { Err(format!("{name} is listed twice")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Action, Config};

    fn read(arguments: &str) -> Result<(Defaults, Vec<Warning>), Error> {
        let arguments = arguments.split_whitespace().map(std::ffi::OsString::from);
        match Config::read(arguments, [])? {
            Action::Serve(config, warnings) => Ok((config.consistency, warnings)),
            Action::Print(text) => panic!("{text}"),
        }
    }

    fn bounded(ms: Option<u64>, revisions: Option<u64>) -> Consistency {
        Consistency::Bounded(StalenessBound { time: ms.map(Duration::from_millis), revisions })
    }

    #[test]
    fn reads_are_strong_by_default() {
        assert_eq!(read("").unwrap(), (Defaults::default(), vec![]));
        assert_eq!(read("--default-consistency=strong").unwrap(), (Defaults::default(), vec![]));
    }

    #[test]
    fn parses_level_and_bounds() {
        for (value, expected) in [
            ("bounded,max-staleness-ms=5000", bounded(Some(5000), None)),
            ("bounded,max-staleness-revisions=100", bounded(None, Some(100))),
            (
                "bounded,max-staleness-ms=5000,max-staleness-revisions=100",
                bounded(Some(5000), Some(100)),
            ),
            ("session", Consistency::Session),
            ("prefix", Consistency::Prefix),
            ("eventual", Consistency::Eventual),
        ] {
            let (defaults, warnings) = read(&format!("--default-consistency={value}")).unwrap();
            assert_eq!(defaults.member, expected, "{value}");
            let flag = format!("--default-consistency {value}");
            assert_eq!(warnings, [Warning::WeakReads(flag)]);
        }
    }

    #[test]
    fn parses_listener_and_identity_defaults() {
        let urls = "--listen-client-urls=http://127.0.0.1:1,http://127.0.0.1:2 \
                    --advertise-client-urls=http://127.0.0.1:1";
        let (defaults, warnings) = read(&format!(
            "{urls} --listen-consistency=http://127.0.0.1:2=bounded,max-staleness-ms=5,\
             http://127.0.0.1:1=strong --identity-consistency \
             system:node:a=prefix,CN=b=bounded,max-staleness-revisions=7,max-staleness-ms=0"
        ))
        .unwrap();
        let level = |url: &str| defaults.for_listener(&Url::parse(url).unwrap());
        assert_eq!(level("http://127.0.0.1:1"), Some(Consistency::Strong));
        assert_eq!(level("http://127.0.0.1:2"), Some(bounded(Some(5), None)));
        assert_eq!(level("http://127.0.0.1:3"), None);
        let identities = [
            ("CN=b".to_owned(), bounded(Some(0), Some(7))),
            ("system:node:a".to_owned(), Consistency::Prefix),
        ];
        assert_eq!(defaults.identities, identities.into());
        assert_eq!(warnings.len(), 3);
    }

    #[test]
    fn errors_name_flag_and_value() {
        for (flag, value, reason) in [
            (MEMBER, "", "expected one level"),
            (MEMBER, "strong,prefix", "expected one level"),
            (MEMBER, "a=strong", "expected one level"),
            (
                MEMBER,
                "Strong",
                "\"Strong\" is not a level: strong, bounded, session, prefix or eventual",
            ),
            (
                MEMBER,
                "bounded",
                "bounded must be followed by max-staleness-ms or max-staleness-revisions",
            ),
            (MEMBER, "prefix,max-staleness-ms=5", "max-staleness-ms must follow bounded"),
            (MEMBER, "max-staleness-ms=5", "max-staleness-ms must follow bounded"),
            (MEMBER, "bounded,max-staleness-ms=5s", "max-staleness-ms=5s: parse error"),
            (
                MEMBER,
                "bounded,max-staleness-ms=5,max-staleness-ms=6",
                "max-staleness-ms is listed twice",
            ),
            (LISTENERS, "prefix", "expected NAME=LEVEL, got prefix"),
            (LISTENERS, "=prefix", "expected NAME=LEVEL, got \"=prefix\""),
            (LISTENERS, "a=prefix", "URL scheme must be http, https, unix, or unixs: a"),
            (
                LISTENERS,
                "http://localhost:1=prefix",
                "http://localhost:1 is not among --listen-client-urls",
            ),
            (
                LISTENERS,
                "http://localhost:2379=prefix,http://localhost:2379=strong",
                "http://localhost:2379 is listed twice",
            ),
            (IDENTITIES, "a=prefix,a=strong", "a is listed twice"),
            (IDENTITIES, "a", "\"a\" is not a level: strong, bounded, session, prefix or eventual"),
        ] {
            let err = read(&format!("--{flag}={value}")).unwrap_err().to_string();
            assert_eq!(err, format!("invalid value {value:?} for --{flag}: {reason}"));
        }
    }
}
