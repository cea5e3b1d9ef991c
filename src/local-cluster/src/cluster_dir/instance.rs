//! A running member or WAN simulator: a process or a container.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use super::{container::Container, process::Process};

/// Poll interval while waiting for an instance to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Instance {
    Process(Process),
    Container(Container),
}

impl Instance {
    /// Returns whether the instance is alive. A suspended instance counts as running.
    pub(crate) fn is_running(&self) -> bool {
        match self {
            Instance::Process(process) => process.is_running(),
            Instance::Container(container) => container.is_running(),
        }
    }

    /// Sends `signal`. Does nothing if the instance has exited.
    pub(crate) fn signal(&self, signal: Signal) {
        match self {
            Instance::Process(process) => process.signal(signal),
            Instance::Container(container) => container.signal(signal),
        }
    }
}

/// Sends SIGTERM to all instances and kills those still running after `timeout`. Returns the number
/// killed.
pub(crate) fn stop(running: &[Instance], timeout: Duration) -> usize {
    for instance in running {
        instance.signal(Signal::SIGTERM);
    }
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline && running.iter().any(Instance::is_running) {
        sleep(POLL_INTERVAL);
    }
    let alive: Vec<Instance> = running.iter().filter(|i| i.is_running()).cloned().collect();
    kill(&alive);
    alive.len()
}

/// Kills the instances and waits until they are gone, because an instance that is still exiting
/// counts as running and would not be restarted.
pub(crate) fn kill(running: &[Instance]) {
    for instance in running {
        instance.signal(Signal::SIGKILL);
    }
    while running.iter().any(Instance::is_running) {
        sleep(POLL_INTERVAL);
    }
}
