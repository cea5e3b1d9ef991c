//! Tests of the package, the containers and the chart. All of them need root.

use anyhow::Context;
use serde_json::Value;
use tempfile::TempDir;
use xshell::{Cmd, Shell, cmd};

use super::{clients::released, kubernetes, peers, shipped};
use crate::{
    release::{self, Architecture, image},
    task::{Task, has_program, task, words},
    tools,
};

pub(crate) const TASKS: &[Task] = &[
    task("deb-test", "install, run and remove the package in an isolated Debian", |sh| {
        Ok(sh.cmd("deploy/test-deb.sh").arg(release::deb(sh)?).run()?)
    }),
    task("systemd-test", "run a member under systemd in an isolated Debian", |sh| {
        let (package, peers) = (release::deb(sh)?, peers(sh)?);
        Ok(cmd!(sh, "deploy/test-unit.sh {package} {peers}/etcdctl").run()?)
    }),
    task("compose-test", "run deploy/compose.yml, and kill its containers", |sh| {
        Ok(compose(sh)?.run()?)
    }),
    task("compose-kubernetes-test", "run its `kubernetes` profile (KUBE_BIN=DIR)", |sh| {
        Ok(compose(sh)?.arg(kubernetes::programs(sh)?).run()?)
    }),
    task("compose-up-test", "kill, partition and replace containers of `up --compose`", |sh| {
        Ok(sh.cmd("deploy/test-up.sh").arg(shipped(sh)?).run()?)
    }),
    task("helm-test", "the chart under a real kubelet (ARGS=-test.run=Lifecycle, KEEP=1)", helm),
];

fn compose(sh: &Shell) -> anyhow::Result<Cmd<'_>> {
    let (layer, peers) = (release::image_layer(sh)?, peers(sh)?);
    Ok(cmd!(sh, "deploy/test-compose.sh {layer} {peers}/etcdctl"))
}

fn helm(sh: &Shell) -> anyhow::Result<()> {
    if !has_program(sh, "micromamba") {
        println!("SKIPPED Helm chart: micromamba is not installed");
        return Ok(());
    }
    tools::install(sh, &[("jq", "jq"), ("iptables", "iptables")])?;
    let work = TempDir::with_prefix("orrery-images-")?;
    let images = sh.create_dir(work.path().join("images"))?;
    let arch = Architecture::of_host(sh)?;
    let (server, etcdctl) = (work.path().join("orrery"), work.path().join("etcdctl"));
    sh.cmd("strip").arg("-o").arg(&server).arg(shipped(sh)?).run()?;
    release::build_etcdctl(sh, &arch, &etcdctl)?;
    let versions: Value = serde_json::from_str(&cmd!(sh, "{server} version -w json").read()?)?;
    let version = versions["version"].as_str().context("the server reports no version")?;

    // The images stay on this machine, so compressing them well would only take time.
    sh.set_var("GZIP_LEVEL", "1");
    // Installations of this chart have their keys in other Secrets, which must still be taken over.
    let (commit, _) = released(sh, "0.2.0")?;
    let (_, previous) = released(sh, "0.3.0")?;
    // The previous release also gets that chart's default tag, since only it can run beside this one.
    for (name, server, tags) in [
        ("orrery", &server, &[version, "next"][..]),
        ("previous", &previous, &["0.3.0-previous", "0.2.0"]),
    ] {
        let names = Vec::from_iter(tags.iter().map(|tag| format!("localhost/orrery:{tag}")));
        let image = image::server(sh, &arch, server, &etcdctl, &names)?;
        sh.write_file(images.join(format!("{name}.tar")), image)?;
    }
    let tools = tools::helm::node(sh)?;
    sh.set_var("GITOPS", tools::helm::gitops(sh)?);
    sh.set_var("FLUX", tools::helm::flux(sh)?);
    let busybox = tools.join("debian/bin/busybox");
    let pause = image::of_program(sh, &busybox, &["sleep", "inf"], "localhost/pause:1")?;
    sh.write_file(images.join("pause.tar"), pause)?;
    let test = cmd!(sh, "tests/helm/run.sh {server} {tools} {images} {commit}");
    Ok(test.args(words(sh, "ARGS")).run()?)
}
