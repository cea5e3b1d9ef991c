//! Golden tests against etcd's flags and flag errors, recorded in `tests/golden/`.
//!
//! `make golden` compares the files with the etcd binary in `ETCD`. With `ORRERY_GOLDEN_RECORD=1`
//! it rewrites them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::{Command, Stdio},
};

use tempfile::TempDir;

use super::{invalid_input::run_failing, orrery};
use orrery_testkit::{machine::skip, peers, wait::DEADLINE};

const FLAGS: &str = include_str!("../../golden/flags.txt");
const ERRORS: &str = include_str!("../../golden/refusals.txt");

/// Parses `--help` output into flag names and their printed defaults.
fn parse_help(help: &str) -> BTreeMap<String, String> {
    let flag = |line: &str| {
        let line = line.strip_prefix("  --")?;
        let (name, default) = line.split_once(' ').unwrap_or((line, ""));
        Some((name.to_owned(), default.trim_matches('\'').to_owned()))
    };
    help.lines().filter_map(flag).collect()
}

fn lines(golden: &str) -> impl Iterator<Item = Vec<&str>> {
    golden.lines().map(|line| line.split('\t').collect())
}

/// Returns the default that Orrery's help must print, given etcd's. `None` means that the flag must
/// not exist.
fn expected<'a>(name: &str, printed: &'a str) -> Option<&'a str> {
    match (name, printed) {
        // Differs so that neither server opens the other's data by accident.
        ("data-dir", _) => Some("${name}.orrery"),
        // Still listed in etcd's help, although etcd no longer accepts them.
        ("discovery" | "discovery-proxy", _) => None,
        // etcd's actual defaults, which its help omits.
        ("max-concurrent-streams", "math.MaxUint32") => Some("4294967295"),
        ("backend-batch-interval" | "compaction-sleep-interval", "") => Some("0s"),
        ("bootstrap-defrag-threshold-megabytes", "") => Some("0"),
        ("downgrade-check-time", "") => Some("5s"),
        ("enable-grpc-gateway", "") => Some("true"),
        ("memory-mlock", "") => Some("false"),
        ("snapshot-catchup-entries", "") => Some("5000"),
        (_, printed) => Some(printed),
    }
}

#[test]
fn flags_and_defaults_match_etcd() {
    let output = orrery(Path::new(".")).arg("--help").output().unwrap();
    let mut flags = parse_help(&String::from_utf8(output.stdout).unwrap());
    for line in lines(FLAGS) {
        let [name, printed] = line.as_slice() else { panic!("{line:?}") };
        assert_eq!(flags.remove(*name).as_deref(), expected(name, printed), "--{name}");
    }
    // Released Orrery flags must not disappear. Add a new flag here once it is released.
    let released = [
        "auto-disarm-nospace",
        "default-consistency",
        "disk-reserve-bytes",
        "identity-consistency",
        "listen-consistency",
        "region",
        "role",
        "timing",
        "zone",
    ];
    for name in released {
        assert!(flags.contains_key(name), "--{name} was removed");
    }
}

#[test]
fn flag_errors_and_exit_codes_match_etcd() {
    for line in lines(ERRORS) {
        let [code, arguments, msg] = line.as_slice() else { panic!("{line:?}") };
        let arguments: Vec<&str> = arguments.split(' ').collect();
        let output = run_failing(&arguments, code.parse().unwrap());
        let actual = error_message(code, &String::from_utf8_lossy(&output.stderr));
        assert_eq!(actual.as_deref(), Some(*msg), "{arguments:?}");
    }
}

/// Extracts the error message from the stderr of a process that exited with `code`.
fn error_message(code: &str, stderr: &str) -> Option<String> {
    if code == "2" {
        return stderr.lines().next().map(str::to_owned);
    }
    let error = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).ok()?;
        Some(line["error"].as_str()?.to_owned())
    };
    stderr.lines().rev().find_map(error)
}

#[test]
#[ignore = "needs an etcd: make golden"]
fn golden_files_match_etcd() {
    let Some(etcd) = peers::etcd() else {
        return skip("etcd's own flags: no etcd");
    };
    let help = Command::new(&etcd).arg("--help").output().unwrap();
    let help = [help.stdout, help.stderr].concat();
    let defaults = parse_help(&String::from_utf8(help).unwrap());
    let flags: String =
        defaults.iter().map(|(name, default)| format!("{name}\t{default}\n")).collect();
    let errors = lines(ERRORS).map(|line| {
        let (code, msg) = etcd_error(&etcd, line[1]);
        format!("{code}\t{}\t{msg}\n", line[1])
    });
    let errors: BTreeSet<String> = errors.collect();
    let errors: String = errors.into_iter().collect();
    for (file, recorded, actual) in [("flags.txt", FLAGS, flags), ("refusals.txt", ERRORS, errors)]
    {
        if std::env::var_os("ORRERY_GOLDEN_RECORD").is_some() {
            std::fs::write(Path::new("tests/golden").join(file), actual).unwrap();
        } else {
            assert_eq!(actual, recorded, "{file}");
        }
    }
}

/// Runs etcd with `arguments`, and returns its exit code and error message.
fn etcd_error(etcd: &Path, arguments: &str) -> (String, String) {
    let dir = TempDir::new().unwrap();
    let log = std::fs::File::create(dir.path().join("stderr")).unwrap();
    // An etcd that accepts the arguments would never exit.
    let mut command = Command::new("timeout");
    command.arg(DEADLINE.as_secs().to_string()).arg(etcd).args(arguments.split(' '));
    command.current_dir(dir.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    let status = command.status().unwrap();
    let code = status.code().unwrap().to_string();
    let stderr = std::fs::read_to_string(dir.path().join("stderr")).unwrap();
    let msg = error_message(&code, &stderr).unwrap_or_else(|| panic!("{arguments}: {stderr}"));
    (code, msg)
}
