//! `--config-file`: etcd's YAML configuration, which replaces etcd's flags and variables.
//! The mapping is hand-written to reproduce etcd's rules and error messages.
//!
//! Keys are flag names, except for those that etcd nests in sections. As in etcd, durations are
//! integer nanoseconds, URL lists are comma-separated strings, and `null` keeps the default. Unlike
//! in etcd, a number is accepted for a string, and an unknown key in a transport security section
//! is an error, because silently disabled TLS would let anyone in. Other unknown keys only cause a
//! warning.

use super::{
    Error, Warning,
    flags::{self, Effect, Flag, Kind},
    raw::{Origin, RawConfig},
    removed::{self, Successor},
    yaml::{self, Map, Value},
};

/// A section's name, and the mapping of its keys.
type Section = (&'static str, &'static [(&'static str, Mapping)]);

#[derive(Clone, Copy)]
enum Mapping {
    Flag(&'static str),
    Section(&'static Section),
    /// A boolean that etcd accepts but that has no effect.
    Ignored,
}

use Mapping::{Flag as F, Ignored, Section as S};

const CLIENTS: Section = (
    "client-transport-security",
    &[
        ("cert-file", F("cert-file")),
        ("key-file", F("key-file")),
        ("client-cert-file", F("client-cert-file")),
        ("client-key-file", F("client-key-file")),
        ("client-cert-auth", F("client-cert-auth")),
        ("trusted-ca-file", F("trusted-ca-file")),
        ("auto-tls", F("auto-tls")),
        ("allowed-cn", F("client-cert-allowed-cn")),
        ("allowed-hostname", F("client-cert-allowed-hostname")),
        // Only peer connections have this check.
        ("skip-client-san-verification", Ignored),
        // Orrery extensions.
        ("crl-file", F("client-crl-file")),
        ("allowed-uri", F("client-cert-allowed-uri")),
        ("identity", F("client-cert-identity")),
    ],
);

const PEERS: Section = (
    "peer-transport-security",
    &[
        ("cert-file", F("peer-cert-file")),
        ("key-file", F("peer-key-file")),
        ("client-cert-file", F("peer-client-cert-file")),
        ("client-key-file", F("peer-client-key-file")),
        ("client-cert-auth", F("peer-client-cert-auth")),
        ("trusted-ca-file", F("peer-trusted-ca-file")),
        ("auto-tls", F("peer-auto-tls")),
        ("allowed-cn", F("peer-cert-allowed-cn")),
        ("allowed-hostname", F("peer-cert-allowed-hostname")),
        ("skip-client-san-verification", F("peer-skip-client-san-verification")),
        // Orrery extensions.
        ("crl-file", F("peer-crl-file")),
        ("allowed-uri", F("peer-cert-allowed-uri")),
    ],
);

const SOCKETS: Section = (
    "socket-options",
    &[("reuse-port", F("socket-reuse-port")), ("reuse-address", F("socket-reuse-address"))],
);

const DISCOVERY: Section =
    ("discovery-config", &[("token", F("discovery-token")), ("client", S(&DISCOVERY_CLIENT))]);

const DISCOVERY_CLIENT: Section = (
    "client",
    &[
        ("endpoints", F("discovery-endpoints")),
        ("request-timeout", F("discovery-request-timeout")),
        ("dial-timeout", F("discovery-dial-timeout")),
        ("keepalive-time", F("discovery-keepalive-time")),
        ("keepalive-timeout", F("discovery-keepalive-timeout")),
        ("secure", S(&DISCOVERY_SECURE)),
        ("auth", S(&DISCOVERY_AUTH)),
    ],
);

const DISCOVERY_SECURE: Section = (
    "secure",
    &[
        ("cert", F("discovery-cert")),
        ("key", F("discovery-key")),
        ("cacert", F("discovery-cacert")),
        ("insecure-transport", F("discovery-insecure-transport")),
        ("insecure-skip-tls-verify", F("discovery-insecure-skip-tls-verify")),
    ],
);

const DISCOVERY_AUTH: Section =
    ("auth", &[("username", F("discovery-user")), ("password", F("discovery-password"))]);

const SECTIONS: [&Section; 4] = [&CLIENTS, &PEERS, &SOCKETS, &DISCOVERY];

/// Flags that have no key in etcd's file, either at the top level or in a section.
const FLAG_ONLY: [&str; 3] = ["raft-read-timeout", "raft-write-timeout", "discovery-fallback"];

/// Reads the config file at `path`.
///
/// # Errors
/// Fails if the file is unreadable, is not YAML, or has a value of the wrong type. The messages are
/// those of etcd, which converts the YAML to JSON first.
pub(crate) fn read(path: &str) -> Result<RawConfig, Error> {
    let bytes = orrery_input::small_file::read(path).map_err(|error| Error::ReadFile {
        op: go_op(&error),
        path: path.into(),
        reason: go_message(&error),
    })?;
    parse(path, &bytes)
}

/// Returns the operation that Go would report: opening a directory succeeds, but reading it fails.
fn go_op(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::IsADirectory => "read",
        _ => "open",
    }
}

/// Returns Go's message for an I/O error.
fn go_message(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        std::io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        std::io::ErrorKind::IsADirectory => "is a directory".to_owned(),
        _ => error.to_string(),
    }
}

fn parse(path: &str, bytes: &[u8]) -> Result<RawConfig, Error> {
    let document = yaml::read(bytes)?;
    let mut raw = RawConfig::for_file(path);
    match document.value() {
        Value::Null => {}
        Value::Map(settings) => read_top(&mut raw, settings)?,
        other => {
            let detail = format!("{} into Go value of type embed.configYAML", json_name(other));
            return Err(Error::WrongType(detail));
        }
    }
    Ok(raw)
}

/// Returns the non-null entries in alphabetical order, so that the first error is the one etcd
/// would report.
fn entries(settings: Map<'_>) -> impl Iterator<Item = (String, Value<'_>)> {
    settings.entries().into_iter().filter(|(_, value)| !matches!(value, Value::Null))
}

fn read_top(raw: &mut RawConfig, settings: Map<'_>) -> Result<(), Error> {
    for (key, value) in entries(settings) {
        let section = SECTIONS.iter().find(|(name, _)| name.eq_ignore_ascii_case(&key));
        let flag = flags::find(&key.to_ascii_lowercase());
        match (section, flag) {
            (Some(section), _) => read_section(raw, section, go_struct(section.0), value)?,
            // etcd no longer knows these keys, so any value is accepted.
            (None, Some(flag)) if is_obsolete(flag) => {
                raw.warnings.push(Warning::Obsolete(flag.name));
            }
            (None, Some(flag)) if is_top_level(flag) => {
                let path = format!("{}.{}", go_struct(flag.name), flag.name);
                read_value(raw, flag, &path, value)?;
            }
            // Only etcd's keys may be ignored.
            (None, Some(flag)) if flags::own().any(|own| own.name == flag.name) => {
                return Err(Error::OutsideSection(flag.name));
            }
            (None, Some(_) | None) => raw.warnings.push(Warning::UnknownKey(key)),
        }
    }
    Ok(())
}

fn is_obsolete(flag: &Flag) -> bool {
    removed::find(flag.name).is_some_and(|removed| removed.successor == Successor::Nothing)
}

/// Returns whether the flag's name is a top-level key.
fn is_top_level(flag: &Flag) -> bool {
    let in_section = SECTIONS.iter().any(|section| contains(section, flag.name));
    flag.effect != Effect::FileOnly && !in_section && !FLAG_ONLY.contains(&flag.name)
}

fn contains((_, keys): &Section, flag: &str) -> bool {
    keys.iter().any(|(_, mapping)| match mapping {
        F(name) => *name == flag,
        S(section) => contains(section, flag),
        Ignored => false,
    })
}

/// Returns the Go struct that holds `key` in etcd, for error messages.
fn go_struct(key: &str) -> &'static str {
    match key {
        "listen-peer-urls"
        | "listen-client-urls"
        | "listen-client-http-urls"
        | "initial-advertise-peer-urls"
        | "advertise-client-urls"
        | "cors"
        | "host-whitelist"
        | "feature-gates"
        | "client-transport-security"
        | "peer-transport-security" => "configYAML.configJSON",
        _ => "configYAML.Config",
    }
}

/// Returns the Go type of a section in etcd.
fn section_type(section: &str) -> &'static str {
    match section {
        "socket-options" => "transport.SocketOpts",
        "discovery-config" => "v3discovery.DiscoveryConfig",
        "client" => "clientv3.ConfigSpec",
        "secure" => "clientv3.SecureConfig",
        "auth" => "clientv3.AuthConfig",
        _ => "embed.securityConfig",
    }
}

fn read_section(
    raw: &mut RawConfig,
    (name, keys): &Section,
    owner: &str,
    value: Value<'_>,
) -> Result<(), Error> {
    let Value::Map(settings) = value else {
        return Err(wrong_type(value, &format!("{owner}.{name}"), section_type(name)));
    };
    // Inside a section, etcd's messages have the section's type followed by the field path without
    // the root type.
    let inner = section_type(name).rsplit('.').next().unwrap_or_default();
    let path = owner.split_once('.').map_or(owner, |(_, path)| path);
    let owner = format!("{inner}.{path}.{name}");
    for (key, value) in entries(settings) {
        match keys.iter().find(|(known, _)| known.eq_ignore_ascii_case(&key)) {
            Some((key, F(flag))) => {
                let flag = flags::find(flag).expect("section flags are checked by a test");
                read_value(raw, flag, &format!("{owner}.{key}"), value)?;
            }
            Some((_, S(section))) => read_section(raw, section, &owner, value)?,
            Some((_, Ignored)) if matches!(value, Value::Bool(_)) => {}
            Some((key, Ignored)) => {
                return Err(wrong_type(value, &format!("{owner}.{key}"), "bool"));
            }
            None if !is_tls_section(name) => {
                raw.warnings.push(Warning::UnknownKey(format!("{name}.{key}")));
            }
            // Old sample files have unknown keys with empty values.
            None if matches!(value, Value::Text("")) => {}
            None => {
                let known: Vec<&str> = keys.iter().map(|(known, _)| *known).collect();
                return Err(Error::UnknownTlsKey { section: name, key, known: known.join(", ") });
            }
        }
    }
    Ok(())
}

fn is_tls_section(section: &str) -> bool {
    section == CLIENTS.0 || section == PEERS.0
}

fn read_value(
    raw: &mut RawConfig,
    flag: &'static Flag,
    path: &str,
    value: Value<'_>,
) -> Result<(), Error> {
    let type_error = || wrong_type(value, path, go_type(flag));
    let text = match (flag.kind, value) {
        (Kind::List, Value::List(items)) => {
            let item = |item: Value<'_>| match item {
                Value::Null => Ok(String::new()),
                item => text(item).ok_or_else(|| wrong_type(item, path, "string")),
            };
            let items = items.items().map(item).collect::<Result<Vec<String>, Error>>()?;
            return raw.set_list(flag, &items);
        }
        (Kind::Bool, Value::Bool(enabled)) => enabled.to_string(),
        (Kind::Uint | Kind::Uint32 | Kind::Int, Value::Number { json, .. })
            if super::value::check(flag.kind, json).is_ok() =>
        {
            json.to_owned()
        }
        (Kind::Duration, Value::Number { json, .. }) if json.parse::<u64>().is_ok() => {
            format!("{json}ns")
        }
        // etcd rejects duration strings, but they are unambiguous.
        (Kind::Duration, Value::Text(text)) if orrery_input::duration::parse(text).is_some() => {
            text.to_owned()
        }
        (_, Value::Text(text)) if super::value::in_bytes(flag, text).is_some() => text.to_owned(),
        // A string setting that holds a count. Helm renders 1000000 as `1e+06`.
        (Kind::Text, Value::Number { json, literal })
            if flag.name == "auto-compaction-retention" && literal.parse::<u64>().is_err() =>
        {
            json.to_owned()
        }
        (Kind::Any, _) => return Ok(()),
        (Kind::List | Kind::Bool | Kind::Uint | Kind::Uint32 | Kind::Int | Kind::Duration, _) => {
            return Err(type_error());
        }
        (
            Kind::Text
            | Kind::Urls
            | Kind::Origins
            | Kind::Choice(_)
            | Kind::Choices(_)
            | Kind::Label
            | Kind::Role
            | Kind::Gates,
            _,
        ) => text(value).ok_or_else(type_error)?,
    };
    raw.set(flag, text, &Origin::File)
}

