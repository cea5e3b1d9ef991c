//! Tests of flag syntax, parse errors and the consistency of the flag tables.

use std::time::Duration;

use super::*;
use crate::config::{
    Warning,
    flags::Kind,
    removed::{REMOVED, Successor},
    value,
};

fn parse(arguments: &str, environment: &[(&str, &str)]) -> Result<Action, Error> {
    let env = environment.iter().map(|(name, value)| (name.into(), value.into()));
    read(arguments.split_whitespace().map(OsString::from), env)
}

fn raw(arguments: &str, environment: &[(&str, &str)]) -> RawConfig {
    match parse(arguments, environment).unwrap() {
        Action::Serve(raw) => raw,
        other => panic!("{arguments}: {other:?}"),
    }
}

#[track_caller]
fn sets(arguments: &str, name: &str, value: &str) {
    let raw = raw(arguments, &[]);
    assert_eq!(raw.text(name), value, "{arguments}");
    assert!(raw.is_set(name), "{arguments}");
}

#[track_caller]
fn rejects(arguments: &str, message: &str) {
    assert_eq!(parse(arguments, &[]).unwrap_err().to_string(), message, "{arguments}");
}

#[test]
fn accepts_go_flag_syntax() {
    sets("--name m1", "name", "m1");
    sets("--name=m1", "name", "m1");
    sets("-name m1", "name", "m1");
    sets("-name=m1", "name", "m1");
    sets("--name=", "name", "");
    sets("--name=a=b", "name", "a=b");
    sets("--name m1 --name m2", "name", "m2");
    sets("--auto-tls", "auto-tls", "true");
    sets("--auto-tls=F", "auto-tls", "F");
    sets("--auto-tls --name m1", "name", "m1");
    sets("--quota-backend-bytes -1", "quota-backend-bytes", "-1");
    sets("--name m1 --", "name", "m1");
    assert_eq!(raw("", &[]).text("name"), "default");
    assert_eq!(raw("--snapshot-count 0x10", &[]).settings().snapshot_count, 16);
    let min = raw("--quota-backend-bytes -9223372036854775808", &[]);
    assert_eq!(min.settings().quota_backend_bytes, i64::MIN);
    assert_eq!(raw("--cipher-suites a,b", &[]).list("cipher-suites"), ["a", "b"]);
    assert!(raw("", &[]).list("cipher-suites").is_empty());
}

#[test]
fn recognizes_help_and_version() {
    for arguments in ["--help", "-h", "-help", "--name m1 --help"] {
        assert!(matches!(parse(arguments, &[]), Ok(Action::Help)), "{arguments}");
    }
    for arguments in ["--version", "-version", "--version=true --name m1"] {
        assert!(matches!(parse(arguments, &[]), Ok(Action::Version)), "{arguments}");
    }
    assert!(matches!(parse("--version=false", &[]), Ok(Action::Serve(_))));
}

