//! Connects the node to the peer transport: connection admission, request decoding and options.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use prost::Message;

use crate::{
    membership::Members,
    node::{Ended, Options, bootstrap::peer_requests::Answers, peer_rpc::request, spans},
    raft::{
        PAYLOAD_BYTES_MAX,
        message::Failed,
        transport::{self, Gate, Refusal},
    },
};
use base::{
    proto::peer,
    sync::watch,
    types::{ClusterId, MemberId, Timing},
};

/// Rejects members that have lost their data, and removed members that Raft no longer needs.
pub(crate) struct MembersGate {
    members: watch::Receiver<Arc<Members>>,
    /// Set before any peer connection is accepted.
    participants: OnceLock<watch::Receiver<BTreeSet<MemberId>>>,
    /// Signalled when a peer reports that this member no longer belongs to the cluster.
    ended: watch::Sender<Option<Ended>>,
}

impl MembersGate {
    pub(crate) fn new(
        members: watch::Receiver<Arc<Members>>,
        ended: watch::Sender<Option<Ended>>,
    ) -> MembersGate {
        MembersGate { members, participants: OnceLock::new(), ended }
    }

    pub(crate) fn know(&self, participants: watch::Receiver<BTreeSet<MemberId>>) {
        // Only called once.
        let _ = self.participants.set(participants);
    }

    fn takes_part(&self, member: MemberId) -> bool {
        self.participants.get().is_some_and(|participants| participants.borrow().contains(&member))
    }
}

impl Gate for MembersGate {
    /// Admits unlisted members: the local list may be stale, and the handshake has already verified
    /// the cluster id.
    fn admit(&self, member: MemberId, incarnation: u64) -> Result<(), Refusal> {
        let members = self.members.borrow();
        if members.is_removed(member) && !self.takes_part(member) {
            return Err(Refusal::RemovedMember);
        }
        let mut known = members.rows.iter().chain(&members.removed);
        let row = known.find(|row| row.member.id == member.0);
        match row.and_then(|row| row.incarnation) {
            Some(known) if known != incarnation => Err(Refusal::IncarnationDiffers),
            Some(_) | None => Ok(()),
        }
    }

    fn is_former(&self, cluster: ClusterId) -> bool {
        self.members.borrow().former.contains(&cluster)
    }

    fn refused(&self, _: MemberId, refusal: &Refusal) {
        let ended = match refusal {
            Refusal::RemovedMember => Ended::Removed,
            Refusal::IncarnationDiffers => Ended::DataLost,
            Refusal::ClusterRecovered => Ended::LeftOut,
            // Not fatal: the peer may be mistaken, or may be fixed.
            Refusal::WrongCluster
            | Refusal::WrongTarget
            | Refusal::WrongGroup
            | Refusal::UnknownMember
            | Refusal::NewerFormat
            | Refusal::Other(_) => return,
        };
        self.ended.send_replace(Some(ended));
    }
}

/// Decodes and handles a non-Raft peer request, and encodes the response.
pub(crate) async fn answer(
    answers: &Answers,
    from: MemberId,
    request: Bytes,
) -> Result<Bytes, Failed> {
    let request = peer::Request::decode(request).map_err(|error| Failed(error.to_string()))?;
    let mut request = request.request.ok_or(Failed(request::UNKNOWN.into()))?;
    let answering = spans::of_answer(&mut request);
    let reply = peer::Reply { reply: Some(answers.answer(from, request).await) };
    drop(answering);
    Ok(Bytes::from(reply.encode_to_vec()))
}

/// Builds the options of the peer transport.
pub(crate) fn connections(
    options: &Options,
    timing: Timing,
    gate: Arc<MembersGate>,
) -> transport::Options {
    transport::Options {
        identity: transport::Identity {
            cluster: options.identity.cluster,
            member: options.identity.member,
            incarnation: options.incarnation,
            group: options.log.group,
        },
        network: options.network.clone(),
        tls: options.peer_tls.clone(),
        gate,
        dead_after: timing.election,
        payload_bytes_max: payload_bytes_max(options.settings.max_request_bytes),
        formats: options.formats.clone(),
        seed: options.seed,
    }
}

/// Returns the payload limit, which must fit both one log read and one maximum-size request.
fn payload_bytes_max(request_bytes: usize) -> usize {
    PAYLOAD_BYTES_MAX.max(request_bytes.saturating_mul(2))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Row;
    use base::proto::etcdserverpb::Member;

    /// Member 1 is listed. 2 is removed but still in the Raft configuration. 3 is fully removed.
    fn gate() -> (MembersGate, watch::Receiver<Option<Ended>>) {
        let row = |id, incarnation| Row {
            member: Member { id, ..Member::default() },
            incarnation: Some(incarnation),
        };
        let members = Members {
            rows: vec![row(1, 11)],
            removed: vec![row(2, 22), row(3, 33)],
            ..Members::default()
        };
        let (ended, told) = watch::channel(None);
        let gate = MembersGate::new(watch::channel(Arc::new(members)).1, ended);
        gate.know(watch::channel(BTreeSet::from([MemberId(1), MemberId(2)])).1);
        (gate, told)
    }

    #[test]
    fn a_removed_member_is_let_in_while_raft_needs_it() {
        let (gate, _) = gate();
        #[track_caller]
        fn check(gate: &MembersGate, member: u64, incarnation: u64, verdict: Result<(), Refusal>) {
            assert_eq!(gate.admit(MemberId(member), incarnation), verdict);
        }
        check(&gate, 1, 11, Ok(()));
        check(&gate, 1, 12, Err(Refusal::IncarnationDiffers));
        check(&gate, 2, 22, Ok(()));
        check(&gate, 2, 23, Err(Refusal::IncarnationDiffers));
        check(&gate, 3, 33, Err(Refusal::RemovedMember));
        check(&gate, 9, 99, Ok(()));
    }

    #[test]
    fn a_member_without_a_place_ends() {
        #[track_caller]
        fn check(refusal: Refusal, expected: Option<Ended>) {
            let (gate, told) = gate();
            gate.refused(MemberId(1), &refusal);
            assert_eq!(*told.borrow(), expected);
        }
        check(Refusal::RemovedMember, Some(Ended::Removed));
        check(Refusal::IncarnationDiffers, Some(Ended::DataLost));
        check(Refusal::ClusterRecovered, Some(Ended::LeftOut));
        check(Refusal::WrongCluster, None);
    }
}
