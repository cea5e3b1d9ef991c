//! Controls containers through the Docker CLI.

use std::{ffi::OsStr, io, process::Command};

use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

const ENGINE: &str = "docker";

/// A container, identified by its name, which is stable across restarts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) container: String,
}

impl Container {
    pub(super) fn is_running(&self) -> bool {
        let state = engine(["inspect", "--format={{.State.Running}}", &self.container]);
        state.is_ok_and(|state| state.trim() == "true")
    }

    pub(super) fn signal(&self, signal: Signal) {
        let name = self.container.as_str();
        // Ignore errors: the container may be gone or in the wrong state.
        let _ = match signal {
            Signal::SIGSTOP => engine(["pause", name]),
            Signal::SIGCONT => engine(["unpause", name]),
            other => engine(["kill", "--signal", other.as_str(), name]),
        };
    }

    /// Returns the last lines of the container's stdout and stderr.
    pub(crate) fn log_tail(&self) -> String {
        let mut command = Command::new(ENGINE);
        let output = command.args(["logs", "--tail=20", &self.container]).output();
        let bytes = output.map(|out| [out.stdout, out.stderr].concat()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Runs a Docker command and returns its stdout.
pub(crate) fn engine<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> anyhow::Result<String> {
    capture(Command::new(ENGINE).args(args))
}

/// Runs `command` and returns its stdout. On failure, the error is the last line of its stderr.
pub(crate) fn capture(command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = match command.output() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => bail!("{name} not found"),
        output => output.context(name.clone())?,
    };
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let line = stderr.lines().rev().find(|line| !line.trim().is_empty());
    bail!("{name}: {}", line.unwrap_or("failed without output").trim())
}
