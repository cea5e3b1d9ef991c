//! Containers, by the engine's own program.

use std::{ffi::OsStr, io, process::Command};

use anyhow::{Context, bail};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

const ENGINE: &str = "docker";

/// By its name, which it keeps when it is started again.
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
        // It may be gone, or not be in the state that this needs.
        let _ = match signal {
            Signal::SIGSTOP => engine(["pause", name]),
            Signal::SIGCONT => engine(["unpause", name]),
            other => engine(["kill", "--signal", other.as_str(), name]),
        };
    }

    /// What it said last, errors too.
    pub(crate) fn last_words(&self) -> String {
        let mut command = Command::new(ENGINE);
        let output = command.args(["logs", "--tail=20", &self.container]).output();
        let said = output.map(|it| [it.stdout, it.stderr].concat()).unwrap_or_default();
        String::from_utf8_lossy(&said).into_owned()
    }
}

/// Has the engine do something, and returns what its program prints.
pub(crate) fn engine<S: AsRef<OsStr>>(
    arguments: impl IntoIterator<Item = S>,
) -> anyhow::Result<String> {
    said(Command::new(ENGINE).args(arguments))
}

/// What a program prints; the last line that it complains with is its error.
pub(crate) fn said(command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = match command.output() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => bail!("there is no {name}"),
        output => output.context(name.clone())?,
    };
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let complaint = String::from_utf8_lossy(&output.stderr);
    let line = complaint.lines().rev().find(|line| !line.trim().is_empty());
    bail!("{name}: {}", line.unwrap_or("it failed and says nothing").trim())
}
