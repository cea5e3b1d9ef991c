//! A minimal supervisor that restarts a process whenever it exits, as the kubelet does for control
//! plane components. For example, a controller manager exits when it loses its lease.

use std::{
    ffi::{OsStr, OsString},
    os::unix::process::CommandExt,
    process::{Command, ExitCode},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use nix::{
    sys::{
        prctl::set_pdeathsig,
        signal::{Signal, kill},
    },
    unistd::Pid,
};
use tokio::{
    process::Child,
    signal::unix::{SignalKind, signal},
    time::{Instant, timeout},
};

use super::detached;

/// The internal subcommand that runs the supervisor. Not listed in `--help`.
pub(super) const WORD: &str = "kept";

/// The internal subcommand that executes the supervised binary.
pub(super) const BOUND: &str = "bound";

/// A process that exits this soon after its first start is misconfigured and is not restarted.
const FIRST_LASTS: Duration = Duration::from_secs(3);

const PAUSE: Duration = Duration::from_secs(1);

/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);

/// Runs the supervisor. `arguments` are the subcommand, a binary and its arguments.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let [_, program, rest @ ..] = arguments.as_slice() else { bail!("{WORD}: expected a program") };
    // Stay on the main thread, because the parent-death signal is tied to the spawning thread.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(keep(program, rest)).context(WORD)
}

async fn keep(program: &OsStr, arguments: &[OsString]) -> anyhow::Result<ExitCode> {
    let mut stop = signal(SignalKind::terminate())?;
    let began = Instant::now();
    for starts in 1.. {
        let mut child = spawn(program, arguments)?;
        let status = tokio::select! {
            status = child.wait() => status?,
            _ = stop.recv() => {
                end(child).await?;
                break;
            }
        };
        if starts == 1 && began.elapsed() < FIRST_LASTS {
            // Print nothing, so that the child's error stays the last line of the log.
            return Ok(ExitCode::FAILURE);
        }
        eprintln!("orrery: {} exited ({status}); restarting", program.display());
        if timeout(PAUSE, stop.recv()).await.is_ok() {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn spawn(program: &OsStr, arguments: &[OsString]) -> anyhow::Result<Child> {
    let mut command = Command::new(detached::program());
    command.arg(BOUND).arg(std::process::id().to_string()).arg(program).args(arguments);
    Ok(tokio::process::Command::from(command).spawn()?)
}

async fn end(mut child: Child) -> anyhow::Result<()> {
    // The child has not been reaped, so its PID cannot have been reused.
    if let Some(pid) = child.id() {
        let _ = kill(Pid::from_raw(pid as i32), Signal::SIGTERM);
    }
    if timeout(GRACE, child.wait()).await.is_err() {
        child.kill().await?;
    }
    Ok(())
}

/// Executes a binary that is killed when its supervisor dies. `arguments` are the subcommand, the
/// supervisor's PID, the binary and its arguments.
pub(super) fn become_bound(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let [_, keeper, program, rest @ ..] = arguments.as_slice() else {
        bail!("{BOUND}: expected a process id and a program")
    };
    set_pdeathsig(Signal::SIGKILL)?;
    // The supervisor may have died before the signal was set.
    ensure!(keeper.to_str() == Some(&Pid::parent().to_string()), "{BOUND}: supervisor exited");
    let error = Command::new(program).args(rest).exec();
    Err(error).with_context(|| program.display().to_string())
}
