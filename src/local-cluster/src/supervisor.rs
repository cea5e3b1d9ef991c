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

/// The internal subcommand that runs the supervisor. Not listed in `--help`.
pub(super) const COMMAND: &str = "kept";

/// The internal subcommand that executes the supervised binary.
pub(super) const EXEC: &str = "bound";

/// A process that exits this soon after its first start is misconfigured and is not restarted.
const MIN_UPTIME: Duration = Duration::from_secs(3);

const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);

/// Runs the supervisor. `arguments` are the subcommand, a binary and its arguments.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let [_, binary, rest @ ..] = arguments.as_slice() else {
        bail!("{COMMAND}: expected a program")
    };
    // Stay on the main thread, because the parent-death signal is tied to the spawning thread.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(supervise(binary, rest)).context(COMMAND)
}

async fn supervise(binary: &OsStr, arguments: &[OsString]) -> anyhow::Result<ExitCode> {
    let mut stop = signal(SignalKind::terminate())?;
    let start = Instant::now();
    for starts in 1.. {
        let mut child = spawn(binary, arguments)?;
        let status = tokio::select! {
            status = child.wait() => status?,
            _ = stop.recv() => {
                terminate(child).await?;
                break;
            }
        };
        if starts == 1 && start.elapsed() < MIN_UPTIME {
            // Print nothing, so that the child's error stays the last line of the log.
            return Ok(ExitCode::FAILURE);
        }
        eprintln!("orrery: {} exited ({status}); restarting", binary.display());
        if timeout(RESTART_DELAY, stop.recv()).await.is_ok() {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn spawn(binary: &OsStr, arguments: &[OsString]) -> anyhow::Result<Child> {
    let mut command = Command::new(orrery_cli::current_exe());
    command.arg(EXEC).arg(std::process::id().to_string()).arg(binary).args(arguments);
    Ok(tokio::process::Command::from(command).spawn()?)
}

async fn terminate(mut child: Child) -> anyhow::Result<()> {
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
pub(super) fn exec_child(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let [_, parent, binary, rest @ ..] = arguments.as_slice() else {
        bail!("{EXEC}: expected a process id and a program")
    };
    set_pdeathsig(Signal::SIGKILL)?;
    // The supervisor may have died before the signal was set.
    ensure!(parent.to_str() == Some(&Pid::parent().to_string()), "{EXEC}: supervisor exited");
    let error = Command::new(binary).args(rest).exec();
    Err(error).with_context(|| binary.display().to_string())
}
