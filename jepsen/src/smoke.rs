//! The smoke suite: runs that must pass, and positive controls (injected bugs) that must be
//! detected to show that the harness works.

use orrery_proto::read_mode::ReadMode::{self, CommitWait, LeaderLease};

use crate::{nemesis::Nemesis, workload::Workload};

/// One run of the smoke suite.
#[derive(Clone, Copy, Debug)]
pub struct Smoke {
    pub workload: Workload,
    pub nemesis: Nemesis,
    pub seconds: u64,
    /// Enables mutual TLS and authentication.
    pub secure: bool,
    /// `None` keeps the default.
    pub read_mode: Option<ReadMode>,
    /// Makes a test build batch as it does under full load.
    pub is_batching: bool,
}

/// The leader holds concurrent proposals, and members defer their writes to RocksDB.
const BATCHING: &str = "--failpoints=batch-interval-ms=return(20);small-batches-deferred=return";

/// Covers the workloads and fault kinds, with the broadest runs last.
pub const RUNS: [Smoke; 23] = [
    smoke(Workload::Register, Nemesis::PartitionLeader, 15),
    smoke(Workload::Register, Nemesis::Rough, 15),
    smoke(Workload::Append, Nemesis::Kill, 15).secure(),
    smoke(Workload::Set, Nemesis::PowerAll, 15),
    smoke(Workload::Watch, Nemesis::Rolling, 15),
    smoke(Workload::Bank, Nemesis::Pause, 15),
    smoke(Workload::Lease, Nemesis::Transfer, 15),
    smoke(Workload::LockFenced, Nemesis::Pause, 12),
    smoke(Workload::Election, Nemesis::Kill, 12),
    smoke(Workload::Lease, Nemesis::DiskHung, 32),
    smoke(Workload::Mix, Nemesis::PartitionLink, 20),
    smoke(Workload::Register, Nemesis::Clock, 15).with(LeaderLease),
    smoke(Workload::Register, Nemesis::Pause, 15).with(LeaderLease),
    smoke(Workload::Register, Nemesis::PartitionLeader, 15).with(LeaderLease),
    smoke(Workload::Mix, Nemesis::All, 20).with(LeaderLease),
    smoke(Workload::Register, Nemesis::Clock, 15).with(CommitWait),
    smoke(Workload::Register, Nemesis::Pause, 15).with(CommitWait),
    smoke(Workload::Register, Nemesis::PartitionLeader, 15).with(CommitWait),
    smoke(Workload::Mix, Nemesis::All, 20).with(CommitWait),
    smoke(Workload::Set, Nemesis::PowerAll, 15).batching(),
    smoke(Workload::Mix, Nemesis::All, 20).batching(),
    smoke(Workload::Mix, Nemesis::Membership, 15).secure(),
    smoke(Workload::Mix, Nemesis::All, 20),
];

/// Portion of the suite to run.
#[derive(Clone, Copy, Debug)]
pub enum Scope {
    /// The broadest runs and one control. Takes about a minute.
    Sample,
    Full,
}

impl Scope {
    #[must_use]
    pub fn runs(self) -> &'static [Smoke] {
        match self {
            Scope::Sample => &RUNS[RUNS.len() - 2..],
            Scope::Full => &RUNS,
        }
    }

    #[must_use]
    pub fn controls(self) -> &'static [Control] {
        match self {
            Scope::Sample => &CONTROLS[..1],
            Scope::Full => &CONTROLS,
        }
    }
}

/// A positive control: an injected bug and the run that must detect it.
#[derive(Clone, Copy, Debug)]
pub struct Control {
    pub name: &'static str,
    pub bug: Bug,
    pub smoke: Smoke,
}

