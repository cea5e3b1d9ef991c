//! The Kubernetes tests and benchmarks, which `tests/kubernetes/README.md` describes.

use std::path::{self, PathBuf};

use anyhow::bail;
use xshell::{Cmd, Shell, cmd};

use super::{clients::released, go_test, peers, rust, shipped, tested};
use crate::{
    bench::render,
    task::{Task, option, subtask, target, task, words},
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
        let store = format!("orrery={}", tested(sh)?.display());
        render(sh, scenario.args(words(sh, "ARGS")).arg(store))
    }),
    task("kubernetes-regions", "`up --kubernetes` loses its write region", |sh| {
        Ok(script(sh, "regions")?.arg(tested(sh)?).run()?)
    }),
    task("kubernetes-up", "start a control plane, on three members or ETCD_ENDPOINTS", |sh| {
        Ok(script(sh, "run")?.args(["up", "-server"]).arg(tested(sh)?).run()?)
    }),
    task("kubernetes-scenario", "the full scenario, on Orrery and etcd (ARGS=-help)", |sh| {
        show(sh, "scenario")
    }),
    task("kubernetes-soak", "an upgrade and two hours of faults (root; ARGS='-soak 20m')", |sh| {
        show(sh, "soak")
    }),
    task(
        "kubernetes-load",
        "the load of 1,000 to the most nodes (LOAD=flags, RESULTS=FILE)",
        |sh| show(sh, "load"),
    ),
    task(
        "kubernetes-large-store",
        "compact 12 GiB with 2 GiB of memory (root; 30 GB of disk)",
        |sh| show(sh, "large-store"),
    ),
    task("kubernetes-replace-member", "replace a member with 4 GiB (20 GB of disk)", |sh| {
        show(sh, "replace-member")
    }),
    task("kubernetes-connections", "600 watches and 2,500 idle connections per member", |sh| {
        show(sh, "connections")
    }),
    task("kubernetes-list-and-watch", "watch latency beside a list of 10,000 objects", |sh| {
        show(sh, "list-and-watch")
    }),
    task("kubernetes-control-plane", "1,000 nodes and pod churn on a real control plane", |sh| {
        show(sh, "control-plane")
    }),
    task("kubernetes-fields", "regenerate the field names of Kubernetes' kinds", |sh| {
        go::install(sh)?;
        let fields = cmd!(sh, "go run -C tests ./kubernetes/fields").read()?;
        Ok(sh.write_file("src/values/src/fields.txt", fields + "\n")?)
    }),
];

/// The scenarios of the benchmark suite.
pub(crate) const BENCHMARKS: [&str; 8] = [
    "scenario",
    "load",
    "large-store",
    "replace-member",
    "connections",
    "list-and-watch",
    "control-plane",
    "soak",
];

/// The tests in `kubeadm/` that need etcd and a control plane.
const MIGRATION_TESTS: &str = "Migration|Blame";

/// Returns the directory of Kubernetes' programs, which are built unless `KUBE_BIN` names one.
pub(crate) fn programs(sh: &Shell) -> anyhow::Result<String> {
    Ok(script(sh, "build")?.read()?)
}

/// Returns the command of one of [`BENCHMARKS`].
pub(crate) fn benchmark<'a>(sh: &'a Shell, name: &str) -> anyhow::Result<Cmd<'a>> {
    match name {
        "scenario" => {
            let stores = [("orrery", shipped(sh)?), ("etcd", peers(sh)?.join("etcd"))];
            let stores = stores.map(|(name, server)| format!("{name}={}", server.display()));
            Ok(script(sh, "run")?.arg("scenario").args(words(sh, "ARGS")).args(stores))
        }
        "soak" => {
            let given = option(sh, "RELEASED_BIN").map(PathBuf::from);
            let previous = given.map_or_else(|| released(sh, "0.3.0").map(|it| it.1), Ok)?;
            let soak = script(sh, "soak")?.env("JEPSEN", rust::jepsen_program(sh)?);
            Ok(soak.args([shipped(sh)?, previous]).args(words(sh, "ARGS")))
        }
        "load" => load(sh, &["requests"]),
        "control-plane" => load(sh, &["through", "-binaries", &programs(sh)?]),
        _ if BENCHMARKS.contains(&name) => load(sh, &[name]),
        _ => bail!("unknown row {name:?}; valid rows: {}", BENCHMARKS.join(", ")),
    }
}

/// Runs one of [`BENCHMARKS`] without saving its results.
fn show(sh: &Shell, name: &str) -> anyhow::Result<()> {
    render(sh, benchmark(sh, name)?)
}

/// Returns the command of the load generator, which takes the machine-wide lock of benchmarks.
pub(crate) fn load<'a>(sh: &'a Shell, arguments: &[&str]) -> anyhow::Result<Cmd<'a>> {
    let (server, pinned) = (shipped(sh)?, peers(sh)?.join("etcd"));
    // An empty ETCD leaves etcd out.
    let etcd = sh.var_os("ETCD").unwrap_or(pinned.into());
    let results = option(sh, "RESULTS").map(path::absolute).transpose()?.unwrap_or_default();
    let program = target(sh, "go/load");
    cmd!(sh, "go build -C tests -o {program} ./kubernetes/load").quiet().run()?;
    let load = cmd!(sh, "{program} -server {server} -etcd {etcd} -results {results}");
    Ok(load.args(arguments).args(words(sh, "LOAD")))
}

fn script<'a>(sh: &'a Shell, name: &str) -> anyhow::Result<Cmd<'a>> {
    go::install(sh)?;
    Ok(sh.cmd(format!("tests/kubernetes/{name}.sh")))
}

fn kubeadm(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    Ok(go_test(sh, "kubernetes/kubeadm")?.args(["-timeout", "40m"]).env("ORRERY_BIN", tested(sh)?))
}
