//! Proposing commands to the local log on the leader.

use bytes::Bytes;
use futures::StreamExt;
use openraft::{
    error::ClientWriteError,
    impls::{ProgressResponder, leader_id_adv::LeaderId},
    raft::WriteOption,
    vote::RaftLeaderId,
};
use prost::Message;

use super::{
    Raft,
    supervisor::RaftInstance,
    type_config::{EncodedCommand, TypeConfig},
};
use orrery_proto::care::CommandHeader;
use orrery_types::TraceContext;

/// The reason a command was not reported as committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeError {
    /// This member is not the leader or has lost quorum. The command was not appended to any log.
    NotLeader,
    /// The command was appended, but leadership was lost before it committed. The outcome is
    /// unknown.
    Unknown,
    /// The command was appended, then Raft was restarted. The outcome becomes known when the entry
    /// is applied.
    Restarted,
}

/// Appends commands to the log.
#[derive(Clone, Copy)]
pub struct Proposals<'a> {
    pub(crate) raft: &'a Raft,
}

impl Raft {
    /// Returns the handle through which commands are proposed.
    pub fn proposals(&self) -> Proposals<'_> {
        Proposals { raft: self }
    }
}

impl Proposals<'_> {
    /// Proposes encoded commands and returns their outcomes in order. On return, committed commands
    /// have been applied locally. `traces` lists the traced commands by ascending position.
    pub async fn propose(
        self,
        commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> Vec<Result<(), ProposeError>> {
        let count = commands.len();
        let raft = self.raft.acquire().await;
        let proposed =
            raft.client_write_many(self.batch(commands, traces), WriteOption::default()).await;
        // The commands are appended or rejected before the instance can be replaced.
        let instance = raft.release();
        let Ok(results) = proposed else {
            return vec![Err(ProposeError::NotLeader); count];
        };
        let mut outcomes: Vec<_> =
            results.map(|result| outcome(result.ok(), &instance)).collect().await;
        // The result stream is cut short if openraft shuts down.
        outcomes.resize_with(count, || outcome::<()>(None, &instance));
        outcomes
    }

    /// Proposes a command if this member is the leader in `term`. Returns the log index as soon as
    /// the entry is committed, which may be long before it is applied.
    pub async fn commit(self, term: u64, command: Bytes) -> Result<u64, ProposeError> {
        let (responder, committed, result) = ProgressResponder::new();
        let raft = self.raft.acquire().await;
        let write = raft.write(EncodedCommand::new(self.with_timestamp(&command)));
        let write = write.with_leader(LeaderId::new(term, self.raft.0.id.0)).responder(responder);
        write.await.map_err(|_| ProposeError::NotLeader)?;
        let instance = raft.release();
        match committed.await {
            Ok(id) => Ok(id.index()),
            Err(_) => {
                Err(outcome(result.await.ok(), &instance).err().unwrap_or(ProposeError::Unknown))
            }
        }
    }

    /// Like [`Proposals::propose`], but appends nothing unless this member is the leader in `term`.
    /// Returns once openraft has queued the commands, so later submissions follow them in the log.
    /// The returned future resolves to their outcomes.
    pub async fn submit(
        self,
        term: u64,
        commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> impl Future<Output = Vec<Result<(), ProposeError>>> + Send + use<> {
        let leader = LeaderId::new(term, self.raft.0.id.0);
        let raft = self.raft.acquire().await;
        let mut results = Vec::with_capacity(commands.len());
        let writes = self.batch(commands, traces).map(|command| {
            let (responder, result) = ProgressResponder::complete_only();
            results.push(result);
            (command, Some(responder))
        });
        let writes: Vec<_> = writes.collect();
        let is_queued = raft.write_many(writes).with_leader(leader).await.is_ok();
        let instance = raft.release();
        async move {
            let mut outcomes = Vec::with_capacity(results.len());
            for result in results {
                outcomes.push(if is_queued {
                    outcome(result.await.ok(), &instance)
                } else {
                    Err(ProposeError::NotLeader)
                });
            }
            outcomes
        }
    }

    fn batch(
        self,
        mut commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> impl Iterator<Item = EncodedCommand> + use<> {
        if let Some(first) = commands.first_mut() {
            *first = self.with_timestamp(first);
        }
        attach_traces(commands, traces)
    }

    /// Appends the leader's timestamp. Concatenated protobuf messages merge when decoded.
    fn with_timestamp(self, command: &[u8]) -> Bytes {
        let stamp = CommandHeader { stamp: Some(self.raft.0.clock.now()), connection_set: None };
        let mut buf = Vec::with_capacity(command.len() + stamp.encoded_len());
        buf.extend_from_slice(command);
        stamp.encode_raw(&mut buf);
        buf.into()
    }
}

/// Maps openraft's result to an outcome. `result` is `None` if openraft shut down first.
fn outcome<T>(
    result: Option<Result<T, ClientWriteError<TypeConfig>>>,
    instance: &RaftInstance,
) -> Result<(), ProposeError> {
    match result {
        Some(Ok(_)) => Ok(()),
        Some(Err(ClientWriteError::ForwardToLeader(_))) => Err(ProposeError::NotLeader),
        None if instance.is_replaced() => Err(ProposeError::Restarted),
        Some(Err(_)) | None => Err(ProposeError::Unknown),
    }
}

fn attach_traces(
    commands: Vec<Bytes>,
    traces: Vec<(usize, TraceContext)>,
) -> impl Iterator<Item = EncodedCommand> {
    let mut traces = traces.into_iter().peekable();
    commands.into_iter().enumerate().map(move |(i, bytes)| {
        let trace = traces.next_if(|(position, _)| *position == i);
        EncodedCommand { bytes, trace: trace.map(|(_, trace)| Box::new(trace)) }
    })
}
