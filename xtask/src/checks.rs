//! The individual lints and tests, which the suites combine.
//!
//! `ORRERY_BIN` names a server to test instead of this checkout's; it can be a real etcd. `ETCD`
//! names an etcd to compare with instead of the pinned one.

pub(crate) mod clients;
pub(crate) mod deployments;
pub(crate) mod kubernetes;
pub(crate) mod lints;
pub(crate) mod rust;

use std::path::PathBuf;

use anyhow::Context;
use xshell::{Cmd, Shell, cmd};

use crate::{
    optimised,
    task::{option, target},
    tools::{self, go},
};

/// Returns the server to test, which is the test build by default. That has failpoints.
fn tested(sh: &Shell) -> anyhow::Result<PathBuf> {
    given_or(sh, || {
        tools::setup(sh)?;
        // Cargo builds the server for an integration test, and this is the smallest.
        cmd!(sh, "cargo test --quiet --no-run --test tidy").run()?;
        Ok(target(sh, "debug/orrery"))
    })
}

/// Returns the server to measure or package, which is the release build by default.
pub(crate) fn shipped(sh: &Shell) -> anyhow::Result<PathBuf> {
    given_or(sh, || optimised::shipped(sh))
}

/// Returns the etcd to compare with.
pub(crate) fn etcd(sh: &Shell) -> anyhow::Result<PathBuf> {
    let pinned = || Ok(peers(sh)?.join("etcd"));
    option(sh, "ETCD").map_or_else(pinned, |given| Ok(given.into()))
}

/// Returns the directory with the pinned etcd, etcdctl and etcdutl.
pub(crate) fn peers(sh: &Shell) -> anyhow::Result<PathBuf> {
    go::peers(sh, None)
}

/// Returns the command that tests the Go packages in `tests/DIR`, and reports skipped tests.
fn go_test<'a>(sh: &'a Shell, dir: &str) -> anyhow::Result<Cmd<'a>> {
    go::install(sh)?;
    tools::install(sh, &[("jq", "jq")])?;
    let script = sh.current_dir().join("tests/go-test.sh");
    Ok(cmd!(sh, "env --chdir=tests/{dir} {script} -count=1"))
}

fn given_or(
    sh: &Shell,
    build: impl FnOnce() -> anyhow::Result<PathBuf>,
) -> anyhow::Result<PathBuf> {
    let Some(given) = option(sh, "ORRERY_BIN") else { return build() };
    std::fs::canonicalize(&given).with_context(|| format!("ORRERY_BIN={given}"))
}
