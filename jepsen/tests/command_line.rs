//! CLI tests. Actual runs require root and are covered by `make jepsen-smoke`.

#![expect(clippy::unwrap_used, reason = "only tests use this")]

use std::process::{Command, Output};

fn jepsen(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_jepsen")).args(args).output().unwrap()
}

#[test]
fn invalid_history_is_harness_failure() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("history.jsonl");
    std::fs::write(&path, "{}\n").unwrap();
    let output = jepsen(&["check", path.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(3));
    let line = String::from_utf8(output.stderr).unwrap();
    assert!(line.starts_with("jepsen: ") && line.contains("history.jsonl:1"), "{line}");
}

#[test]
fn unknown_workload_lists_valid_names() {
    let output = jepsen(&["run", "--workload", "no-such"]);
    let text = String::from_utf8(output.stderr).unwrap();
    // Not clap's 2, which would mean an unknown verdict.
    assert_eq!(output.status.code(), Some(3));
    assert!(text.contains("no-such") && text.contains("register"), "{text}");
}

#[test]
fn help_exits_successfully() {
    let output = jepsen(&["--help"]);
    assert_eq!(output.status.code(), Some(0));
    assert!(String::from_utf8(output.stdout).unwrap().contains("Exit status"));
}
