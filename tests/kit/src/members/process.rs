//! The process of one member of a test cluster.

use std::{fs, path::PathBuf, process::Child};

use nix::{
    sys::{
        signal::{self, Signal},
        wait::{Id, WaitPidFlag, WaitStatus, waitid},
    },
    unistd::Pid,
};

use super::READY;
use crate::{
    port::Port,
    wait::{expect, until_blocking},
};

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
        self.log_from(self.log_offset).contains(READY)
    }

    /// Returns whether the member was started and is not paused.
    pub(super) fn is_running(&self) -> bool {
        let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        self.process.is_some()
            && waitid(Id::Pid(self.running_pid()), flags) == Ok(WaitStatus::StillAlive)
    }

    /// Returns what the log has so far from the byte `offset` on.
    pub(super) fn log_from(&self, offset: usize) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap()[offset..]).into_owned()
    }

    /// Returns the size of the log in bytes.
    pub(super) fn log_length(&self) -> usize {
        self.log.metadata().unwrap().len().try_into().unwrap()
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

    /// Sends SIGTERM to a running process, and blocks until it exits.
    pub(super) fn terminate(&mut self) {
        if !self.has_exited() {
            self.signal(Signal::SIGTERM);
        }
        until_blocking("a member to exit", || expect(self.has_exited(), "it is running"));
    }

    fn has_exited(&mut self) -> bool {
        self.process.as_mut().is_none_or(|process| process.try_wait().unwrap().is_some())
    }
}
