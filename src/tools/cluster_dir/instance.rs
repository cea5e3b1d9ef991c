//! What members and the network run as.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use super::{container::Container, process::Process};

/// Time between two looks whether a process has ended.
const LOOK: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Instance {
    Process(Process),
    Container(Container),
}

impl Instance {
    /// Also when it has been stopped and can go on.
    pub(crate) fn is_running(&self) -> bool {
        match self {
            Instance::Process(process) => process.is_running(),
            Instance::Container(container) => container.is_running(),
        }
    }

    /// Does nothing if it is gone.
    pub(crate) fn signal(&self, signal: Signal) {
        match self {
            Instance::Process(process) => process.signal(signal),
            Instance::Container(container) => container.signal(signal),
        }
    }
}

/// Asks all to stop, and kills those that run after `patience`. Returns how many had to be killed.
pub(crate) fn stop(running: &[Instance], patience: Duration) -> usize {
    for instance in running {
        instance.signal(Signal::SIGTERM);
    }
    let deadline = Instant::now() + patience;
    while Instant::now() < deadline && running.iter().any(Instance::is_running) {
        sleep(LOOK);
    }
    let stubborn: Vec<Instance> = running.iter().filter(|it| it.is_running()).cloned().collect();
    kill(&stubborn);
    stubborn.len()
}

/// Returns when they are gone: one that is still ending counts as running, and would not be started
/// again.
pub(crate) fn kill(running: &[Instance]) {
    for instance in running {
        instance.signal(Signal::SIGKILL);
    }
    while running.iter().any(Instance::is_running) {
        sleep(LOOK);
    }
}
