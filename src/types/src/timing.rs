//! Raft timing parameters.

use std::time::Duration;

/// Heartbeat interval and election timeout, with the same meaning as etcd's flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    pub heartbeat: Duration,
    pub election: Duration,
}
