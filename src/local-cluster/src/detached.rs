//! Spawns detached processes that outlive their parent.

use std::{
    ffi::OsString,
    fs::{self, File},
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, bail};

use super::cluster_dir::{ClusterDir, Process};
use orrery_cli::current_exe;

/// The internal subcommand that detaches a process. Not listed in `--help`.
pub(super) const COMMAND: &str = "detached";

/// Builds a command that starts a new session, writes its process identity to `record`, and runs
/// this binary with `args`.
pub(super) fn command(record: &Path, args: impl IntoIterator<Item = OsString>) -> Command {
    command_for(&current_exe(), record, args)
}

/// Like [`command`], but runs `binary`.
pub(super) fn command_for(
    binary: &Path,
    record: &Path,
    args: impl IntoIterator<Item = OsString>,
) -> Command {
    let mut command = Command::new(current_exe());
    command.stdin(Stdio::null()).arg(COMMAND).arg(record).arg(binary).args(args);
    command
}

/// Builds a detached command for the `orrery up` process `name`, with output redirected to its log
/// file. Runs this binary unless `binary` is set.
pub(super) fn logged_command(
    output: &ClusterDir,
    name: &str,
    binary: Option<&Path>,
    args: impl IntoIterator<Item = OsString>,
) -> anyhow::Result<Command> {
    let path = output.log(name);
    let context = || path.display().to_string();
    let log = File::options().create(true).append(true).open(&path).with_context(context)?;
    // Any existing record belongs to an earlier process.
    let record = output.record(name);
    let _ = fs::remove_file(&record);
    let mut command = match binary {
        Some(binary) => command_for(binary, &record, args),
        None => self::command(&record, args),
    };
    // Clear the environment, because inherited ETCD_* variables would act as flags.
    command.env_clear().stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

/// Runs the subcommand. `args` are its name, the record file, a binary and that binary's
/// arguments.
pub(super) fn run(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let [_, record, binary, rest @ ..] = args.as_slice() else {
        bail!("{COMMAND}: expected a file and a program")
    };
    nix::unistd::setsid().with_context(|| format!("{COMMAND}: setsid failed"))?;
    let record = Path::new(record);
    let written = Process::current().and_then(|process| process.write(record));
    written.with_context(|| record.display().to_string())?;
    // `exec` keeps the PID and start time, so the record stays valid.
    let mut command = Command::new(binary);
    if Path::new(binary) == current_exe() {
        // argv[0] selects the tool, so it must be `orrery`.
        command.arg0("orrery");
    }
    let error = command.args(rest).exec();
    Err(error).with_context(|| Path::new(binary).display().to_string())
}
