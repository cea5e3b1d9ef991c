//! The externally observed history of a run. It is the input to every checker and is saved to a
//! file.
//!
//! Client activity is recorded at two levels. An [`Op`] is a logical Jepsen operation ("append 3 to
//! list k"); a [`Call`] is one RPC with its full response. An op often spans several calls. All
//! times are nanoseconds since the start of the run, on one monotonic clock.

mod calls;
mod file;
mod wire;

use std::collections::BTreeMap;

use orrery_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use calls::{Request, RpcReply};

/// Returns the header's revision, or 0 if there is no header.
pub fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Nanoseconds since the run began.
pub type Nanos = u64;

/// Zero-based index of a member. Members added later get the next indexes.
pub type MemberIndex = usize;

/// A logical single-threaded client. As in Jepsen, a client takes a new process ID after an
/// indeterminate operation.
pub type Process = u64;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    pub run: Run,
    pub ops: Vec<Op>,
    pub calls: Vec<Call>,
    pub watches: Vec<Watch>,
    pub faults: Vec<Fault>,
    pub samples: Vec<Sample>,
    pub ending: FinalState,
}

/// Parameters of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// "orrery" or "etcd", with its reported version.
    pub server: String,
    pub workload: String,
    pub nemesis: String,
    pub seed: u64,
    pub members: usize,
    /// Duration of the workload and nemesis, excluding the final heal.
    pub duration: Nanos,
    /// Start time in RFC 3339 format.
    pub began_at: String,
}

/// Completion type of an operation, as in Jepsen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Succeeded with a known result.
    Ok,
    /// Definitely did not take effect.
    Fail,
    /// Indeterminate: may or may not have taken effect.
    Info,
}

/// One operation of a workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Op {
    pub process: Process,
    pub member: MemberIndex,
    /// Function name, e.g. "read", "cas" or "txn".
    pub f: String,
    /// Target register, list or account. `None` for multi-key operations.
    pub key: Option<String>,
    /// The argument. Null for reads.
    pub value: Value,
    pub began: Nanos,
    /// Time of the response or timeout.
    pub ended: Nanos,
    pub kind: Kind,
    /// The result if `kind` is [`Kind::Ok`], otherwise null.
    pub result: Value,
    /// Header revision of the deciding response, or 0.
    pub revision: i64,
    /// Error message if the operation did not succeed.
    pub error: String,
}

/// One RPC to one member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Call {
    pub process: Process,
    pub member: MemberIndex,
    pub began: Nanos,
    pub ended: Nanos,
    pub request: Request,
    pub outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    Ok(RpcReply),
    /// Definitely did not take effect.
    Fail(Failure),
    /// Indeterminate: may or may not have taken effect.
    Info(Failure),
}

/// A gRPC error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Name of the gRPC code, e.g. "Unavailable" or "DeadlineExceeded".
    pub code: String,
    pub message: String,
}

/// One watch stream, from creation to close.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Watch {
    /// Watcher name. Resuming on another member creates a new [`Watch`] with the same name.
    pub name: String,
    pub member: MemberIndex,
    pub began: Nanos,
    pub ended: Nanos,
    #[serde(with = "wire")]
    pub request: WatchCreateRequest,
    #[serde(with = "wire::timed")]
    pub received: Vec<(Nanos, WatchResponse)>,
    /// Error that closed the stream. Empty if the harness closed it.
    pub error: String,
}

/// A fault injected by the nemesis.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    /// Nemesis name, e.g. "kill" or "partition-leader".
    pub name: String,
    /// Affected members. Empty for all members, or none in particular.
    pub members: Vec<MemberIndex>,
    /// Human-readable description.
    pub detail: String,
    pub began: Nanos,
    /// Time at which the fault was healed.
    pub ended: Nanos,
    /// Time of the first acknowledged write after healing, or `None` if there was none within the
    /// deadline.
    pub recovered: Option<Nanos>,
    /// Longest gap between responses, from the start of the fault to the first response after its
    /// end.
    #[serde(default)]
    pub outage: Nanos,
    /// Evidence that the fault took effect, e.g. "41 requests failed" or "leader changed from 0 to
    /// 2". Without it, the run proves little.
    pub evidence: Option<String>,
    /// Whether the fault preserved a quorum, in which case clients must be served.
    pub quorum_lives: bool,
    /// Unaffected members that stayed connected to a healthy quorum, and so must each serve their
    /// clients. Empty if the fault makes no such promise.
    #[serde(default)]
    pub healthy: Vec<MemberIndex>,
    /// Whether the leader was affected.
    pub hit_leader: bool,
}

/// One status poll of a member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    pub at: Nanos,
    pub member: MemberIndex,
    /// `None` if the member did not respond.
    pub state: Option<MemberState>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MemberState {
    pub leads: bool,
    pub is_learner: bool,
    pub term: u64,
    pub applied: u64,
    pub revision: i64,
    pub db_size: i64,
}

/// State of the cluster after the final heal.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FinalState {
    /// Time for all members to converge after healing, or `None` on timeout.
    pub healed_in: Option<Nanos>,
    /// Each member's HashKV and compact revision at `hash_revision`.
    pub hashes: BTreeMap<MemberIndex, (u32, i64)>,
    pub hash_revision: i64,
    /// Members that had a hash mismatch before being replaced, with the revision.
    #[serde(default)]
    pub differed: Vec<(MemberIndex, i64)>,
    /// Panics and other forbidden lines in member logs.
    pub panics: Vec<(MemberIndex, String)>,
    /// Members that exited unexpectedly.
    pub ended_alone: Vec<(MemberIndex, String)>,
    /// The leaders, by term.
    pub leaders: BTreeMap<u64, MemberIndex>,
}

impl History {
    /// Returns the sorted `(completion, invocation)` times of calls that prove a working quorum.
    /// Serializable reads are served locally and excluded.
    pub fn quorum_acks(&self) -> Vec<(Nanos, Nanos)> {
        let is_local = |req: &Request| matches!(req, Request::Range(range) if range.serializable);
        let calls = self.calls.iter().filter(|call| matches!(call.outcome, Outcome::Ok(_)));
        let calls = calls.filter(|call| !is_local(&call.request));
        let mut acks: Vec<_> = calls.map(|call| (call.ended, call.began)).collect();
        if self.calls.is_empty() {
            // Hand-written test histories have no calls.
            let ops = self.ops.iter().filter(|op| op.kind == Kind::Ok);
            acks.extend(ops.map(|op| (op.ended, op.began)));
        }
        acks.sort_unstable();
        acks
    }
}
