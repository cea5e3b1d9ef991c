//! The steps of `make test-long`, which take too long for every change. Each is a make target.

use std::{fs, io, path::PathBuf};

use anyhow::bail;
use xshell::{Shell, cmd};

use super::{
    provide_prometheus,
    step::{Outcome, Output, Runner},
};
use crate::{
    task::{cache, items, new_seed, option, subtask},
    tools::{self, go},
};

/// The steps that need neither Go nor root.
const RUST_STEPS: &[&str] = &[
    "rust-tests",
    "rust-tests-long",
    "simulate",
    "simulate-witness",
    "simulate-gray",
    "simulate-joining",
    "simulate-bootstrap",
    "simulate-read-modes",
    "simulate-batching",
    "fuzz",
];

const GO_STEPS: &[&str] = &[
    "web-ui-test",
    "etcd-suite",
    "interop",
    "interop-older",
    "recovery",
    "recovery-broken",
    "encryption-kills",
    "many-leases",
    "kubernetes",
    "advice-test",
    "upgrade-test",
    "runbook-test",
    "jetcd",
    "clients",
    "suites",
    "bench-smoke",
];

const ROOT_STEPS: &[&str] = &[
    "jepsen-smoke",
    "memory-limit",
    "memory-stress",
    "deb-test",
    "systemd-test",
    "compose-test",
    "compose-up-test",
    "compose-kubernetes-test",
    "helm-test",
    "release-test",
    "arm64-test",
    "reproducible-test",
];

/// The steps that run only when they are named.
const OPTIONAL_STEPS: &[&str] = &[
    "conformance",
    "conformance-fuzz",
    "golden",
    "prometheus-test",
    "cluster-tests",
    "cluster-tests-etcd",
    "fault-rounds",
    "big-restart",
    "jepsen-soak",
];

/// Runs the steps in `STEPS`, or all but the optional ones. With `RESUME=1`, it leaves out those
/// that have passed in full on this commit.
pub(super) fn run(sh: &Shell, runner: &Runner) -> anyhow::Result<()> {
    let named = items(sh, "STEPS");
    let named = Vec::from_iter(named.iter().map(String::as_str));
    let default = [RUST_STEPS, GO_STEPS, ROOT_STEPS].concat();
    let all = [&default, OPTIONAL_STEPS].concat();
    if let Some(unknown) = named.iter().find(|name| !all.contains(name)) {
        bail!("unknown step {unknown:?}; valid steps: {}", all.join(" "));
    }
    let has_go = go::install(sh).is_ok();
    provide_prometheus(sh);
    let is_resuming = option(sh, "RESUME").is_some();
    let passes = Passes { dir: cache("passed-steps") };
    for name in if named.is_empty() { default } else { named } {
        let commit = clean_commit(sh);
        if is_resuming && commit.as_ref().is_some_and(|commit| passes.contains(commit, name)) {
            println!("=== {name} has passed on this commit");
        } else if GO_STEPS.contains(&name) && !has_go {
            runner.skip(name, "Go is not installed");
        } else if ROOT_STEPS.contains(&name) && !tools::is_root() {
            runner.skip(name, "requires root");
        } else {
            let options = match name {
                "fuzz" => Some(("SECONDS_EACH", "60".to_owned())),
                "jepsen-smoke" => Some(("SEED", "1".to_owned())),
                // The short suites run these with a fixed seed.
                "rust-tests" | "interop" => Some(("SEED", new_seed(sh))),
                _ => None,
            };
            let outcome = runner.run(name, subtask(sh, name).envs(options).into(), Output::Live)?;
            if let Some(commit) = commit.filter(|it| clean_commit(sh).as_ref() == Some(it)) {
                passes.record(&commit, &outcome)?;
            }
        }
    }
    Ok(())
}

/// Returns the commit of the checkout, unless that has changes.
fn clean_commit(sh: &Shell) -> Option<String> {
    cmd!(sh, "git status --porcelain").read().ok().filter(String::is_empty)?;
    cmd!(sh, "git rev-parse HEAD").read().ok()
}

/// The steps that have passed in full, as one empty file for each commit and step.
struct Passes {
    dir: PathBuf,
}

impl Passes {
    fn record(&self, commit: &str, outcome: &Outcome) -> io::Result<()> {
        if outcome.has_failed || !outcome.skips.is_empty() {
            return Ok(());
        }
        fs::create_dir_all(&self.dir)?;
        fs::write(self.file(commit, &outcome.name), "")
    }

    fn contains(&self, commit: &str, step: &str) -> bool {
        self.file(commit, step).exists()
    }

    fn file(&self, commit: &str, step: &str) -> PathBuf {
        self.dir.join(format!("{commit}-{step}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_only_a_full_pass_and_only_for_its_commit() {
        let passed = Outcome { name: "one".to_owned(), ..Outcome::default() };
        let failed = Outcome { has_failed: true, ..passed.clone() };
        let partial = Outcome { skips: vec!["disks: no root".to_owned()], ..passed.clone() };
        for (outcome, is_recorded) in [(passed, true), (failed, false), (partial, false)] {
            let dir = tempfile::tempdir().unwrap();
            let passes = Passes { dir: dir.path().join("passed") };
            passes.record("abc", &outcome).unwrap();
            assert_eq!(passes.contains("abc", "one"), is_recorded, "{outcome:?}");
            assert!(!passes.contains("def", "one") && !passes.contains("abc", "two"));
        }
    }

    #[test]
    fn each_step_is_a_task() {
        for name in [RUST_STEPS, GO_STEPS, ROOT_STEPS, OPTIONAL_STEPS].concat() {
            crate::find(name).unwrap();
        }
    }

    #[test]
    fn rejects_an_unknown_step_before_it_runs_any() {
        let runner = Runner::new().unwrap();
        let sh = Shell::new().unwrap();
        sh.set_var("STEPS", "fuzz,typo");
        let error = run(&sh, &runner).unwrap_err().to_string();
        assert!(error.starts_with("unknown step \"typo\""), "{error}");
        assert!(runner.into_outcomes().is_empty());
    }
}
