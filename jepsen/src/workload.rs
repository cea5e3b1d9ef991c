//! Workloads. Each defines its setup, a client's next operation, and the final reads.

mod append;
mod bank;
mod counter;
mod election;
mod guarded;
mod lease;
mod leased;
mod lock;
mod mix;
mod register;
mod serializable;
mod session;
mod set;
mod watch;

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::{
    client::{CallError, Client},
    history::{Kind, Nanos, Op, Process},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Workload {
    /// Reads, writes and compare-and-swap of single keys.
    Register,
    /// Adds to a set, one key per element.
    Set,
    /// Adds to a counter.
    Counter,
    /// Transactions that append to lists.
    Append,
    /// Transactions that write registers.
    Wr,
    /// Transfers between accounts with a constant total, also read at old revisions.
    Bank,
    /// A mix of all KV operations, with leases and compaction.
    Mix,
    /// Watches with varied options, under concurrent writes.
    Watch,
    /// Leases that are renewed for a while and then left to expire.
    Lease,
    /// Adds under a lock, fenced on the lock key.
    LockFenced,
    /// Adds under a lock without fencing. Must lose updates, as a check of the harness.
    LockUnfenced,
    /// Clients that switch members and read their own and others' writes.
    Session,
    /// Serializable reads by clients pinned to one member.
    Serializable,
    /// Leader election with candidates and observers.
    Election,
}

/// State shared by all clients of a run.
#[derive(Debug, Default)]
pub struct WorkloadState {
    /// Next unique value.
    next: AtomicU64,
    /// Highest revision in any response.
    newest: AtomicI64,
    /// Highest revision seen by the reference watcher. Compaction never goes past it.
    recorded: AtomicI64,
    leases: Mutex<Vec<i64>>,
}

impl WorkloadState {
    pub fn unique(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    pub fn observe(&self, revision: i64) {
        self.newest.fetch_max(revision, Ordering::Relaxed);
    }

    pub fn newest(&self) -> i64 {
        self.newest.load(Ordering::Relaxed)
    }

    pub fn record(&self, revision: i64) {
        self.recorded.fetch_max(revision, Ordering::Relaxed);
    }

    pub fn recorded(&self) -> i64 {
        self.recorded.load(Ordering::Relaxed)
    }

    fn leases(&self) -> std::sync::MutexGuard<'_, Vec<i64>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A client and the state for generating its operations.
#[derive(Debug)]
pub struct Worker {
    /// Zero-based client index.
    pub index: usize,
    /// Cluster size.
    pub members: usize,
    pub client: Client,
    pub rng: StdRng,
    pub shared: Arc<WorkloadState>,
}

impl Workload {
    pub const ALL: [Workload; 14] = [
        Workload::Register,
        Workload::Set,
        Workload::Counter,
        Workload::Append,
        Workload::Wr,
        Workload::Bank,
        Workload::Mix,
        Workload::Watch,
        Workload::Lease,
        Workload::LockFenced,
        Workload::LockUnfenced,
        Workload::Session,
        Workload::Serializable,
        Workload::Election,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Workload::Register => "register",
            Workload::Set => "set",
            Workload::Counter => "counter",
            Workload::Append => "append",
            Workload::Wr => "wr",
            Workload::Bank => "bank",
            Workload::Mix => "mix",
            Workload::Watch => "watch",
            Workload::Lease => "lease",
            Workload::LockFenced => "lock-fenced",
            Workload::LockUnfenced => "lock-unfenced",
            Workload::Session => "session",
            Workload::Serializable => "serializable",
            Workload::Election => "election",
        }
    }

    /// Returns whether the checker must report a violation. If it does not, the harness is faulty.
    pub fn must_fail(self) -> bool {
        self == Workload::LockUnfenced
    }

    /// Writes the workload's initial data, before any fault.
    ///
    /// # Errors
    /// Fails if a write fails.
    pub async fn setup(self, worker: &mut Worker) -> Result<(), CallError> {
        match self {
            Workload::Bank => bank::setup(worker).await,
            Workload::Counter => counter::setup(worker).await,
            Workload::Register
            | Workload::Set
            | Workload::Append
            | Workload::Wr
            | Workload::Mix
            | Workload::Watch
            | Workload::Lease
            | Workload::LockFenced
            | Workload::LockUnfenced
            | Workload::Session
            | Workload::Serializable
            | Workload::Election => Ok(()),
        }
    }

    /// Executes a client's next operation.
    pub async fn step(self, worker: &mut Worker) {
        match self {
            Workload::Register => register::step(worker).await,
            Workload::Set => set::step(worker).await,
            Workload::Counter => counter::step(worker).await,
            Workload::Append => append::step(worker, append::Kind::Append).await,
            Workload::Wr => append::step(worker, append::Kind::Write).await,
            Workload::Bank => bank::step(worker).await,
            Workload::Mix => mix::step(worker).await,
            Workload::Watch => watch::step(worker).await,
            Workload::Lease => lease::step(worker).await,
            Workload::LockFenced => lock::step(worker, lock::Kind::Fenced).await,
            Workload::LockUnfenced => lock::step(worker, lock::Kind::Unfenced).await,
            Workload::Session => session::step(worker).await,
            Workload::Serializable => serializable::step(worker).await,
            Workload::Election => election::step(worker).await,
        }
    }

    /// Performs the final reads, after all faults are healed.
    ///
    /// # Errors
    /// Fails if a read fails.
    pub async fn final_read(self, worker: &mut Worker) -> Result<(), CallError> {
        match self {
            Workload::Set => set::final_read(worker).await,
            Workload::Counter => counter::final_read(worker).await,
            Workload::Bank => bank::final_read(worker).await,
            Workload::LockFenced => lock::final_read(worker, lock::Kind::Fenced).await,
            Workload::LockUnfenced => lock::final_read(worker, lock::Kind::Unfenced).await,
            Workload::Register
            | Workload::Append
            | Workload::Wr
            | Workload::Mix
            | Workload::Watch
            | Workload::Lease
            | Workload::Session
            | Workload::Serializable
            | Workload::Election => Ok(()),
        }
    }

    /// Returns the delay between a client's operations, for a total of a few hundred per second.
    pub fn pause(self) -> Duration {
        Duration::from_millis(40)
    }
}

/// Outcome of an operation. A success carries its result and revision.
type OpResult = Result<(Value, i64), CallError>;

/// An operation that has been invoked and not yet completed.
struct Invocation {
    process: Process,
    began: Nanos,
    f: &'static str,
    key: Option<String>,
    value: Value,
}

impl Worker {
    fn invoke(&self, f: &'static str, key: Option<&str>, value: Value) -> Invocation {
        let (process, began) = (self.client.process(), self.client.now());
        Invocation { process, began, f, key: key.map(str::to_owned), value }
    }

    /// Records an operation's completion.
    fn complete(&self, op: Invocation, outcome: OpResult) {
        let Invocation { process, began, f, key, value } = op;
        let (kind, result, revision, error) = match outcome {
            Ok((result, revision)) => (Kind::Ok, result, revision, String::new()),
            Err(err) => {
                let failure = err.failure();
                let error = format!("{}: {}", failure.code, failure.message);
                (err.kind(), json!(null), 0, error)
            }
        };
        self.shared.observe(revision);
        self.client.record(Op {
            process,
            member: self.client.member(),
            f: f.to_owned(),
            key,
            value,
            began,
            ended: self.client.now(),
            kind,
            result,
            revision,
            error,
        });
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn names_match_cli_values() {
        assert_eq!(Workload::ALL, Workload::value_variants());
        for workload in Workload::ALL {
            let parsed = Workload::from_str(workload.name(), false);
            assert_eq!(parsed, Ok(workload));
        }
    }
}
