//! A process of ours that outlives the one that starts it.

use std::{
    ffi::OsString,
    fs::{self, File},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, bail};

use super::cluster_dir::{Output, Process};

/// What `orrery` is called with to become such a process. Not for people, so `--help` omits it.
pub(super) const WORD: &str = "detached";

/// For each process, the file that it runs.
const OWN_FILE: &str = "/proc/self/exe";

/// A command that, once spawned, runs this program with these arguments in a session of its own,
/// and first of all writes to the file `record` which process it is.
pub(super) fn command(record: &Path, arguments: impl IntoIterator<Item = OsString>) -> Command {
    command_of(&program(), record, arguments)
}

/// The same with another program.
pub(super) fn command_of(
    wanted: &Path,
    record: &Path,
    arguments: impl IntoIterator<Item = OsString>,
) -> Command {
    let mut command = Command::new(program());
    command.stdin(Stdio::null()).arg(WORD).arg(record).arg(wanted).args(arguments);
    command
}

/// The same for one that `orrery up` starts under this name, with its log where it belongs; with
/// this program or another.
pub(super) fn logged(
    output: &Output,
    name: &str,
    wanted: Option<&Path>,
    arguments: impl IntoIterator<Item = OsString>,
) -> anyhow::Result<Command> {
    let path = output.log(name);
    let about = || path.display().to_string();
    let log = File::options().create(true).append(true).open(&path).with_context(about)?;
    // The old one is another process's.
    let record = output.record(name);
    let _ = fs::remove_file(&record);
    let mut command = match wanted {
        Some(wanted) => command_of(wanted, &record, arguments),
        None => self::command(&record, arguments),
    };
    // Variables that are meant for others, such as ETCD_*, would be flags.
    command.env_clear().stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

/// This program: by its path, after which its processes are called, unless another file has taken
/// its place since, as a new release does.
pub(super) fn program() -> PathBuf {
    let path = fs::read_link(OWN_FILE).ok().filter(|path| path.exists());
    path.unwrap_or_else(|| OWN_FILE.into())
}

/// `arguments` are the word, the file, the program and its own arguments.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let [_, record, wanted, rest @ ..] = arguments.as_slice() else {
        bail!("{WORD}: expected a file and a program")
    };
    nix::unistd::setsid().with_context(|| format!("{WORD}: cannot begin a session"))?;
    let record = Path::new(record);
    let written = Process::of_this().and_then(|process| process.write(record));
    written.with_context(|| record.display().to_string())?;
    // It goes on as the same process, so what was written stays true.
    let mut command = Command::new(wanted);
    if Path::new(wanted) == program() {
        // By another name it would be another tool.
        command.arg0("orrery");
    }
    let error = command.args(rest).exec();
    Err(error).with_context(|| Path::new(wanted).display().to_string())
}
