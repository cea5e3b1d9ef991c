//! Tests with real clients, with other projects' suites, and of the manual's commands.

use std::path::{Path, PathBuf};

use tempfile::TempDir;
use xshell::{Cmd, Shell, cmd};

use super::{go_test, peers, shipped, tested};
use crate::{
    task::{Task, option_or, target, task, words},
    tools,
};

pub(crate) const TASKS: &[Task] = &[
    task("go-helpers", "the unit tests of the Go load generators and mocks", |sh| {
        let packages = "./gray ./members ./objects ./paired ./kubernetes/load ./kubernetes/plane \
            ./kubernetes/scenario";
        Ok(beside_etcd(sh, ".", &tested(sh)?)?.args(packages.split(' ')).run()?)
    }),
    task("interop", "Go's client, etcdctl, and migration from and to etcd", |sh| {
        let test = beside_etcd(sh, "interop", &tested(sh)?)?;
        Ok(test.args(["-parallel", "4", "-timeout", "40m", "./..."]).run()?)
    }),
    task("interop-older", "migration from etcd 3.4, 3.5 and 3.6", |sh| {
        script(sh, "tests/interop/older.sh")?.run()?;
        Ok(script(sh, "tests/interop/older.sh")?.arg("20").run()?)
    }),
    task("web-ui-test", "the web UI in Chromium (SCREENSHOTS=DIR keeps the images)", |sh| {
        Ok(script(sh, "tests/interop/web-ui.sh")?.run()?)
    }),
    task("manual-test", "the commands in the manual (PAGES=operate/backup)", |sh| {
        Ok(script(sh, MANUAL)?.args(words(sh, "PAGES")).run()?)
    }),
    task("formats-test", "open the data that the released builds wrote", |sh| {
        Ok(script(sh, MANUAL)?.args(scenarios_in(sh, "formats")?).run()?)
    }),
    task("runbook-test", "recovery and maintenance with TLS, users and encryption", runbooks),
    task("advice-test", "cause each finding of `status`, and follow it (SCENARIOS=quota)", |sh| {
        with_releases(sh, "advice")
    }),
    task(
        "upgrade-test",
        "upgrade each release, the previous one under load (SCENARIOS=0.2.0)",
        |sh| with_releases(sh, "upgrade"),
    ),
    task("recovery", "backup, undo, joins and migration under faults (SEEDS=500, SEED=1)", |sh| {
        recovery(sh, "TestEachCommand")
    }),
    task("recovery-broken", "check that those detect deliberate bugs", |sh| {
        recovery(sh, "TestBrokenBuilds")
    }),
    task("encryption-kills", "kill encrypting members, and search their files (KILLS=100)", |sh| {
        let test = go_test(sh, "interop")?.args(["-v", "-timeout", "60m", "-run", "NoKillLoses"]);
        let test = test.env("ENCRYPTION_KILLS", option_or(sh, "KILLS", "100"));
        Ok(test.env("ORRERY_BIN", tested(sh)?).run()?)
    }),
    task("many-leases", "100,000 leases and watches across a leader failure", |sh| {
        let test = beside_etcd(sh, "interop", &shipped(sh)?)?.env("ORRERY_MANY", "100000");
        Ok(test.args(["-v", "-timeout", "20m", "-run", "ManyLeasesAndWatches"]).run()?)
    }),
    task("clients", "Go, Python, Node and Java clients, compared with etcd (CLIENTS=go)", |sh| {
        Ok(script(sh, "tests/clients/run.sh")?.args(words(sh, "CLIENTS")).run()?)
    }),
    task("suites", "other projects' test suites, compared with etcd (SUITES=tooz)", |sh| {
        Ok(script(sh, "tests/suites/run.sh")?.args(words(sh, "SUITES")).run()?)
    }),
    task("jetcd", "jetcd with TLS and authentication (needs Java 25 and Maven)", |sh| {
        Ok(sh.cmd("tests/jetcd/run.sh").arg(tested(sh)?).run()?)
    }),
    task("etcd-suite", "etcd's tests/common (TESTS takes a pattern of `go test -run`)", |sh| {
        Ok(script(sh, "tests/etcd-suite/run.sh")?.arg(option_or(sh, "TESTS", ".")).run()?)
    }),
];

