//! What all commands share: argument parsing, the connection to a cluster, output and exit codes.

pub mod client;
mod command;
pub mod failure;
pub mod password;
pub mod progress;
pub mod rate_limit;
pub mod report;
mod stdout;
pub mod table;
pub mod terminal;
pub mod version;

use std::{
    ffi::OsString,
    io::IsTerminal,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use clap::{
    Args, Parser, ValueEnum,
    error::{ContextKind, ContextValue, ErrorKind},
};

pub use command::Command;
use failure::{Failure, failed};
pub use orrery_fs::io_message;
pub use stdout::{print, print_failure, succeed, try_print};

/// Output options.
#[derive(Debug, Args)]
pub struct Output {
    /// Output format.
    #[arg(long = "write-out", short = 'w', global = true, default_value = "table")]
    #[arg(visible_alias = "output", visible_short_alias = 'o', value_name = "FORMAT")]
    pub format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    #[value(alias = "simple")]
    Table,
    Json,
}

#[derive(Debug)]
pub enum Invocation<A> {
    /// Help text to print.
    Print(String),
    Run(A),
}

/// Parses a command line. Errors are reduced to a single line.
pub fn parse<A: Parser>(arguments: Vec<OsString>) -> Result<Invocation<A>, Failure> {
    // Otherwise usage lines would start with the first argument instead of the binary name.
    let command = A::command();
    let name = command.get_name().to_owned();
    let matches = command.bin_name(name).try_get_matches_from(arguments);
    match matches.and_then(|matches| A::from_arg_matches(&matches)) {
        Ok(arguments) => Ok(Invocation::Run(arguments)),
        Err(error) => match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                Ok(Invocation::Print(error.to_string()))
            }
            ErrorKind::UnknownArgument => {
                let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
                let flag = flag.unwrap_or_default();
                Err(failed(format!("unknown flag: {flag}{}", suggestion(&error))))
            }
            ErrorKind::InvalidSubcommand => {
                let name = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string);
                let name = name.unwrap_or_default();
                Err(failed(format!("unknown command {name:?}{}", suggestion(&error))))
            }
            _ => {
                let text = error.to_string();
                let text = text.trim_start_matches("error: ");
                let first = text.split("\n\n").next().unwrap_or_default();
                Err(failed(first.split_whitespace().collect::<Vec<_>>().join(" ")))
            }
        },
    }
}

/// Returns a "did you mean" suffix for an unknown flag or command, or an empty string.
pub fn suggestion(error: &clap::Error) -> String {
    let subcommand = error.get(ContextKind::SuggestedSubcommand);
    let similar = match subcommand.or(error.get(ContextKind::SuggestedArg)) {
        Some(ContextValue::String(name)) => Some(name),
        // The most similar is last.
        Some(ContextValue::Strings(names)) => names.last(),
        Some(_) | None => None,
    };
    similar.map(|name| format!("; did you mean {name:?}?")).unwrap_or_default()
}

/// Resolves an executable to an absolute path, searching `PATH` for a bare name.
pub fn find_binary(path: &Path) -> Option<PathBuf> {
    let is_executable = |file: &PathBuf| {
        file.metadata().is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0)
    };
    let is_name = path.parent().is_some_and(|dir| dir.as_os_str().is_empty());
    let file = match is_name {
        true => {
            let dirs = std::env::var_os("PATH")?;
            std::env::split_paths(&dirs).map(|dir| dir.join(path)).find(is_executable)
        }
        false => Some(path.to_owned()).filter(is_executable),
    };
    std::path::absolute(file?).ok()
}

/// Returns the process's arguments, without the binary name.
pub fn arguments() -> impl Iterator<Item = OsString> {
    std::env::args_os().skip(1)
}

/// Returns the process's environment variables.
pub fn env_vars() -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os()
}

/// Returns `$TMPDIR`, or else `/tmp`.
pub fn temp_dir() -> PathBuf {
    std::env::temp_dir()
}

/// Returns the path of this binary, which gives child processes their name. If the file has been
/// replaced, as in an upgrade, only the kernel's link still leads to the running binary.
pub fn current_exe() -> PathBuf {
    let path = std::env::current_exe().ok().filter(|path| path.exists());
    path.unwrap_or_else(|| "/proc/self/exe".into())
}

/// Prompts the user to confirm `action`.
///
/// # Errors
/// Fails if stdin is not a terminal.
pub fn confirm(action: &str) -> Result<bool, Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(failed(format!("stdin is not a terminal; pass -y to {action}")));
    }
    crate::eprint!("Continue? (y/n): ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(failed)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

/// Returns the file name that this process was invoked as.
pub fn binary_name() -> String {
    let path = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Raises the soft open file limit to the hard limit, as every Go binary does. Each client needs a
/// descriptor, and the soft limit is often kept low for legacy software.
pub fn raise_fd_limit() {
    use nix::sys::resource::{Resource::RLIMIT_NOFILE, getrlimit, setrlimit};
    let result =
        getrlimit(RLIMIT_NOFILE).and_then(|(_, hard)| setrlimit(RLIMIT_NOFILE, hard, hard));
    if let Err(error) = result {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}
