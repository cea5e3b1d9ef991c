//! Tests that each lint detects its violations.

use super::*;

/// Asserts that `code` at `path` yields exactly the expected violation, or none for `None`.
#[track_caller]
fn lint(path: &str, code: &str, expected: Option<&str>) {
    let errors = check(Path::new(path), &format!("//! A file.\n{code}\n"));
    match (errors.as_slice(), expected) {
        ([], None) => (),
        ([error], Some(expected)) => assert!(error.ends_with(expected), "{error}"),
        _ => panic!("{path}: expected {expected:?}, found {errors:?}"),
    }
}

#[test]
fn detects_imports_between_tables() {
    let path = "src/tables/src/mvcc/range.rs";
    lint(path, "use crate::mvcc::Head;", None);
    let sideways = Some("range.rs:2: `mvcc` may not import `lease`");
    lint(path, "use crate::lease::Lease;", sideways);
    lint(path, "use crate::{\n mvcc::{A, B},\n lease,\n};", sideways);
    lint(path, "fn f(lease: crate::lease::Lease) {}", sideways);
    lint(path, "#[cfg(test)]\nuse crate::lease::Lease;", None);
}

#[test]
fn detects_imports_out_of_order() {
    let path = "src/requests/src/read/staleness.rs";
    lint(path, "use crate::{Error, peer_rpc::request};", None);
    let upward = Some("`read` may not import `quota`");
    lint(path, "use crate::{Error, quota::Quota};", upward);
    lint(path, "use crate::{Proposer, Quota};", upward);
    lint("src/requests/src/read.rs", "use super::quota;", upward);
    lint("src/member/src/options.rs", "use crate::election::timing;", None);
}

#[test]
fn detects_banned_type_names() {
    lint("src/requests/src/lib.rs", concat!("struct ", "Told;"), Some("by its standard term"));
    lint("src/requests/src/lib.rs", "struct SharedEvent;", None);
}

#[test]
fn detects_nondeterminism() {
    let expected = "in a module that must be deterministic";
    for code in ["let now = Instant::now();", "use std::collections::HashMap;", "rand::rng();"] {
        lint("src/state-machine/src/apply.rs", code, Some(expected));
        lint("src/tables/src/lease.rs", code, Some(expected));
        lint("src/tables/src/lease/expiry.rs", code, None);
        lint("src/requests/src/lib.rs", code, None);
    }
    lint("src/tables/src/mvcc.rs", "// no HashMap here", None);
    lint("src/tables/src/mvcc.rs", "let brand = brand::new();", None);
}

#[test]
fn detects_restricted_patterns() {
    lint(
        "src/tls/src/lib.rs",
        "std::env::var(X)",
        Some("only `config` and `cli` read the environment"),
    );
    lint("src/server/src/config/raw.rs", "std::env::vars_os()", None);
    lint("src/tls/src/lib.rs", "env!(X)", None);
    lint(
        "tests/processes/auth.rs",
        "eprintln!(\"SKIPPED\")",
        Some("`orrery_testkit::machine::skip`"),
    );
    lint("src/requests/src/lib.rs", "use super::super::x;", Some("use a `crate::` path"));
    let status = Some(
        "only src/api/src/grpc/status.rs, src/requests/src/error/status.rs, src/proto/src/server.rs may create a status",
    );
    lint("src/api/src/grpc/kv.rs", "Err(Status::internal(text))", status);
    lint("src/api/src/http.rs", "tonic::Status::new(code, text)", status);
    lint("src/api/src/grpc/status.rs", "Status::new(code, text)", None);
    lint("src/api/src/grpc/kv.rs", "MemberStatus::new()", None);
}

#[test]
fn detects_name_and_header_violations() {
    let name = "`utils` is too generic; name the file after its subject";
    lint("src/requests/src/utils.rs", "", Some(name));
    let errors = check(Path::new("src/requests/src/lib.rs"), "use std::fs;\n");
    assert!(errors[0].contains("missing module doc comment"), "{errors:?}");
}
