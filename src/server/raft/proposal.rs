//! Proposing commands: into the log of this member, if it leads.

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

/// Why a command was not committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposeError {
    /// This member does not lead, or has lost its quorum: the command entered no log.
    NotLeader,
    /// The command entered the log, and leadership was lost before it was committed: the outcome is
    /// unknown.
    Unknown,
    /// The command entered the log, and Raft was restarted: the outcome shows when the entry is
    /// applied.
    Untold,
}

impl Raft {
    /// Proposes encoded commands; returns the fate of each, in order. A committed command has been
    /// applied here when this returns. `traces` has the position of each command whose trace is
    /// recorded, in order.
    pub async fn propose(
        &self,
        commands: Vec<Bytes>,
        traces: Vec<(usize, TraceContext)>,
    ) -> Vec<Result<(), ProposeError>> {
        let count = commands.len();
        let open = self.open().await;
        let proposed = open.client_write_many(self.batch(commands, traces)).await;
        // The commands are in the log or refused before openraft is replaced.
        let run = open.leave();
        let Ok(results) = proposed else {
            return vec![Err(ProposeError::NotLeader); count];
        };
        let mut fates: Vec<_> = results.map(|result| fate(result.ok(), &run)).collect().await;
        // The results end early if openraft does.
        fates.resize_with(count, || fate::<()>(None, &run));
        fates
    }

    /// Proposes one command if this member leads in `term`. Returns its index as soon as it is
    /// committed, which may be long before it is applied.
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

    /// As [`Raft::propose`] if this member leads in `term`; in any other term the commands enter
    /// no log. They are in openraft's hands when this returns, so whatever is submitted afterwards
    /// comes later in the log. The returned future has their fates.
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

    /// The clock that this member's commands are stamped with while it leads.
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

    /// Encoded messages merge when they are concatenated.
    fn stamped(&self, command: &[u8]) -> Bytes {
        let stamp = CommandOutline { stamp: Some(self.0.clock.now()), connection_set: None };
        let mut stamped = Vec::with_capacity(command.len() + stamp.encoded_len());
        stamped.extend_from_slice(command);
        stamp.encode_raw(&mut stamped);
        stamped.into()
    }
}

/// What became of a command by openraft's result, which is `None` if openraft ended before it.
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
