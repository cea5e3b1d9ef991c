//! `orrery completion`: shell completions and man pages, generated from the commands' definitions.

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{Command, Parser};
use clap_complete::Shell;

use orrery_cli::{
    Invocation,
    failure::{self, Failure, failed},
};

/// Print the completion script for a shell, or write the man pages.
#[derive(Debug, Parser)]
#[command(name = "orrery completion")]
pub(super) struct Arguments {
    /// The shell, such as bash, zsh or fish.
    #[arg(required_unless_present = "man")]
    shell: Option<Shell>,

    /// Write a man page for each command into this directory.
    #[arg(long, value_name = "DIR", conflicts_with = "shell")]
    man: Option<PathBuf>,
}

/// Runs the command. `arguments` must start with `completion`.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    failure::finish(orrery_cli::parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(arguments) => arguments.run(crate::definition()),
    }))
}

impl Arguments {
    fn run(self, mut root: Command) -> Result<String, Failure> {
        let mut script = Vec::new();
        if let Some(shell) = self.shell {
            clap_complete::generate(shell, &mut root, "orrery", &mut script);
        } else if let Some(dir) = self.man {
            let version = env!("CARGO_PKG_VERSION");
            let root = root.version(version).propagate_version(true).disable_version_flag(true);
            let written =
                std::fs::create_dir_all(&dir).and_then(|()| clap_mangen::generate_to(root, &dir));
            written.map_err(|error| failed(format!("--man {}: {error}", dir.display())))?;
        }
        String::from_utf8(script).map_err(failed)
    }
}
