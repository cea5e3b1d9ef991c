//! A program that is started again whenever it ends, as a kubelet does it for a control plane: a
//! controller manager that has lost its lease, for one, ends.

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

/// What `orrery` is called with to keep a program. Not for people, so `--help` omits it.
pub(super) const WORD: &str = "kept";

/// What the keeper calls `orrery` with to have it become the program.
pub(super) const BOUND: &str = "bound";

/// A program that ends this soon after its first start was called wrongly, and would go on ending.
const FIRST_LASTS: Duration = Duration::from_secs(3);

/// Between an end and the next start.
const PAUSE: Duration = Duration::from_secs(1);

/// How long the program may take to stop.
const GRACE: Duration = Duration::from_secs(5);

/// `arguments` are the word, the program and its own arguments.
pub(super) fn run(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let [_, program, rest @ ..] = arguments.as_slice() else { bail!("{WORD}: expected a program") };
    // On this thread alone, which is the first: what it starts is bound to the thread.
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
            // The program has said why, and that stays the last word.
            return Ok(ExitCode::FAILURE);
        }
        eprintln!("orrery: {} ended ({status}) and is started again", program.display());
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
    // It has not been waited for, so the process id is still its own.
    if let Some(pid) = child.id() {
        let _ = kill(Pid::from_raw(pid as i32), Signal::SIGTERM);
    }
    if timeout(GRACE, child.wait()).await.is_err() {
        child.kill().await?;
    }
    Ok(())
}

/// Becomes a program that is killed when its keeper is gone. `arguments` are the word, the keeper's
/// process id, the program and its own arguments.
pub(super) fn become_bound(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let [_, keeper, program, rest @ ..] = arguments.as_slice() else {
        bail!("{BOUND}: expected a process id and a program")
    };
    set_pdeathsig(Signal::SIGKILL)?;
    // The keeper may have gone before that.
    ensure!(keeper.to_str() == Some(&Pid::parent().to_string()), "{BOUND}: the keeper is gone");
    let error = Command::new(program).args(rest).exec();
    Err(error).with_context(|| program.display().to_string())
}
