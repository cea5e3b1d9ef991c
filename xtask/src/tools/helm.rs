//! The programs and custom resource definitions (CRDs) that the tests of the Helm chart need.

use std::path::{Path, PathBuf};

use xshell::{Shell, cmd};

use super::go;
use crate::task::{cache, create_once};

const KUBERNETES: &str = "1.34";
const HELM: &str = "4";
const ARGO_CD: &str = "3.4.3";
const CERT_MANAGER: &str = "1.21.3";
const PROMETHEUS_OPERATOR: &str = "0.92.1";
const HELM_CONTROLLER: &str = "1.7.3";
const SOURCE_CONTROLLER: &str = "1.10.3";

/// Returns a directory with Kubernetes and Helm, and with Debian's container runtime in `debian`.
pub(crate) fn node(sh: &Shell) -> anyhow::Result<PathBuf> {
    let dir = cache(&format!("tools/node-{KUBERNETES}-helm-{HELM}"));
    create_once(&dir, |work| {
        let parts = ["server", "node", "client"].map(|it| format!("kubernetes-{it}={KUBERNETES}"));
        unpack(sh, work, &[&parts[..], &[format!("kubernetes-helm={HELM}")]].concat())?;
        // These are only unpacked, because installing them would start containerd.
        let _packages = sh.push_dir(sh.create_dir(work.join("packages"))?);
        cmd!(sh, "apt-get update -qq").run()?;
        cmd!(sh, "apt-get download -qq containerd runc containernetworking-plugins busybox-static")
            .run()?;
        for package in sh.read_dir(".")? {
            cmd!(sh, "dpkg-deb --extract {package} {work}/debian").quiet().run()?;
        }
        Ok(sh.remove_path(sh.current_dir())?)
    })?;
    Ok(dir)
}

/// Returns a directory with Argo CD, whose binary contains its controllers, and the Redis and
/// Helm 3 that it needs. `crds` has those of Argo CD, cert-manager and the Prometheus Operator.
pub(crate) fn gitops(sh: &Shell) -> anyhow::Result<PathBuf> {
    let dir = cache(&format!("tools/gitops-{ARGO_CD}-{CERT_MANAGER}-{PROMETHEUS_OPERATOR}"));
    create_once(&dir, |work| {
        let argo_cd = format!("argocd-cli={ARGO_CD}");
        unpack(sh, work, &[argo_cd, "redis-server".to_owned(), "kubernetes-helm=3".to_owned()])?;
        let crds = sh.create_dir(work.join("crds"))?;
        for (module, start, ends) in [
            (
                format!("argoproj/argo-cd/v3@v{ARGO_CD}"),
                "manifests/crds/",
                ["application-crd", "appproject-crd"],
            ),
            (
                format!("cert-manager/cert-manager@v{CERT_MANAGER}"),
                "deploy/crds/cert-manager.io_",
                ["certificates", "issuers"],
            ),
            (
                format!("prometheus-operator/prometheus-operator@v{PROMETHEUS_OPERATOR}"),
                "example/prometheus-operator-crd/monitoring.coreos.com_",
                ["podmonitors", "prometheusrules"],
            ),
        ] {
            let module = go::download(sh, &format!("github.com/{module}"))?;
            for end in ends {
                sh.copy_file(module.dir.join(format!("{start}{end}.yaml")), &crds)?;
            }
        }
        Ok(())
    })?;
    Ok(dir)
}

/// Returns a directory with Flux's `helm-controller`, and the CRDs that it needs in `crds`.
pub(crate) fn flux(sh: &Shell) -> anyhow::Result<PathBuf> {
    let dir = cache(&format!("tools/flux-{HELM_CONTROLLER}-{SOURCE_CONTROLLER}"));
    create_once(&dir, |work| {
        let download = |module| go::download(sh, &format!("github.com/fluxcd/{module}"));
        let helm = download(format!("helm-controller@v{HELM_CONTROLLER}"))?.dir;
        let source = download(format!("source-controller@v{SOURCE_CONTROLLER}"))?.dir;
        let crds = sh.create_dir(work.join("crds"))?;
        for module in [&helm, &source] {
            for crd in sh.read_dir(module.join("config/crd/bases"))? {
                sh.copy_file(crd, &crds)?;
            }
        }
        // `go install` rejects a module with replacements, and the module's archive omits `api`.
        let copy = work.join("source");
        cmd!(sh, "cp -r --no-preserve=mode {helm} {copy}").quiet().run()?;
        cmd!(sh, "go mod edit -C {copy} -dropreplace github.com/fluxcd/helm-controller/api")
            .run()?;
        cmd!(sh, "go build -C {copy} -mod=mod -gcflags='all=-N -l -dwarf=false'")
            .args(["-o", "../helm-controller", "."])
            .env("CGO_ENABLED", "0")
            .run()?;
        Ok(sh.remove_path(copy)?)
    })?;
    Ok(dir)
}

/// Puts conda-forge's `packages` into the empty directory `dir`.
fn unpack(sh: &Shell, dir: &Path, packages: &[String]) -> anyhow::Result<()> {
    // micromamba refuses a directory that it has not created.
    sh.remove_path(dir)?;
    Ok(cmd!(sh, "micromamba create --yes --quiet --prefix {dir} --channel conda-forge")
        .args(packages)
        .run()?)
}
