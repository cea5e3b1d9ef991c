//! The process of one member of a test cluster.

use std::{fs, path::PathBuf, process::Child, thread::sleep, time::Instant};

use nix::{
    sys::signal::{self, Signal},
    unistd::Pid,
};

use super::{POLL, READY, STOP_TIMEOUT};
use crate::port::Port;

pub(super) struct Member {
    pub(super) client_port: Port,
    pub(super) peer_port: Port,
    pub(super) data_dir: PathBuf,
    pub(super) log: PathBuf,
    /// Log offset at which the current process's output starts.
    pub(super) log_offset: usize,
    pub(super) process: Option<Child>,
    /// Whether the member is part of the initial cluster, rather than added later.
    pub(super) initial: bool,
    /// Whether the member has been removed from the cluster.
    pub(super) removed: bool,
}

impl Member {
    pub(super) fn is_ready(&self) -> bool {
        let log = fs::read(&self.log).unwrap_or_default();
        let current = log.get(self.log_offset..).unwrap_or_default();
        current.windows(READY.len()).any(|window| window == READY.as_bytes())
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    pub(super) fn running_pid(&self) -> Pid {
        Pid::from_raw(self.pid().expect("member is running").try_into().unwrap())
    }

    pub(super) fn signal(&self, signal: Signal) {
        signal::kill(self.running_pid(), signal).unwrap();
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(super) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Sends SIGTERM to a running process, and blocks until it exits or the shutdown times out.
    pub(super) fn terminate(&mut self) {
        if !self.has_exited() {
            self.signal(Signal::SIGTERM);
        }
        let start = Instant::now();
        while !self.has_exited() && start.elapsed() < STOP_TIMEOUT {
            sleep(POLL);
        }
    }

    fn has_exited(&mut self) -> bool {
        self.process.as_mut().is_none_or(|process| process.try_wait().unwrap().is_some())
    }
}
