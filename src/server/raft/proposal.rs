//! Proposing commands to the local log on the leader.

use bytes::Bytes;
use futures::StreamExt;
use openraft::{
    error::ClientWriteError,
    impls::{ProgressResponder, leader_id_adv::LeaderId},
    vote::RaftLeaderId,
};
use prost::Message;

use super::{
    Raft, WallClock,
    supervisor::Run,
    type_config::{EncodedCommand, TypeConfig},
};
use base::{proto::care::CommandOutline, types::TraceContext};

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
    Untold,
}

impl Raft {
    /// Proposes encoded commands and returns their outcomes in order. On return, committed commands
    /// have been applied locally. `traces` lists the traced commands by ascending position.
    pub async fn propose(
        &self,
        commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> Vec<Result<(), ProposeError>> {
        let count = commands.len();
        let open = self.open().await;
        let proposed = open.client_write_many(self.batch(commands, traces)).await;
        // The commands are appended or rejected before the instance can be replaced.
        let run = open.leave();
        let Ok(results) = proposed else {
            return vec![Err(ProposeError::NotLeader); count];
        };
        let mut fates: Vec<_> = results.map(|result| fate(result.ok(), &run)).collect().await;
        // The result stream is cut short if openraft shuts down.
        fates.resize_with(count, || fate::<()>(None, &run));
        fates
    }

    /// Proposes a command if this member is the leader in `term`. Returns the log index as soon as
    /// the entry is committed, which may be long before it is applied.
    pub(crate) async fn commit(&self, term: u64, command: Bytes) -> Result<u64, ProposeError> {
        let (responder, committed, result) = ProgressResponder::new();
        let open = self.open().await;
        let write = open.write(EncodedCommand::new(self.stamped(&command)));
        let write = write.with_leader(LeaderId::new(term, self.0.id.0)).responder(responder);
        write.await.map_err(|_| ProposeError::NotLeader)?;
        let run = open.leave();
        match committed.await {
            Ok(id) => Ok(id.index()),
            Err(_) => Err(fate(result.await.ok(), &run).err().unwrap_or(ProposeError::Unknown)),
        }
    }

    /// Like [`Raft::propose`], but appends nothing unless this member is the leader in `term`.
    /// Returns once openraft has queued the commands, so later submissions follow them in the log.
    /// The returned future resolves to their outcomes.
    pub(crate) async fn submit(
        &self,
        term: u64,
        commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> impl Future<Output = Vec<Result<(), ProposeError>>> + Send + use<> {
        let leader = LeaderId::new(term, self.0.id.0);
        let open = self.open().await;
        let mut submitted = Vec::with_capacity(commands.len());
        for command in self.batch(commands, traces) {
            let (responder, result) = ProgressResponder::complete_only();
            let write = open.write(command).with_leader(leader).responder(responder);
            submitted.push(write.await.is_ok().then_some(result));
        }
        let run = open.leave();
        async move {
            let mut fates = Vec::with_capacity(submitted.len());
            for result in submitted {
                fates.push(match result {
                    None => Err(ProposeError::NotLeader),
                    Some(result) => fate(result.await.ok(), &run),
                });
            }
            fates
        }
    }

    /// Returns the clock with which this member timestamps commands as leader.
    pub fn clock(&self) -> &WallClock {
        &self.0.clock
    }

    fn batch(
        &self,
        mut commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> impl Iterator<Item = EncodedCommand> + use<> {
        if let Some(first) = commands.first_mut() {
            *first = self.stamped(first);
        }
        traced(commands, traces)
    }

    /// Appends the leader's timestamp. Concatenated protobuf messages merge when decoded.
    fn stamped(&self, command: &[u8]) -> Bytes {
        let stamp = CommandOutline { stamp: Some(self.0.clock.now()), connection_set: None };
        let mut stamped = Vec::with_capacity(command.len() + stamp.encoded_len());
        stamped.extend_from_slice(command);
        stamp.encode_raw(&mut stamped);
        stamped.into()
    }
}

/// Maps openraft's result to an outcome. `result` is `None` if openraft shut down first.
fn fate<T>(
    result: Option<Result<T, ClientWriteError<TypeConfig>>>,
    run: &Run,
) -> Result<(), ProposeError> {
    match result {
        Some(Ok(_)) => Ok(()),
        Some(Err(ClientWriteError::ForwardToLeader(_))) => Err(ProposeError::NotLeader),
        None if run.is_replaced() => Err(ProposeError::Untold),
        Some(Err(_)) | None => Err(ProposeError::Unknown),
    }
}

fn traced(
    commands: Vec<Bytes>,
    traces: Vec<(usize, TraceContext)>,
) -> impl Iterator<Item = EncodedCommand> {
    let mut traces = traces.into_iter().peekable();
    commands.into_iter().enumerate().map(move |(at, bytes)| {
        let trace = traces.next_if(|(position, _)| *position == at);
        EncodedCommand { bytes, trace: trace.map(|(_, trace)| Box::new(trace)) }
    })
}
