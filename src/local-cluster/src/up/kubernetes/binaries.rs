//! Locates the Kubernetes binaries, which are installed separately and may be missing.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::bail;
use serde::{Deserialize, Serialize};

use orrery_cli::find_binary;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Binary {
    #[serde(rename = "kube-apiserver")]
    ApiServer,
    #[serde(rename = "kube-controller-manager")]
    ControllerManager,
    #[serde(rename = "kube-scheduler")]
    Scheduler,
    /// Simulates kubelets.
    #[serde(rename = "kwok")]
    Kwok,
    #[serde(rename = "kubectl")]
    Kubectl,
}

impl Binary {
    const ALL: [Self; 5] =
        [Self::ApiServer, Self::ControllerManager, Self::Scheduler, Self::Kwok, Self::Kubectl];

    /// Components that run alongside an API server.
    pub(super) const CONTROLLERS: [Self; 3] =
        [Self::ControllerManager, Self::Scheduler, Self::Kwok];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::ApiServer => "kube-apiserver",
            Self::ControllerManager => "kube-controller-manager",
            Self::Scheduler => "kube-scheduler",
            Self::Kwok => "kwok",
            Self::Kubectl => "kubectl",
        }
    }
}

/// The path of each binary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Binaries(BTreeMap<Binary, PathBuf>);

impl Binaries {
    /// Looks up all binaries in `dir`, or on `PATH` if `dir` is `None`.
    ///
    /// # Errors
    /// Fails with a list of all missing binaries.
    pub(super) fn find(dir: Option<&Path>) -> anyhow::Result<Binaries> {
        let (mut paths, mut missing) = (BTreeMap::new(), Vec::new());
        for binary in Binary::ALL {
            let name = binary.name();
            let file = dir.map_or_else(|| name.into(), |dir| dir.join(name));
            match find_binary(&file) {
                Some(file) => drop(paths.insert(binary, file)),
                None => missing.push(name),
            }
        }
        let missing = missing.join(", ");
        match dir {
            _ if missing.is_empty() => Ok(Binaries(paths)),
            Some(dir) => bail!("--kubernetes-programs {}: missing {missing}", dir.display()),
            None => bail!(
                "--kubernetes needs binaries that are not on the PATH: {missing}; set their \
                 location with --kubernetes-programs DIR"
            ),
        }
    }

    pub(super) fn all_exist(&self) -> bool {
        Binary::ALL.iter().all(|binary| find_binary(self.path(*binary)).is_some())
    }

    pub(super) fn path(&self, binary: Binary) -> &Path {
        self.0.get(&binary).map_or(Path::new(binary.name()), PathBuf::as_path)
    }

    /// Returns the `kubectl` command to show the user: the bare name if `PATH` resolves it.
    pub(super) fn kubectl(&self) -> &Path {
        let (name, path) = (Path::new(Binary::Kubectl.name()), self.path(Binary::Kubectl));
        if find_binary(name).is_some_and(|found| found == path) { name } else { path }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    #[test]
    fn reports_all_missing_binaries() {
        let dir = tempfile::TempDir::new().unwrap();
        let add = |name: &str, mode| {
            let file = dir.path().join(name);
            fs::write(&file, "#!/bin/sh").unwrap();
            fs::set_permissions(file, PermissionsExt::from_mode(mode)).unwrap();
        };
        let find = || Binaries::find(Some(dir.path()));
        for name in ["kube-apiserver", "kube-scheduler", "kubectl"] {
            add(name, 0o755);
        }
        add("kwok", 0o644);
        let error = find().unwrap_err().to_string();
        assert!(error.ends_with(": missing kube-controller-manager, kwok"), "{error}");
        for name in ["kube-controller-manager", "kwok"] {
            add(name, 0o755);
        }
        let binaries = find().unwrap();
        assert!(binaries.all_exist());
        let kubectl = dir.path().join("kubectl");
        assert_eq!(binaries.kubectl(), kubectl);
        fs::remove_file(kubectl).unwrap();
        assert!(!binaries.all_exist());
        let text = serde_json::to_string(&binaries).unwrap();
        assert_eq!(serde_json::from_str::<Binaries>(&text).unwrap(), binaries);
    }
}
