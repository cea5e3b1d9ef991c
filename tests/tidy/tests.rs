//! Tests that each lint detects its violations.

use super::*;

/// Asserts that `code` at `path` yields exactly the expected violation, or none for `None`.
#[track_caller]
fn finds(path: &str, code: &str, fault: Option<&str>) {
    let found = check(Path::new(path), &format!("//! A file.\n{code}\n"));
    match (found.as_slice(), fault) {
        ([], None) => (),
        ([one], Some(fault)) => assert!(one.ends_with(fault), "{one}"),
        _ => panic!("{path}: expected {fault:?}, found {found:?}"),
    }
}

#[test]
fn imports_upward_and_sideways_are_found() {
    finds("src/server/mvcc/range.rs", "use crate::storage::Storage;", None);
    let sideways = Some("range.rs:2: `mvcc` may not import `lease`");
    finds("src/server/mvcc/range.rs", "use crate::lease::Lease;", sideways);
    finds("src/server/mvcc/range.rs", "use crate::{\n storage::{A, B},\n lease,\n};", sideways);
    finds("src/server/mvcc/range.rs", "fn f(lease: crate::lease::Lease) {}", sideways);
    let files = Some("`mvcc` may not import `log`");
    finds("src/server/mvcc.rs", "use base::{log::Log, types::Revision};", files);
    finds("src/tools/up.rs", "use crate::sla;", None);
    finds("src/server/raft.rs", "use crate::node::Node;", Some("`raft` may not import `node`"));
    finds("src/server/grpc/kv.rs", "use crate::raft::Raft;", Some("`grpc` may not import `raft`"));
    finds("src/server/cli/serve.rs", "use crate::{grpc, node, raft};", None);
    let nameless = "`shiny` has no layer: add it to LAYERS and ARCHITECTURE.md";
    finds("src/server/shiny.rs", "", Some(nameless));
    finds("src/server/mvcc.rs", "#[cfg(test)]\nuse crate::raft::Raft;", None);
}

#[test]
fn floors_that_reach_upward_are_found() {
    let path = "src/server/node/requests/read.rs";
    finds(path, "use crate::node::{Error, members::ask::Leader};", None);
    let upward = Some("`requests` is below `leader`, and may not import it");
    finds(path, "use crate::node::{Error, leader::keeper::LeaseKeeper};", upward);
    finds(path, "use crate::node::{Proposer, TimingRules};", upward);
    finds("src/server/node/requests.rs", "use super::leader::jobs;", upward);
    finds("src/server/node/options.rs", "use crate::node::leader::jobs;", None);
}

#[test]
fn what_members_could_do_differently_is_found() {
    let fault = "in a module that must be deterministic";
    for code in ["let now = Instant::now();", "use std::collections::HashMap;", "rand::rng();"] {
        finds("src/server/state_machine/apply.rs", code, Some(fault));
        finds("src/server/lease.rs", code, Some(fault));
        finds("src/server/lease/expiry.rs", code, None);
        finds("src/server/node.rs", code, None);
    }
    finds("src/server/mvcc.rs", "// no HashMap here", None);
    finds("src/server/mvcc.rs", "let brand = brand::new();", None);
}

#[test]
fn words_out_of_place_are_found() {
    finds("src/server/storage.rs", "use rocksdb::DB;", None);
    finds("src/server/mvcc.rs", "use rocksdb::DB;", Some("only `storage` may use RocksDB"));
    finds("src/server/node.rs", "use openraft::Raft;", Some("only `raft` may use openraft"));
    finds(
        "src/base/tls.rs",
        "std::env::var(X)",
        Some("only `config` and `tool` read the environment"),
    );
    finds("src/server/config/raw.rs", "std::env::vars_os()", None);
    finds("src/base/tls.rs", "env!(X)", None);
    let unwrap = "outside tests, return the error or use `expect` with a reason";
    finds("src/base/tls.rs", "read(path).unwrap();", Some(unwrap));
    finds("src/base/tls.rs", "read(path).unwrap_or(0);", None);
    finds("src/base/tls.rs", "#[cfg(test)]\nread(path).unwrap();", None);
    let allow = "use `#[expect(..., reason = \"...\")]` instead";
    finds("src/base/tls.rs", "#[allow(dead_code)]", Some(allow));
    finds("src/server/node.rs", "use super::super::x;", Some("use a `crate::` path"));
    let status = Some("only src/server/grpc/status.rs may create a status");
    finds("src/server/grpc/kv.rs", "Err(Status::internal(text))", status);
    finds("src/server/http.rs", "tonic::Status::new(code, text)", status);
    finds("src/server/grpc/status.rs", "Status::new(code, text)", None);
    finds("src/server/grpc/kv.rs", "MemberStatus::new()", None);
}

#[test]
fn files_that_are_too_long_or_say_nothing_are_found() {
    let function =
        |lines: usize| format!("pub(crate) async fn f() {{\n{}}}", "    x;\n".repeat(lines));
    finds("src/server/node.rs", &function(68), None);
    finds("src/server/node.rs", &function(69), Some("a function over 70 lines"));
    finds("src/server/node.rs", &"x;\n".repeat(498), None);
    finds("src/server/node.rs", &"x;\n".repeat(500), Some("split the file"));
    finds("src/server/node.rs", &"x".repeat(101), Some("over 100 columns"));
    let name = "`utils` is too generic; name the file after its subject";
    finds("src/server/node/utils.rs", "", Some(name));
    let unsaid = check(Path::new("src/server/node.rs"), "use std::fs;\n");
    assert!(unsaid[0].contains("missing module doc comment"), "{unsaid:?}");
}
