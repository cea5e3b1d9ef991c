//! What all tools of the command line have in common: how they read their arguments, reach members
//! and end.

pub mod client;
pub mod failure;
pub mod password;
pub mod report;
pub mod table;

use std::{
    ffi::OsString,
    io::IsTerminal,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{
    Args, Parser, ValueEnum,
    error::{ContextKind, ContextValue, ErrorKind},
};

use failure::{Failure, failed};

/// An error as Go words it: without a capital letter and the number.
pub fn plain(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    text.to_lowercase()
}

/// How a tool prints what it has found.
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
pub enum Parsed<A> {
    /// The user asked for help.
    Print(String),
    Run(A),
}

/// Reads a command line; what is wrong with it is said in one line.
pub fn parse<A: Parser>(arguments: Vec<OsString>) -> Result<Parsed<A>, Failure> {
    // Usage lines would otherwise begin with the first argument, without the program.
    let command = A::command();
    let name = command.get_name().to_owned();
    let matches = command.bin_name(name).try_get_matches_from(arguments);
    match matches.and_then(|matches| A::from_arg_matches(&matches)) {
        Ok(arguments) => Ok(Parsed::Run(arguments)),
        Err(error) => match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                Ok(Parsed::Print(error.to_string()))
            }
            ErrorKind::UnknownArgument => {
                let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string);
                Err(failed(format!(
                    "unknown flag: {}{}",
                    flag.unwrap_or_default(),
                    suggestion(&error)
                )))
            }
            ErrorKind::InvalidSubcommand => {
                let word = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string);
                Err(failed(format!(
                    "unknown command {:?}{}",
                    word.unwrap_or_default(),
                    suggestion(&error)
                )))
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

/// The end of a message about an unknown flag or command; empty if none is similar.
pub fn suggestion(error: &clap::Error) -> String {
    let similar = match error
        .get(ContextKind::SuggestedSubcommand)
        .or(error.get(ContextKind::SuggestedArg))
    {
        Some(ContextValue::String(one)) => Some(one),
        // The most similar is last.
        Some(ContextValue::Strings(all)) => all.last(),
        Some(_) | None => None,
    };
    similar.map(|word| format!("; did you mean {word:?}?")).unwrap_or_default()
}

/// Prints a tool's output. The tool has then succeeded, whether or not anything reads it.
pub fn print(text: &str) -> ExitCode {
    use std::io::Write;
    // A reader that has seen enough (`orrery --help | head`) is no failure.
    let _ = std::io::stdout().write_all(text.as_bytes());
    ExitCode::SUCCESS
}

/// The file of another program: by its path, or by its name in the folders of PATH.
pub fn find_program(named: &Path) -> Option<PathBuf> {
    let runs = |file: &PathBuf| {
        file.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
    };
    let is_name = named.parent().is_some_and(|folder| folder.as_os_str().is_empty());
    let found = match is_name {
        true => {
            let folders = std::env::var_os("PATH")?;
            std::env::split_paths(&folders).map(|folder| folder.join(named)).find(runs)
        }
        false => Some(named.to_owned()).filter(runs),
    };
    std::path::absolute(found?).ok()
}

/// The arguments of this process, without the program's name.
pub fn arguments() -> impl Iterator<Item = OsString> {
    std::env::args_os().skip(1)
}

/// The variables of this process.
pub fn variables() -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os()
}

/// Asks whoever sits at the terminal whether to go on and do `what`.
///
/// # Errors
/// Nobody does.
pub fn confirm(what: &str) -> Result<bool, Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(failed(format!("nobody can be asked whether to {what}; give -y")));
    }
    eprint!("Go on? (y/n): ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(failed)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

/// The name that this process was called by, without the folder.
pub fn program() -> String {
    let path = std::env::args_os().next().map(PathBuf::from).unwrap_or_default();
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Each client takes a file. The soft limit that processes start with is often kept low for old
/// programs; a process may raise it to the hard limit by itself, as every Go program does.
pub fn allow_files() {
    use nix::sys::resource::{Resource::RLIMIT_NOFILE, getrlimit, setrlimit};
    let raised =
        getrlimit(RLIMIT_NOFILE).and_then(|(_, most)| setrlimit(RLIMIT_NOFILE, most, most));
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}
