//! Tests of invalid command lines: the message, the exit status, and that no files are created.

use std::process::Output;

use tempfile::TempDir;

use super::{ANY_PORTS, orrery, run};

/// Asserts that a subcommand exits with status 1 and exactly this error, and writes no files.
#[track_caller]
pub(crate) fn command_error(arguments: &[&str], message: &str) {
    let output = run_failing(arguments, 1);
    assert_eq!(String::from_utf8_lossy(&output.stderr), format!("Error: {message}\n"));
}

/// Asserts a flag parse error. As with Go's flag package in etcd, it prints the usage and exits
/// with status 2.
#[track_caller]
fn parse_error(arguments: &[&str], message: &str) {
    let output = run_failing(arguments, 2);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.starts_with(&format!("{message}\nUsage:\n")), "{arguments:?}: {text}");
}

/// Asserts a validation error. As in etcd, it logs one line and exits with status 1.
#[track_caller]
fn config_error(arguments: &[&str], error: &str) {
    let line = last_line(&run_failing(arguments, 1));
    assert_eq!(line["msg"], "failed to verify flags", "{arguments:?}");
    assert_eq!(line["level"], "warn", "{arguments:?}");
    assert_eq!(line["error"], error, "{arguments:?}");
}

/// Asserts an error that is detected only during member startup.
#[track_caller]
fn startup_error(arguments: &[&str], error: &str) {
    let line = last_line(&run_failing(arguments, 1));
    assert_eq!(line["msg"], "failed to start", "{arguments:?}: {line}");
    assert_eq!(line["level"], "fatal");
    assert_eq!(line["error"], error, "{arguments:?}");
}

#[track_caller]
pub(crate) fn run_failing(arguments: &[&str], code: i32) -> Output {
    let dir = TempDir::new().unwrap();
    let output = run(dir.path(), arguments);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
    assert!(output.stdout.is_empty());
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "{arguments:?} created files");
    output
}

/// Returns the last log line, asserting that only warnings precede it.
#[track_caller]
pub(crate) fn last_line(output: &Output) -> serde_json::Value {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    let lines: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).expect(line)).collect();
    let (last, before) = lines.split_last().expect("log is empty");
    assert!(before.iter().all(|line| line["level"] == "warn"), "{text}");
    last.clone()
}

#[test]
fn rejects_invalid_command_lines_like_etcd() {
    parse_error(&["--no-such-flag=1"], "flag provided but not defined: -no-such-flag");
    parse_error(
        &["--election-timeout", "slow"],
        r#"invalid value "slow" for flag -election-timeout: parse error"#,
    );
    parse_error(
        &["--listen-peer-urls", "127.0.0.1:2380"],
        r#"invalid value "127.0.0.1:2380" for flag -listen-peer-urls: parse "127.0.0.1:2380": first path segment in URL cannot contain colon"#,
    );
    config_error(&["--name=a", "serve"], r#""serve" is not a valid flag"#);
    command_error(&["bakup"], r#""bakup" is not a valid flag or command; did you mean "backup"?"#);
    command_error(
        &["help", "x"],
        r#""x" is not a valid flag or command; `orrery help` lists the commands"#,
    );
    config_error(&["--config-file", "x.yml"], "open x.yml: no such file or directory");
    startup_error(
        &["--name", "a", "--initial-cluster", "b=http://localhost:2380"],
        r#"couldn't find local name "a" in the initial cluster configuration"#,
    );
    startup_error(
        &["--peer-cert-file", "no.crt", "--peer-key-file", "no.key"],
        "open no.crt: no such file or directory",
    );
}

#[test]
fn rejects_port_in_use() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", taken.local_addr().unwrap());
    for flag in ["--listen-client-urls", "--listen-peer-urls", "--listen-metrics-urls"] {
        let arg = format!("{flag}={url}");
        let reason = "cannot listen: Address already in use (os error 98)";
        startup_error(&[&ANY_PORTS[..], &[&arg]].concat(), &format!("{arg}: {reason}"));
    }
}

#[test]
fn rejects_flag_combined_with_env_var() {
    let dir = TempDir::new().unwrap();
    let output = orrery(dir.path()).args(["--name", "a"]).env("ETCD_NAME", "a").output().unwrap();
    let line = String::from_utf8(output.stderr).unwrap();
    let msg = "conflicting environment variable is shadowed by corresponding command-line flag";
    assert!(line.contains(msg) && line.contains("ETCD_NAME"), "{line}");
    assert_eq!((output.status.code(), line.lines().count()), (Some(1), 1));
}

#[test]
fn rejects_etcd_data_dir_without_modifying_it() {
    let dir = TempDir::new().unwrap();
    let log = dir.path().join("data/member/wal");
    std::fs::create_dir_all(&log).unwrap();
    std::fs::write(log.join("0-0.wal"), "").unwrap();
    let output = run(dir.path(), &["--data-dir", "data"]);
    let line = last_line(&output).to_string();
    assert!(line.contains("orrery snapshot restore"), "{line}");
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(std::fs::read_dir(dir.path().join("data")).unwrap().count(), 1);
}
