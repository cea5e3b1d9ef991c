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
fn detects_upward_and_sideways_imports() {
    let path = "src/store/mvcc/range.rs";
    lint(path, "use crate::mvcc::Head;", None);
    let sideways = Some("range.rs:2: `mvcc` may not import `lease`");
    lint(path, "use crate::lease::Lease;", sideways);
    lint(path, "use crate::{\n mvcc::{A, B},\n lease,\n};", sideways);
    lint(path, "fn f(lease: crate::lease::Lease) {}", sideways);
    lint(path, "#[cfg(test)]\nuse crate::lease::Lease;", None);
    lint("src/base/fs.rs", "use crate::tls::Error;", Some("`fs` may not import `tls`"));
    lint("src/tools/up.rs", "use crate::sla;", None);
    lint("src/base/shiny.rs", "", Some("`shiny` has no layer: add it to layers.rs"));
}

#[test]
fn detects_imports_out_of_order() {
    let path = "src/node/read/staleness.rs";
    lint(path, "use crate::{Error, peer_rpc::request};", None);
    let upward = Some("`read` is below `quota`, and may not import it");
    lint(path, "use crate::{Error, quota::Quota};", upward);
    lint(path, "use crate::{Proposer, Quota};", upward);
    lint("src/node/read.rs", "use super::quota;", upward);
    lint("src/member/options.rs", "use crate::election::timing;", None);
}

#[test]
fn detects_banned_type_names() {
    lint("src/node/lib.rs", concat!("struct ", "Told;"), Some("by its standard term"));
    lint("src/node/lib.rs", "struct SharedEvent;", None);
}

#[test]
fn detects_nondeterminism() {
    let expected = "in a module that must be deterministic";
    for code in ["let now = Instant::now();", "use std::collections::HashMap;", "rand::rng();"] {
        lint("src/state_machine/apply.rs", code, Some(expected));
        lint("src/store/lease.rs", code, Some(expected));
        lint("src/store/lease/expiry.rs", code, None);
        lint("src/node/lib.rs", code, None);
    }
    lint("src/store/mvcc.rs", "// no HashMap here", None);
    lint("src/store/mvcc.rs", "let brand = brand::new();", None);
}

#[test]
fn detects_restricted_patterns() {
    lint(
        "src/base/tls.rs",
        "std::env::var(X)",
        Some("only `config` and `tool` read the environment"),
    );
    lint("src/cli/config/raw.rs", "std::env::vars_os()", None);
    lint("src/base/tls.rs", "env!(X)", None);
    lint("tests/processes/auth.rs", "eprintln!(\"SKIPPED\")", Some("`testkit::machine::skip`"));
    let unwrap = "outside tests, return the error or use `expect` with a reason";
    lint("src/base/tls.rs", "read(path).unwrap();", Some(unwrap));
    lint("src/base/tls.rs", "read(path).unwrap_or(0);", None);
    lint("src/base/tls.rs", "#[cfg(test)]\nread(path).unwrap();", None);
    let allow = "use `#[expect(..., reason = \"...\")]` instead";
    lint("src/base/tls.rs", "#[allow(dead_code)]", Some(allow));
    lint("src/node/lib.rs", "use super::super::x;", Some("use a `crate::` path"));
    let status = Some(
        "only src/api/grpc/status.rs, src/node/error/status.rs, src/base/proto/server.rs may create a status",
    );
    lint("src/api/grpc/kv.rs", "Err(Status::internal(text))", status);
    lint("src/api/http.rs", "tonic::Status::new(code, text)", status);
    lint("src/api/grpc/status.rs", "Status::new(code, text)", None);
    lint("src/api/grpc/kv.rs", "MemberStatus::new()", None);
}

#[test]
fn detects_size_name_and_header_violations() {
    let function =
        |lines: usize| format!("pub(crate) async fn f() {{\n{}}}", "    x;\n".repeat(lines));
    lint("src/node/lib.rs", &function(68), None);
    lint("src/node/lib.rs", &function(69), Some("a function over 70 lines"));
    lint("src/node/lib.rs", &"x;\n".repeat(498), None);
    lint("src/node/lib.rs", &"x;\n".repeat(500), Some("split the file"));
    lint("src/node/lib.rs", &"x".repeat(101), Some("over 100 columns"));
    let name = "`utils` is too generic; name the file after its subject";
    lint("src/node/utils.rs", "", Some(name));
    let errors = check(Path::new("src/node/lib.rs"), "use std::fs;\n");
    assert!(errors[0].contains("missing module doc comment"), "{errors:?}");
}
