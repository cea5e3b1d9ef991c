//! Spawns detached processes that outlive their parent.

use std::{
    ffi::OsString,
    fs::{self, File},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, bail};

use super::cluster_dir::{Output, Process};

/// The internal subcommand that detaches a process. Not listed in `--help`.
pub(super) const WORD: &str = "detached";

/// Link to the running executable.
const OWN_FILE: &str = "/proc/self/exe";

/// Builds a command that starts a new session, writes its process identity to `record`, and runs
/// this binary with `arguments`.
pub(super) fn command(record: &Path, arguments: impl IntoIterator<Item = OsString>) -> Command {
    command_of(&program(), record, arguments)
}

/// Like [`command`], but runs `binary`.
pub(super) fn command_of(
    wanted: &Path,
    record: &Path,
    arguments: impl IntoIterator<Item = OsString>,
) -> Command {
    let mut command = Command::new(program());
    command.stdin(Stdio::null()).arg(WORD).arg(record).arg(wanted).args(arguments);
    command
}

/// Builds a detached command for the `orrery up` process `name`, with output redirected to its log
/// file. Runs this binary unless `binary` is set.
pub(super) fn logged(
    output: &Output,
    name: &str,
    wanted: Option<&Path>,
    arguments: impl IntoIterator<Item = OsString>,
) -> anyhow::Result<Command> {
    let path = output.log(name);
    let about = || path.display().to_string();
    let log = File::options().create(true).append(true).open(&path).with_context(about)?;
    // Any existing record belongs to an earlier process.
    let record = output.record(name);
    let _ = fs::remove_file(&record);
    let mut command = match wanted {
        Some(wanted) => command_of(wanted, &record, arguments),
        None => self::command(&record, arguments),
    };
    // Clear the environment, because inherited ETCD_* variables would act as flags.
    command.env_clear().stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

/// Returns the path of this binary, which gives child processes their name. Falls back to
/// `/proc/self/exe` if the file has been replaced, as in an upgrade.
pub(super) fn program() -> PathBuf {
    let path = fs::read_link(OWN_FILE).ok().filter(|path| path.exists());
    path.unwrap_or_else(|| OWN_FILE.into())
}

/// Runs the subcommand. `arguments` are its name, the record file, a binary and that binary's
/// arguments.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let [_, record, wanted, rest @ ..] = arguments.as_slice() else {
        bail!("{WORD}: expected a file and a program")
    };
    nix::unistd::setsid().with_context(|| format!("{WORD}: setsid failed"))?;
    let record = Path::new(record);
    let written = Process::of_this().and_then(|process| process.write(record));
    written.with_context(|| record.display().to_string())?;
    // `exec` keeps the PID and start time, so the record stays valid.
    let mut command = Command::new(wanted);
    if Path::new(wanted) == program() {
        // argv[0] selects the tool, so it must be `orrery`.
        command.arg0("orrery");
    }
    let error = command.args(rest).exec();
    Err(error).with_context(|| Path::new(wanted).display().to_string())
}
