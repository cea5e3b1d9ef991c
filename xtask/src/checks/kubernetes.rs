//! The Kubernetes tests and benchmarks, which `tests/kubernetes/README.md` describes.

use std::path::{self, PathBuf};

use tempfile::TempDir;
use xshell::{Cmd, Shell, cmd};

use super::{clients::released, go_test, peers, shipped, tested};
use crate::{
    task::{Task, option, subtask, task, words},
    tools::go,
};

pub(crate) const TASKS: &[Task] = &[
    task("kubernetes", "the next six (30 minutes)", |sh| {
        let parts = ["kubeadm", "migration", "storage", "integration", "scenario-small", "regions"];
        Ok(parts.iter().try_for_each(|part| subtask(sh, &format!("kubernetes-{part}")).run())?)
    }),
    task(
        "kubernetes-kubeadm",
        "members as kubeadm, k3s and RKE2 run them (ORRERY_COPIES=4)",
        |sh| Ok(kubeadm(sh)?.args(["-skip", MIGRATION_TESTS]).run()?),
    ),
    task("kubernetes-migration", "migrate a control plane from etcd and back", |sh| {
        let test = kubeadm(sh)?.args(["-v", "-run", MIGRATION_TESTS]);
        Ok(test.env("ETCD_BIN", peers(sh)?).env("KUBE_BIN", programs(sh)?).run()?)
    }),
    task("kubernetes-storage", "Kubernetes' storage tests (PACKAGES=storage/etcd3)", |sh| {
        Ok(script(sh, "storage")?.arg(tested(sh)?).args(option(sh, "PACKAGES")).run()?)
    }),
    task("kubernetes-integration", "Kubernetes' test/integration/etcd", |sh| {
        Ok(script(sh, "integration")?.arg(tested(sh)?).run()?)
    }),
    task("kubernetes-scenario-small", "a small control plane, with and without faults", |sh| {
        let size = "-nodes 5 -pods 20 -namespaces 4 -objects 20 -customs 600 -hold 4s -settle 3s \
            -lasting 0s";
        let scenario = script(sh, "run")?.arg("scenario").args(size.split(' '));
        Ok(scenario
            .args(words(sh, "ARGS"))
            .arg(format!("orrery={}", tested(sh)?.display()))
            .run()?)
    }),
    task("kubernetes-regions", "`up --kubernetes` loses its write region", |sh| {
        Ok(script(sh, "regions")?.arg(tested(sh)?).run()?)
    }),
    task("kubernetes-up", "start a control plane, on three members or ETCD_ENDPOINTS", |sh| {
        Ok(script(sh, "run")?.args(["up", "-server"]).arg(tested(sh)?).run()?)
    }),
    task("kubernetes-scenario", "the full scenario, on Orrery and etcd (ARGS=-help)", |sh| {
        let stores = [("orrery", shipped(sh)?), ("etcd", peers(sh)?.join("etcd"))];
        let stores = stores.map(|(name, server)| format!("{name}={}", server.display()));
        Ok(script(sh, "run")?.arg("scenario").args(words(sh, "ARGS")).args(stores).run()?)
    }),
    task("kubernetes-soak", "an upgrade and two hours of faults (root; ARGS='-soak 20m')", |sh| {
        let given = option(sh, "RELEASED_BIN").map(PathBuf::from);
        let previous = given.map_or_else(|| released(sh, "0.2.0").map(|it| it.1), Ok)?;
        Ok(script(sh, "soak")?.args([shipped(sh)?, previous]).args(words(sh, "ARGS")).run()?)
    }),
    task(
        "kubernetes-load",
        "the load of 1,000 to the most nodes (LOAD=flags, RESULTS=FILE)",
        |sh| load(sh, &["requests"]),
    ),
    task(
        "kubernetes-large-store",
        "compact 12 GiB with 2 GiB of memory (root; 30 GB of disk)",
        |sh| load(sh, &["large-store"]),
    ),
    task("kubernetes-replace-member", "replace a member with 4 GiB (20 GB of disk)", |sh| {
        load(sh, &["replace-member"])
    }),
    task("kubernetes-connections", "600 watches and 2,500 idle connections per member", |sh| {
        load(sh, &["connections"])
    }),
    task("kubernetes-list-and-watch", "watch latency beside a list of 10,000 objects", |sh| {
        load(sh, &["list-and-watch"])
    }),
    task("kubernetes-control-plane", "1,000 nodes and pod churn on a real control plane", |sh| {
        load(sh, &["through", "-binaries", &programs(sh)?])
    }),
    task("kubernetes-fields", "regenerate the field names of Kubernetes' kinds", |sh| {
        go::install(sh)?;
        let fields = cmd!(sh, "go run -C tests ./kubernetes/fields").read()?;
        Ok(sh.write_file("src/base/kubernetes/fields.txt", fields + "\n")?)
    }),
];

/// The tests in `kubeadm/` that need etcd and a control plane.
const MIGRATION_TESTS: &str = "Migration|Blame";

/// Returns the directory of Kubernetes' programs, which are built unless `KUBE_BIN` names one.
pub(super) fn programs(sh: &Shell) -> anyhow::Result<String> {
    Ok(script(sh, "build")?.read()?)
}

/// Runs the load generator, which takes the machine-wide lock of benchmarks and fault tests.
pub(crate) fn load(sh: &Shell, arguments: &[&str]) -> anyhow::Result<()> {
    let (server, pinned) = (shipped(sh)?, peers(sh)?.join("etcd"));
    // An empty ETCD leaves etcd out.
    let etcd = sh.var_os("ETCD").unwrap_or(pinned.into());
    let results = option(sh, "RESULTS").map(path::absolute).transpose()?.unwrap_or_default();
    let work = TempDir::with_prefix("orrery-load-")?;
    let program = work.path().join("load");
    let _dir = sh.push_dir("tests/kubernetes");
    cmd!(sh, "go build -o {program} ./load").run()?;
    let load = cmd!(sh, "{program} -server {server} -etcd {etcd} -results {results}");
    Ok(load.args(arguments).args(words(sh, "LOAD")).run()?)
}

fn script<'a>(sh: &'a Shell, name: &str) -> anyhow::Result<Cmd<'a>> {
    go::install(sh)?;
    Ok(sh.cmd(format!("tests/kubernetes/{name}.sh")))
}

fn kubeadm(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    Ok(go_test(sh, "kubernetes/kubeadm")?.args(["-timeout", "40m"]).env("ORRERY_BIN", tested(sh)?))
}