/// Returns a scalar as a string. Numbers keep their spelling, so `007` does not become `7`.
fn text(value: Value<'_>) -> Option<String> {
    match value {
        Value::Text(text) | Value::Number { literal: text, .. } => Some(text.to_owned()),
        Value::Null | Value::Bool(_) | Value::List(_) | Value::Map(_) => None,
    }
}

/// Builds etcd's type error from the actual type, the field path and the expected type.
fn wrong_type(value: Value<'_>, path: &str, expected: &str) -> Error {
    let actual = match value {
        // Go includes the number only if it does not fit a numeric type.
        Value::Number { json, .. } if is_number(expected) => format!("number {json}"),
        other => json_name(other).to_owned(),
    };
    Error::WrongType(format!("{actual} into Go struct field {path} of type {expected}"))
}

fn is_number(go_type: &str) -> bool {
    go_type.contains("int") || go_type == "time.Duration"
}

fn json_name(value: Value<'_>) -> &'static str {
    match value {
        Value::Text(_) => "string",
        Value::Number { .. } => "number",
        Value::Bool(_) => "bool",
        Value::List(_) => "array",
        Value::Map(_) => "object",
        Value::Null => "null",
    }
}

/// Returns the Go type of a flag's value in etcd.
fn go_type(flag: &Flag) -> &'static str {
    match (flag.kind, flag.name) {
        (Kind::Bool, _) => "bool",
        (Kind::Uint, "snapshot-count" | "snapshot-catchup-entries") => "uint64",
        (Kind::Uint, _) => "uint",
        (Kind::Uint32, _) => "uint32",
        (Kind::Int, "quota-backend-bytes") => "int64",
        (Kind::Int, _) => "int",
        (Kind::Duration, _) => "time.Duration",
        (Kind::List, _) => "[]string",
        (
            Kind::Text
            | Kind::Urls
            | Kind::Origins
            | Kind::Choice(_)
            | Kind::Choices(_)
            | Kind::Gates
            | Kind::Label
            | Kind::Role
            | Kind::Any,
            _,
        ) => "string",
    }
}

#[cfg(test)]
mod tests;