/// The expected messages are those of etcd 3.7.3.
#[test]
fn syntax_errors_match_etcd() {
    rejects("--no-such=3", "flag provided but not defined: -no-such");
    rejects("--client-cert-allowed-cn=a", "flag provided but not defined: -client-cert-allowed-cn");
    rejects("--=3", "bad flag syntax: --=3");
    rejects("---name x", "bad flag syntax: ---name");
    rejects("start", r#""start" is not a valid flag"#);
    rejects("--name m1 start", r#""start" is not a valid flag"#);
    rejects("-", r#""-" is not a valid flag"#);
    rejects("-- start", r#""start" is not a valid flag"#);
    rejects("--auto-tls false", r#""false" is not a valid flag"#);
    rejects("--name", "flag needs an argument: -name");
}

/// One flag of each kind. The expected messages are those of etcd 3.7.3.
#[test]
fn value_errors_match_etcd() {
    let check = |flag: &str, value: &str, reason: &str| {
        let expected = format!("invalid value {value:?} for flag -{flag}: {reason}");
        rejects(&format!("--{flag}={value}"), &expected);
    };
    check("heartbeat-interval", "fast", "parse error");
    check("heartbeat-interval", "-1", "parse error");
    check("heartbeat-interval", "18446744073709551616", "value out of range");
    check("quota-backend-bytes", "1e9", "parse error");
    check("watch-progress-notify-interval", "5", "parse error");
    check("distributed-tracing-sampling-rate", "x", "parse error");
    check("initial-cluster-state", "old", "invalid value");
    check("discovery-fallback", "x", "invalid value");
    check("v2-deprecation", "foo", r#"invalid value "foo""#);
    check("feature-gates", "Foo=true", "unrecognized feature gate: Foo");
    check("cors", "foo", "URL scheme must be http, https, unix, or unixs: foo");
    let reason = r#"strconv.ParseUint: parsing "99999999999": value out of range"#;
    check("max-concurrent-streams", "99999999999", reason);
    let reason = r#"parse "127.0.0.1:2380": first path segment in URL cannot contain colon"#;
    check("listen-peer-urls", "127.0.0.1:2380", reason);
    rejects("--auto-tls=yes", r#"invalid boolean value "yes" for -auto-tls: parse error"#);
    let error = parse("", &[("ETCD_AUTO_TLS", "yes")]).unwrap_err();
    assert_eq!(error.to_string(), r#"invalid value "yes" for ETCD_AUTO_TLS: parse error"#);
    assert!(!error.is_usage());
    assert!(parse("--auto-tls=yes", &[]).unwrap_err().is_usage());
}

#[test]
fn env_sets_unset_flags() {
    let raw =
        raw("--name m1", &[("ETCD_DATA_DIR", "/data"), ("ETCD_LOG_LEVEL", ""), ("HOME", "x")]);
    assert_eq!(raw.text("data-dir"), "/data");
    assert!(!raw.is_set("log-level"));
    assert!(raw.warnings.is_empty());
}

#[test]
fn rejects_flag_with_its_env_var() {
    let error = parse("--name m1", &[("ETCD_NAME", "m1")]).unwrap_err();
    let expected = "conflicting environment variable is shadowed by corresponding command-line flag \
                 (either unset environment variable or disable flag))";
    assert_eq!(error.to_string(), expected);
    assert_eq!(error.setting().as_deref(), Some("ETCD_NAME"));
}

#[test]
fn warns_about_ineffective_flags() {
    let raw = raw(
        "--backend-batch-limit 5 --max-snapshots 6 --vv --raft-read-timeout=5s",
        &[("ETCD_ON_K8S", "yes"), ("ETCD_ENABLE_V2", "true")],
    );
    let warnings = [
        Warning::UnknownEnvVar("ETCD_ON_K8S".to_owned()),
        Warning::NoEffect("backend-batch-limit"),
        Warning::Obsolete("enable-v2"),
        Warning::Deprecated {
            flag: "max-snapshots",
            message: "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
        },
        Warning::Obsolete("vv"),
    ];
    assert_eq!(raw.warnings, warnings);
}

#[test]
fn maps_removed_flag_to_successor() {
    let raw = raw(
        "--experimental-initial-corrupt-check=true \
         --experimental-watch-progress-notify-interval=5s \
         --experimental-corrupt-check-time=1m --corrupt-check-time=2m",
        &[("ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_ENABLED", "true")],
    );
    assert_eq!(raw.settings().watch_progress_notify_interval, Duration::from_secs(5));
    assert_eq!(raw.settings().corrupt_check_time, Duration::from_secs(120), "successor wins");
    let features = raw.features();
    assert!(features.initial_corrupt_check && features.compact_hash_check);
    let is_renamed = |warning: &&Warning| matches!(warning, Warning::Renamed { .. });
    let messages: Vec<String> =
        raw.warnings.iter().filter(is_renamed).map(Warning::to_string).collect();
    assert_eq!(
        messages[0],
        "--experimental-initial-corrupt-check was removed from etcd; treating it as \
         --feature-gates=InitialCorruptCheck=true"
    );
    assert_eq!(messages.len(), 4);
}

#[test]
fn explicit_gate_overrides_removed_flag() {
    let args =
        "--experimental-initial-corrupt-check=true --feature-gates=InitialCorruptCheck=false";
    assert!(!raw(args, &[]).features().initial_corrupt_check);
}

#[test]
fn names_are_unique_and_defaults_valid() {
    let mut seen = std::collections::BTreeSet::new();
    for flag in flags::all().chain(REMOVED.iter().map(|removed| &removed.flag)) {
        assert!(seen.insert(flag.name), "duplicate flag --{}", flag.name);
        let valid = flag.effect == Effect::Removed || value::check(flag.kind, flag.default).is_ok();
        assert!(valid, "--{} has the default {:?}", flag.name, flag.default);
    }
}

#[test]
fn successors_have_same_kind() {
    for removed in REMOVED {
        match removed.successor {
            Successor::Nothing => {}
            Successor::Gate(_) => {
                assert_eq!(removed.flag.kind, Kind::Bool, "{}", removed.flag.name)
            }
            Successor::Flag(name) => {
                let successor = flags::find(name).unwrap();
                assert_eq!(removed.flag.kind, successor.kind, "{name}");
            }
        }
    }
}

#[test]
fn own_flags_are_those_that_etcd_lacks() {
    let golden = include_str!("../../../../../tests/golden/flags.txt").lines();
    let etcd = Vec::from_iter(golden.filter_map(|line| line.split('\t').next()));
    let expected = flags::all().map(|flag| flag.name).filter(|name| !etcd.contains(name));
    assert_eq!(Vec::from_iter(flags::own().map(|flag| flag.name)), Vec::from_iter(expected));
}

#[test]
fn own_flags_and_variables_apply_beside_a_config_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "name: a\nregion: east\npeer-transport-security: {allowed-uri: [x]}")
        .unwrap();
    let with_file = |arguments| format!("--config-file {} {arguments}", file.path().display());
    let arguments = "--name b --region east --encryption-key-file k --backup-other-key-files c,d \
                     --peer-cert-allowed-uri x --close-on-cert-expiry";
    let environment = [("ETCD_AUDIT_LOG_DIR", "log"), ("ETCD_NAME", "c"), ("ETCD_MAX_WALS", "?")];
    let raw = raw(&with_file(arguments), &environment);
    let values = ["name", "encryption-key-file", "audit-log-dir"].map(|flag| raw.text(flag));
    assert_eq!(values, ["a", "k", "log"]);
    assert_eq!(raw.list("backup-other-key-files"), ["c", "d"]);
    assert!(raw.settings().close_on_cert_expiry);

    rejects(&with_file("--region west"), &Error::DiffersFromFile("region").to_string());
    std::fs::write(&file, "client-cert-allowed-uri: [x]").unwrap();
    rejects(&with_file(""), &Error::OutsideSection("client-cert-allowed-uri").to_string());
}
