//! Locates the Kubernetes binaries, which are installed separately and may be missing.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::bail;
use serde::{Deserialize, Serialize};

use base::tool::find_program;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Program {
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

impl Program {
    const ALL: [Program; 5] = [
        Program::ApiServer,
        Program::ControllerManager,
        Program::Scheduler,
        Program::Kwok,
        Program::Kubectl,
    ];

    /// Components that run alongside an API server.
    pub(super) const CONTROLLERS: [Program; 3] =
        [Program::ControllerManager, Program::Scheduler, Program::Kwok];

    pub(super) fn name(self) -> &'static str {
        match self {
            Program::ApiServer => "kube-apiserver",
            Program::ControllerManager => "kube-controller-manager",
            Program::Scheduler => "kube-scheduler",
            Program::Kwok => "kwok",
            Program::Kubectl => "kubectl",
        }
    }
}

/// The path of each binary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Programs(BTreeMap<Program, PathBuf>);

impl Programs {
    /// Looks up all binaries in `dir`, or on `PATH` if `dir` is `None`.
    ///
    /// # Errors
    /// Fails with a list of all missing binaries.
    pub(super) fn find(folder: Option<&Path>) -> anyhow::Result<Programs> {
        let (mut found, mut missing) = (BTreeMap::new(), Vec::new());
        for program in Program::ALL {
            let name = program.name();
            let file = folder.map_or_else(|| name.into(), |folder| folder.join(name));
            match find_program(&file) {
                Some(file) => drop(found.insert(program, file)),
                None => missing.push(name),
            }
        }
        let missing = missing.join(", ");
        match folder {
            _ if missing.is_empty() => Ok(Programs(found)),
            Some(folder) => {
                bail!("--kubernetes-programs {}: missing {missing}", folder.display())
            }
            None => bail!(
                "--kubernetes needs binaries that are not on the PATH: {missing}; set their \
                 location with --kubernetes-programs DIR"
            ),
        }
    }

    pub(super) fn are_there(&self) -> bool {
        Program::ALL.iter().all(|program| find_program(self.path(*program)).is_some())
    }

    pub(super) fn path(&self, program: Program) -> &Path {
        self.0.get(&program).map_or(Path::new(program.name()), PathBuf::as_path)
    }

    /// Returns the `kubectl` command to show the user: the bare name if `PATH` resolves it.
    pub(super) fn kubectl(&self) -> &Path {
        let (name, path) = (Path::new(Program::Kubectl.name()), self.path(Program::Kubectl));
        if find_program(name).is_some_and(|found| found == path) { name } else { path }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    #[test]
    fn all_that_are_missing_are_named_at_once() {
        let folder = tempfile::TempDir::new().unwrap();
        let add = |name: &str, mode| {
            let file = folder.path().join(name);
            fs::write(&file, "#!/bin/sh").unwrap();
            fs::set_permissions(file, PermissionsExt::from_mode(mode)).unwrap();
        };
        let find = || Programs::find(Some(folder.path()));
        for name in ["kube-apiserver", "kube-scheduler", "kubectl"] {
            add(name, 0o755);
        }
        add("kwok", 0o644);
        let error = find().unwrap_err().to_string();
        assert!(error.ends_with(": missing kube-controller-manager, kwok"), "{error}");
        for name in ["kube-controller-manager", "kwok"] {
            add(name, 0o755);
        }
        let programs = find().unwrap();
        assert!(programs.are_there());
        let kubectl = folder.path().join("kubectl");
        assert_eq!(programs.kubectl(), kubectl);
        fs::remove_file(kubectl).unwrap();
        assert!(!programs.are_there());
        let text = serde_json::to_string(&programs).unwrap();
        assert_eq!(serde_json::from_str::<Programs>(&text).unwrap(), programs);
    }
}
