//! Determines the commit that a release build reports in `--version`.

use std::{env, process::Command};

/// Overrides the commit, for example in a source tree without Git metadata.
const VARIABLE: &str = "ORRERY_COMMIT";

/// Changes outside these paths do not affect the binary.
const SOURCES: [&str; 4] = ["src", "proto", "Cargo.toml", "Cargo.lock"];

/// Passes the commit to the compiler as `ORRERY_COMMIT`, if it is known.
///
/// The commit is read again only when a source changes. Otherwise every commit would cost a
/// link-time optimization, and in development builds a rebuild of the tests.
pub(crate) fn export() {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    if env::var("PROFILE").as_deref() != Ok("release") || env::var_os(VARIABLE).is_some() {
        return;
    }
    SOURCES.iter().for_each(|path| println!("cargo::rerun-if-changed={path}"));
    if let Some(commit) = git(&["rev-parse", "--short=12", "HEAD"]) {
        let changes = git(&[&["status", "--porcelain", "--"][..], &SOURCES].concat());
        let suffix = if changes.is_some_and(|changes| changes.is_empty()) { "" } else { "-dirty" };
        println!("cargo::rustc-env={VARIABLE}={commit}{suffix}");
    }
}

fn git(arguments: &[&str]) -> Option<String> {
    // A source tree that was unpacked into another repository must not report that one's commit.
    let output = Command::new("git").arg("--git-dir=.git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
