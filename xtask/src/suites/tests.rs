//! Tests that a suite reports failures, and the skips of each language.

use std::{fs, path::Path, process::Command, time::Duration};

use super::{
    EXPECTED_SKIPS,
    report::Report,
    step::{Output, Runner},
};

const CI: Option<&str> = Some(EXPECTED_SKIPS);

/// Runs a suite of one step, and checks its result and that it prints `text`.
#[track_caller]
fn check(expected_skips: Option<&str>, step: Command, has_passed: bool, text: &str) {
    let runner = Runner::new().unwrap();
    let output = runner.run("one", step, Output::Held).unwrap().output.join("\n");
    let report = Report::new(runner.into_outcomes(), expected_skips);
    let printed = output + "\n" + &report.render("run", Duration::ZERO);
    assert_eq!(report.has_passed(), has_passed, "{printed}");
    assert!(printed.contains(text), "{printed}");
}

fn sh(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

#[test]
fn reports_failures_with_their_last_lines() {
    check(CI, sh("true"), true, "0 parts skipped; failed: nothing");
    check(None, sh("false"), false, "failed: one");
    check(None, sh("kill -KILL $$"), false, "failed: one");
    check(None, sh("echo why >&2; false"), false, "=== last lines of one\nwhy\n");
    check(None, sh("echo '--- FAIL: TestA'; seq 20; false"), false, "20\n--- FAIL: TestA\n");
    let message = sh("echo '    a_test.go:7: why'; seq 20; false");
    check(None, message, false, "20\n    a_test.go:7: why\n");
}

#[test]
fn unexpected_skip_fails_only_in_ci() {
    check(None, sh("echo 'SKIPPED disks: no root'"), true, "  - disks: no root");
    check(CI, sh("echo 'SKIPPED: no root'"), false, "1 parts skipped; failed: unexpected-skips");
    check(CI, sh("echo 'SKIPPED advisories: cannot fetch them'"), true, "1 parts skipped");
    check(CI, sh(r"printf 'SKIPPED disks: \377\n'"), false, "failed: unexpected-skips");
    let hidden = sh(r#"echo "SKIPPED power_loss: no disk" >>"$ORRERY_SKIP_LOG""#);
    check(CI, hidden, false, "  - power_loss: no disk");
}

const GO_TESTS: &str = r#"package steps

import ("testing"; "time")

func TestSkips(t *testing.T) { t.Run("inner", func(t *testing.T) { t.Skip("no etcd") }) }
func TestPartly(t *testing.T) { t.Log("SKIPPED a part: no etcd") }
func TestFails(t *testing.T) { t.Error("wrong revision") }
func TestHangs(t *testing.T) { time.Sleep(time.Hour) }
"#;

#[test]
fn go_test_script_reports_skips_and_failures() {
    if Command::new("go").arg("version").output().is_err() {
        return println!("SKIPPED tests/go-test.sh: Go is not installed");
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("go.mod"), "module example.invalid/steps\n").unwrap();
    fs::write(dir.path().join("steps_test.go"), GO_TESTS).unwrap();
    let script = Path::new("../tests/go-test.sh").canonicalize().unwrap();
    let go_test = |arguments: &[&str]| {
        let mut command = Command::new(&script);
        command.args(arguments).current_dir(dir.path());
        command
    };
    check(CI, go_test(&["-run", "Skips"]), false, "  - TestSkips/inner: no etcd");
    check(None, go_test(&["-v", "-run", "Skips"]), true, "1 parts skipped");
    check(CI, go_test(&["-run", "Partly"]), false, "  - a part: no etcd");
    check(None, go_test(&["-run", "Fails"]), false, "wrong revision");
    check(None, go_test(&["-timeout", "100ms", "-run", "Hangs"]), false, "test timed out");
    let broken = format!("{GO_TESTS}func broken() {{ missing() }}\n");
    fs::write(dir.path().join("steps_test.go"), broken).unwrap();
    check(None, go_test(&[]), false, "undefined: missing");
}