const MANUAL: &str = "tests/manual/run.sh";

/// The releases, and their commits.
const RELEASES: [(&str, &str); 4] = [
    ("0.1.0", "83e05e3"),
    ("0.2.0-preview", "6b24d98"),
    ("0.2.0", "fcf7ea10"),
    ("0.3.0", "b1c4f080"),
];

/// Returns the commit of the release `version`, and its server.
pub(super) fn released(sh: &Shell, version: &str) -> anyhow::Result<(&'static str, PathBuf)> {
    let (_, commit) = RELEASES.iter().find(|it| it.0 == version).expect("this is a release");
    Ok((commit, tools::earlier_server(sh, commit)?))
}

/// Returns the command of a script that takes the server and the directory of etcd's programs.
fn script<'a>(sh: &'a Shell, path: &str) -> anyhow::Result<Cmd<'a>> {
    Ok(sh.cmd(path).arg(tested(sh)?).arg(peers(sh)?))
}

/// Returns the command of Go tests that run `server` and etcd.
fn beside_etcd<'a>(sh: &'a Shell, dir: &str, server: &Path) -> anyhow::Result<Cmd<'a>> {
    let peers = peers(sh)?;
    let test = go_test(sh, dir)?.env("ORRERY_BIN", server);
    Ok(test.env("ETCD", peers.join("etcd")).env("ETCDCTL", peers.join("etcdctl")))
}

/// Returns the names of the scenarios in a directory of `tests/manual`.
fn scenarios_in(sh: &Shell, kind: &str) -> anyhow::Result<Vec<PathBuf>> {
    let files = sh.read_dir(Path::new("tests/manual").join(kind))?;
    Ok(files
        .iter()
        .filter_map(|it| Some(Path::new(kind).join(it.file_name()?)))
        .map(|it| it.with_extension(""))
        .collect())
}

fn runbooks(sh: &Shell) -> anyhow::Result<()> {
    let mut pages = words(sh, "PAGES");
    if pages.is_empty() {
        let recovery = cmd!(sh, "git ls-files docs/recover/*.md").read()?;
        pages.extend(recovery.lines().map(str::to_owned));
        let operation = ["maintenance", "backup", "status", "rolling-upgrade"];
        pages.extend(operation.map(|page| format!("operate/{page}")));
    }
    Ok(script(sh, MANUAL)?.args(pages).env("VARIANT", "production").run()?)
}

/// Runs the manual's scenarios of one `kind` that need the released builds.
fn with_releases(sh: &Shell, kind: &str) -> anyhow::Result<()> {
    let work = TempDir::with_prefix("orrery-scenarios-")?;
    let library = work.path().join("faults.so");
    cmd!(sh, "cc -shared -fPIC -o {library} tests/processes/dependencies/faults.c -ldl").run()?;
    for (version, _) in RELEASES {
        let dir = sh.create_dir(work.path().join(version))?;
        sh.copy_file(released(sh, version)?.1, dir.join("orrery"))?;
    }
    let named = Vec::from_iter(words(sh, "SCENARIOS").iter().map(|it| Path::new(kind).join(it)));
    script(sh, MANUAL)?
        .args(if named.is_empty() { scenarios_in(sh, kind)? } else { named })
        .env("FAULTS_LIBRARY", library)
        .env("EARLIER_BIN", work.path())
        .run()?;
    Ok(())
}

fn recovery(sh: &Shell, tests: &str) -> anyhow::Result<()> {
    let server = tested(sh)?;
    cmd!(sh, "cargo build --quiet -p orrery-clockshim").run()?;
    beside_etcd(sh, "recovery", &server)?
        .args(["-parallel", "6", "-timeout", "5h", "-run", tests])
        .env("CLOCK_SHIM", target(sh, "debug/liborrery_clockshim.so"))
        .env("SEEDS", option_or(sh, "SEEDS", "500"))
        .run()?;
    Ok(())
}
