//! Process identities that are safe against PID reuse.

use std::{io, path::Path};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde::{Deserialize, Serialize};

/// A process, uniquely identified by its PID, start time and boot ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// Start time, in clock ticks since boot.
    start_ticks: u64,
    /// The kernel's boot ID when the process started.
    boot_id: String,
}

impl Process {
    pub(crate) fn current() -> io::Result<Process> {
        let pid = std::process::id() as i32;
        let (_, start_ticks) = stat(pid).ok_or(io::ErrorKind::NotFound)?;
        Ok(Process { pid, start_ticks, boot_id: boot_id()? })
    }

    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        orrery_fs::write_atomic(path, serde_json::to_string(self)?, super::MODE_PUBLIC)
    }

    /// Returns whether the process is alive. A zombie counts as exited.
    pub(super) fn is_running(&self) -> bool {
        let is_same_boot = boot_id().is_ok_and(|boot_id| boot_id == self.boot_id);
        is_same_boot
            && stat(self.pid).is_some_and(|(state, start)| {
                start == self.start_ticks && !matches!(state, 'Z' | 'X')
            })
    }

    /// Sends `signal`. Does nothing if the process has exited.
    pub(super) fn signal(&self, signal: Signal) {
        if self.is_running() {
            // The process may have exited since the check.
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
    }
}

fn boot_id() -> io::Result<String> {
    procfs::sys::kernel::random::boot_id().map(|id| id.trim().to_owned()).map_err(io::Error::other)
}

/// Returns the state and start time of process `pid`, if it exists.
fn stat(pid: i32) -> Option<(char, u64)> {
    let stat = procfs::process::Process::new(pid).ok()?.stat().ok()?;
    Some((stat.state, stat.starttime))
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        process::{Command, Stdio},
        time::Duration,
    };

    use super::*;
    use crate::cluster_dir::{Instance, stop};

    /// Spawns a shell that runs `setup` and then blocks.
    fn spawn_idle(setup: &str) -> (std::process::Child, Process) {
        let script = format!("{setup} echo ready; read forever");
        let mut command = Command::new("sh");
        command.args(["-c", &script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut ready = [0; 6];
        child.stdout.as_mut().unwrap().read_exact(&mut ready).unwrap();
        let pid = child.id() as i32;
        let (_, start_ticks) = stat(pid).unwrap();
        let process = Process { pid, start_ticks, boot_id: boot_id().unwrap() };
        (child, process)
    }

    #[test]
    fn identity_includes_start_time_and_boot() {
        let own = Process::current().unwrap();
        assert!(own.is_running());
        assert!(!Process { start_ticks: own.start_ticks + 1, ..own.clone() }.is_running());
        assert!(!Process { boot_id: "another".to_owned(), ..own }.is_running());
    }

    #[test]
    fn stop_ignores_reused_pid() {
        let (mut child, process) = spawn_idle("");
        let reused = Process { start_ticks: process.start_ticks + 1, ..process.clone() };
        assert_eq!(stop(&[Instance::Process(reused)], Duration::ZERO), 0);
        assert!(process.is_running());
        let own = [Instance::Process(process.clone())];
        assert_eq!(stop(&own, Duration::from_secs(60)), 0);
        assert!(!process.is_running());
        child.wait().unwrap();
    }

    #[test]
    fn kill_waits_for_exit() {
        let (mut child, process) = spawn_idle("");
        crate::cluster_dir::kill(&[Instance::Process(process.clone())]);
        assert!(!process.is_running());
        child.wait().unwrap();
    }

    #[test]
    fn stop_kills_process_that_ignores_sigterm() {
        let (mut child, process) = spawn_idle("trap '' TERM;");
        assert_eq!(stop(&[Instance::Process(process)], Duration::from_millis(50)), 1);
        child.wait().unwrap();
    }
}
