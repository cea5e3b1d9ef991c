//! `orrery completion`: shell completions and man pages, generated from the commands' definitions.

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{Command, CommandFactory, Parser};
use clap_complete::Shell;

use crate::{
    certs, chaos, down, members, migration, rate_limit, region, sla, status, support_bundle, up,
    verify,
};
use base::tool::{
    self, Invocation,
    failure::{self, Failure, failed},
};

pub const COMMAND: &str = "completion";

/// Print the completion script for a shell, or write the man pages.
#[derive(Debug, Parser)]
#[command(name = "orrery completion")]
struct Arguments {
    /// The shell, such as bash, zsh or fish.
    #[arg(required_unless_present = "man")]
    shell: Option<Shell>,

    /// Write a man page for each command into this directory.
    #[arg(long, value_name = "DIR", conflicts_with = "shell")]
    man: Option<PathBuf>,
}

/// Runs the command. `server` has the server's flags and its own commands.
///
/// # Errors
/// Never: failures are printed, and returned as the exit status.
pub fn run(arguments: Vec<OsString>, server: Command) -> anyhow::Result<ExitCode> {
    failure::finish(tool::parse::<Arguments>(arguments).and_then(|parsed| match parsed {
        Invocation::Print(text) => Ok(text),
        Invocation::Run(arguments) => arguments.run(with_tools(server)),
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

fn with_tools(server: Command) -> Command {
    let region = region::Arguments::command();
    // `orrery recover` is short for `orrery region force-recover`.
    let globals = region.get_arguments().cloned();
    let recover =
        region.find_subcommand("force-recover").map(|c| c.clone().args(globals).name("recover"));
    let tools = [
        ("certs", certs::Arguments::command()),
        ("chaos", chaos::Arguments::command()),
        (COMMAND, Arguments::command()),
        ("down", down::Arguments::command()),
        ("members", members::Arguments::command()),
        ("migrate", migration::Arguments::command()),
        ("rate-limit", rate_limit::Arguments::command()),
        ("region", region),
        ("sla", sla::Arguments::command()),
        ("status", status::Arguments::command()),
        ("support-bundle", support_bundle::Arguments::command()),
        ("up", up::Arguments::command()),
        ("verify", verify::Arguments::command()),
    ];
    server.subcommands(tools.map(|(name, command)| command.name(name))).subcommands(recover)
}
