//! The lints that `make test` leaves out.

use std::collections::BTreeSet;

use anyhow::ensure;
use xshell::{Shell, cmd};

use crate::{
    task::{Task, task},
    tools::{self, go},
};

pub(crate) const TASKS: &[Task] = &[
    task("lints", "licences, advisories, features, scripts, rustdoc, clippy on all", |sh| {
        tools::setup(sh)?;
        dependencies(sh)?;
        features(sh)?;
        scripts(sh)?;
        cmd!(sh, "tests/clients/lint.sh").run()?;
        cmd!(sh, "cargo clippy --workspace --all-targets -- -D warnings").run()?;
        let doc = cmd!(sh, "cargo doc --workspace --no-deps --document-private-items");
        Ok(doc.env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private-intra-doc-links").run()?)
    }),
    task("go-check", "the formatting and lints of the Go code", go_code),
];

/// Checks the licences, sources and security advisories of dependencies.
fn dependencies(sh: &Shell) -> anyhow::Result<()> {
    let deny = tools::cargo_tool(sh, "cargo-deny", "0.19.0", &[])?;
    let check = || cmd!(sh, "{deny} --workspace --log-level error check --hide-inclusion-graph");
    check().args(["bans", "licenses", "sources"]).run()?;
    if cmd!(sh, "{deny} fetch db").ignore_stdout().ignore_stderr().run().is_ok() {
        check().arg("advisories").run()?;
    } else {
        println!("SKIPPED advisories: cannot fetch the advisory database");
    }
    Ok(())
}

/// Checks that `cargo build`, `make run` and the tests of each crate give the dependencies the
/// features that they have in the whole workspace. Otherwise they are compiled again.
fn features(sh: &Shell) -> anyhow::Result<()> {
    let resolved = |selection: &[&str]| -> anyhow::Result<BTreeSet<String>> {
        let tree = cmd!(sh, "cargo tree --locked --prefix none {selection...}");
        let tree = tree.args(["--format", "{p} {f}"]).read()?;
        // Only the workspace's crates depend on `fail`.
        let is_own = |line: &&str| line.contains(" (/") || line.starts_with("fail ");
        let lines = tree.lines().filter(|line| !line.is_empty() && !is_own(line));
        Ok(lines.map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
    };
    let all = resolved(&["--workspace"])?;
    let members = cmd!(sh, "cargo tree --workspace --depth 0 --prefix none").read()?;
    let members = members.lines().filter_map(|line| Some(vec!["-p", line.split_once(' ')?.0]));
    let build = vec!["--edges=no-dev"];
    let run = vec!["--edges=no-dev", "-p", "orrery", "-p", "orrery-workspace-hack"];
    for selection in members.chain([build, run]) {
        let own = resolved(&selection)?;
        let different = Vec::from_iter(own.difference(&all));
        ensure!(
            different.is_empty(),
            "with {selection:?}, these have other features than in the workspace: {different:#?}\n\
             Run `cargo hakari generate`, and give a new crate the dev-dependency workspace-hack."
        );
    }
    Ok(())
}

/// Runs shellcheck on the scripts, except for those that predate this check.
fn scripts(sh: &Shell) -> anyhow::Result<()> {
    if tools::install(sh, &[("shellcheck", "shellcheck")]).is_err() {
        println!("SKIPPED lints of shell scripts: shellcheck is not installed");
        return Ok(());
    }
    let shebang = "^#!(/usr/bin/env |/bin/)(ba)?sh";
    let all = cmd!(sh, "git grep --untracked -lE {shebang} -- :!*.rs :!*.go :!*.md").read()?;
    // Files that are only sourced need no shebang.
    let sourced = cmd!(sh, "git ls-files *.bash").read()?;
    let older = sh.read_file("tests/unlinted-scripts.txt")?;
    let mut scripts = BTreeSet::from_iter(all.lines().chain(sourced.lines()));
    scripts.retain(|script| !older.lines().any(|line| line == *script));
    let check = cmd!(sh, "shellcheck --external-sources --source-path=SCRIPTDIR {scripts...}");
    Ok(check.quiet().run()?)
}

fn go_code(sh: &Shell) -> anyhow::Result<()> {
    go::install(sh)?;
    let root = cmd!(sh, "go env -C tests GOROOT").read()?;
    let changes = cmd!(sh, "{root}/bin/gofmt -d tests").ignore_status().output()?;
    let text = [changes.stdout, changes.stderr].concat();
    ensure!(text.is_empty(), "gofmt:\n{}", String::from_utf8_lossy(&text));
    let all = cmd!(sh, "go list -C tests ./...").read()?;
    // That package contains only imports, and takes 10 minutes to compile.
    let packages = all.lines().filter(|package| !package.ends_with("/kubernetes"));
    Ok(cmd!(sh, "go vet -C tests {packages...}").quiet().run()?)
}
