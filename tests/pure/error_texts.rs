//! Checks that each etcd error is triggered by a script or test, or is listed as untestable.

use std::{collections::BTreeSet, fs};

const ETCD_ERRORS: &str = include_str!("../golden/etcd_errors.txt");

/// The errors that Orrery can return. A unit test checks this list against the code.
const ORRERY_ERRORS: &str = include_str!("../golden/errors.txt");

/// etcd sends these two with the code `Unknown`.
const SENT_AS_UNKNOWN: [&str; 2] =
    ["ErrGRPCMemberNotEnoughStarted", "ErrGRPCRequestTooManyRequests"];

struct EtcdError<'a> {
    name: &'a str,
    text: &'a str,
    /// Code and message as the client receives them.
    status: String,
    /// The kind of coverage (`script`, `test`, `race` or `never`) and its argument.
    coverage: (&'a str, &'a str),
}

fn etcd_errors() -> Vec<EtcdError<'static>> {
    let lines: Vec<&str> = ETCD_ERRORS.lines().filter(|line| !line.starts_with('#')).collect();
    let pairs = lines.chunks(2).map(|pair| {
        let [error, coverage] = pair else { panic!("{pair:?} has no coverage line") };
        let (name, status) = error.split_once(' ').expect("a name and a status");
        let (code, text) = status.split_once(": ").expect("a code and a text");
        let code = if SENT_AS_UNKNOWN.contains(&name) { "Unknown" } else { code };
        let coverage = coverage.trim_start().split_once(' ').expect("a kind and an argument");
        EtcdError { name, text, status: format!("{code}: {text}"), coverage }
    });
    pairs.collect()
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns a function's source, from its declaration to its closing brace.
fn body<'a>(source: &'a str, function: &str) -> Option<&'a str> {
    let start = ["fn ", "func "].iter().find_map(|keyword| {
        let (generic, plain) = (format!("{keyword}{function}<"), format!("{keyword}{function}("));
        source.find(&generic).or_else(|| source.find(&plain))
    })?;
    let rest = &source[start..];
    Some(&rest[..rest.find("\n}")?])
}

/// Returns a message if the coverage listed for `error` does not hold.
fn check_coverage(error: &EtcdError) -> Option<String> {
    let is_returned = ORRERY_ERRORS.lines().any(|line| line == error.status);
    let (kind, arg) = error.coverage;
    let holds = match kind {
        "script" => {
            let line = format!("error {}", error.status);
            is_returned && read(&format!("tests/conformance/{arg}")).lines().any(|l| l == line)
        }
        "test" => {
            let (file, function) = arg.split_once(' ').expect("a file and a function");
            let source = read(file);
            let body = body(&source, function).unwrap_or_default();
            is_returned && (body.contains(error.name) || body.contains(error.text))
        }
        "race" => is_returned,
        "never" => !is_returned,
        _ => false,
    };
    (!holds).then(|| format!("{} ({}): {kind} {arg}", error.name, error.status))
}

#[test]
fn every_etcd_error_is_covered() {
    let errors = etcd_errors();
    let texts: BTreeSet<&str> = errors.iter().map(|error| error.text).collect();
    assert_eq!((errors.len(), texts.len()), (63, 63));
    let problems: Vec<String> = errors.iter().filter_map(check_coverage).collect();
    assert!(problems.is_empty(), "incorrect coverage:\n{}", problems.join("\n"));
}