#[derive(Clone, Copy, Debug)]
pub enum Bug {
    /// A preloaded library makes fsync a no-op.
    NoFsync,
    /// A server failpoint and its action.
    Failpoint(&'static str),
    /// The server is correct, but clients rely on a guarantee that no server can give.
    Clients,
}

pub const CONTROLS: [Control; 18] = [
    Control {
        name: "fsync is a no-op",
        bug: Bug::NoFsync,
        smoke: smoke(Workload::Set, Nemesis::PowerAll, 10),
    },
    Control {
        name: "reads skip the leadership check",
        bug: Bug::Failpoint("read-unconfirmed=return"),
        smoke: smoke(Workload::Register, Nemesis::TransferDeaf, 15),
    },
    Control {
        name: "the leader is suspected too early",
        bug: Bug::Failpoint("leader-suspected-early=return"),
        smoke: smoke(Workload::Register, Nemesis::Rough, 10),
    },
    Control {
        name: "votes are not persisted",
        bug: Bug::Failpoint("vote-not-saved=return"),
        smoke: smoke(Workload::Register, Nemesis::KillAll, 12),
    },
    Control {
        name: "a watch event is dropped",
        bug: Bug::Failpoint("event-dropped=2%return"),
        smoke: smoke(Workload::Watch, Nemesis::None, 8),
    },
    Control {
        name: "leases are missing from snapshots",
        bug: Bug::Failpoint("leases-not-exported=return"),
        smoke: smoke(Workload::Mix, Nemesis::Lag, 18),
    },
    Control {
        name: "a revision is used twice",
        bug: Bug::Failpoint("revision-reused=return"),
        smoke: smoke(Workload::Mix, Nemesis::None, 8),
    },
    Control {
        name: "deleted keys are still counted",
        bug: Bug::Failpoint("deletions-not-counted=return"),
        smoke: smoke(Workload::Mix, Nemesis::None, 8),
    },
    Control {
        name: "the latest-version cache is stale",
        bug: Bug::Failpoint("newest-not-replaced=return"),
        smoke: smoke(Workload::Register, Nemesis::None, 8),
    },
    Control {
        name: "a write overtakes a bulk deletion",
        bug: Bug::Failpoint("backlog-overtaken=return"),
        smoke: smoke(Workload::Mix, Nemesis::None, 8),
    },
    Control {
        name: "a small batch is applied out of order",
        bug: Bug::Failpoint("inline-apply-reordered=return"),
        smoke: smoke(Workload::Mix, Nemesis::None, 8),
    },
    Control {
        name: "held proposals are appended twice",
        bug: Bug::Failpoint("batch-interval-ms=return(20);held-proposals-repeated=return"),
        smoke: smoke(Workload::Mix, Nemesis::None, 8),
    },
    Control {
        name: "deferred writes are not visible",
        // If all were hidden, the cluster would not get through its setup.
        bug: Bug::Failpoint("small-batches-deferred=return;deferred-rows-hidden=1%return"),
        smoke: smoke(Workload::Mix, Nemesis::None, 8),
    },
    Control {
        name: "a compaction leaves replaced versions in the index",
        bug: Bug::Failpoint("replaced-versions-stay=return"),
        smoke: smoke(Workload::Mix, Nemesis::None, 8),
    },
    Control {
        name: "a leader with a hung disk keeps leading",
        bug: Bug::Failpoint("degraded-leader-stays=return"),
        smoke: smoke(Workload::Lease, Nemesis::DiskHung, 32),
    },
    Control {
        name: "votes do not wait for the leader lease",
        // On one host, the lease would otherwise end before the leader is suspected.
        bug: Bug::Failpoint("lease-wait-skipped=return;longest-lease=return"),
        smoke: smoke(Workload::Register, Nemesis::PartitionLeader, 20).with(LeaderLease),
    },
    Control {
        name: "apply does not wait for closed timestamps",
        bug: Bug::Failpoint("commit-wait-skipped=return"),
        smoke: smoke(Workload::Register, Nemesis::PartitionFollower, 15).with(CommitWait),
    },
    Control {
        name: "clients use a lock without fencing",
        bug: Bug::Clients,
        smoke: smoke(Workload::LockUnfenced, Nemesis::Pause, 12),
    },
];

/// Maximum number of seeds tried per control. A bug shows in most runs, but not all.
pub const CONTROL_SEEDS: u64 = 4;

const fn smoke(workload: Workload, nemesis: Nemesis, seconds: u64) -> Smoke {
    Smoke { workload, nemesis, seconds, secure: false, read_mode: None, is_batching: false }
}

impl Smoke {
    /// Returns the further flags of `jepsen run`.
    #[must_use]
    pub fn flags(&self) -> Vec<String> {
        let mode = self.read_mode.map(|mode| format!("--read-mode={}", mode.name()));
        let switches = [self.secure.then_some("--secure"), self.is_batching.then_some(BATCHING)];
        switches.into_iter().flatten().map(str::to_owned).chain(mode).collect()
    }

    const fn with(self, mode: ReadMode) -> Smoke {
        Smoke { read_mode: Some(mode), ..self }
    }

    const fn batching(self) -> Smoke {
        Smoke { is_batching: true, ..self }
    }

    const fn secure(self) -> Smoke {
        Smoke { secure: true, ..self }
    }
}
