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
    lint("src/server/mvcc/range.rs", "use crate::storage::Storage;", None);
    let sideways = Some("range.rs:2: `mvcc` may not import `lease`");
    lint("src/server/mvcc/range.rs", "use crate::lease::Lease;", sideways);
    lint("src/server/mvcc/range.rs", "use crate::{\n storage::{A, B},\n lease,\n};", sideways);
    lint("src/server/mvcc/range.rs", "fn f(lease: crate::lease::Lease) {}", sideways);
    let files = Some("`mvcc` may not import `log`");
    lint("src/server/mvcc.rs", "use base::{log::Log, types::Revision};", files);
    lint("src/tools/up.rs", "use crate::sla;", None);
    lint("src/server/raft.rs", "use crate::node::Node;", Some("`raft` may not import `node`"));
    lint("src/server/grpc/kv.rs", "use crate::raft::Raft;", Some("`grpc` may not import `raft`"));
    lint("src/server/cli/serve.rs", "use crate::{grpc, node, raft};", None);
    let no_layer = "`shiny` has no layer: add it to LAYERS and ARCHITECTURE.md";
    lint("src/server/shiny.rs", "", Some(no_layer));
    lint("src/server/mvcc.rs", "#[cfg(test)]\nuse crate::raft::Raft;", None);
}

#[test]
fn detects_upward_imports_in_node() {
    let path = "src/server/node/read/staleness.rs";
    lint(path, "use crate::node::{Error, peer_rpc::request};", None);
    let upward = Some("`read` is below `election`, and may not import it");
    lint(path, "use crate::node::{Error, election::placement::Placement};", upward);
    lint(path, "use crate::node::{Proposer, TimingPolicy};", upward);
    lint("src/server/node/read.rs", "use super::election::timing;", upward);
    lint("src/server/node/options.rs", "use crate::node::election::timing;", None);
}

#[test]
fn detects_banned_type_names() {
    lint("src/server/node.rs", concat!("struct ", "Told;"), Some("by its standard term"));
    lint("src/server/node.rs", "struct SharedEvent;", None);
}

#[test]
fn detects_nondeterminism() {
    let expected = "in a module that must be deterministic";
    for code in ["let now = Instant::now();", "use std::collections::HashMap;", "rand::rng();"] {
        lint("src/server/state_machine/apply.rs", code, Some(expected));
        lint("src/server/lease.rs", code, Some(expected));
        lint("src/server/lease/expiry.rs", code, None);
        lint("src/server/node.rs", code, None);
    }
    lint("src/server/mvcc.rs", "// no HashMap here", None);
    lint("src/server/mvcc.rs", "let brand = brand::new();", None);
}

#[test]
fn detects_restricted_patterns() {
    lint("src/server/storage.rs", "use rocksdb::DB;", None);
    lint("src/server/mvcc.rs", "use rocksdb::DB;", Some("only `storage` may use RocksDB"));
    lint("src/server/node.rs", "use openraft::Raft;", Some("only `raft` may use openraft"));
    lint(
        "src/base/tls.rs",
        "std::env::var(X)",
        Some("only `config` and `tool` read the environment"),
    );
    lint("src/server/config/raw.rs", "std::env::vars_os()", None);
    lint("src/base/tls.rs", "env!(X)", None);
    let unwrap = "outside tests, return the error or use `expect` with a reason";
    lint("src/base/tls.rs", "read(path).unwrap();", Some(unwrap));
    lint("src/base/tls.rs", "read(path).unwrap_or(0);", None);
    lint("src/base/tls.rs", "#[cfg(test)]\nread(path).unwrap();", None);
    let allow = "use `#[expect(..., reason = \"...\")]` instead";
    lint("src/base/tls.rs", "#[allow(dead_code)]", Some(allow));
    lint("src/server/node.rs", "use super::super::x;", Some("use a `crate::` path"));
    let status = Some("only src/server/grpc/status.rs may create a status");
    lint("src/server/grpc/kv.rs", "Err(Status::internal(text))", status);
    lint("src/server/http.rs", "tonic::Status::new(code, text)", status);
    lint("src/server/grpc/status.rs", "Status::new(code, text)", None);
    lint("src/server/grpc/kv.rs", "MemberStatus::new()", None);
}

#[test]
fn detects_size_name_and_header_violations() {
    let function =
        |lines: usize| format!("pub(crate) async fn f() {{\n{}}}", "    x;\n".repeat(lines));
    lint("src/server/node.rs", &function(68), None);
    lint("src/server/node.rs", &function(69), Some("a function over 70 lines"));
    lint("src/server/node.rs", &"x;\n".repeat(498), None);
    lint("src/server/node.rs", &"x;\n".repeat(500), Some("split the file"));
    lint("src/server/node.rs", &"x".repeat(101), Some("over 100 columns"));
    let name = "`utils` is too generic; name the file after its subject";
    lint("src/server/node/utils.rs", "", Some(name));
    let errors = check(Path::new("src/server/node.rs"), "use std::fs;\n");
    assert!(errors[0].contains("missing module doc comment"), "{errors:?}");
}
