//! openraft type configuration, and conversions between openraft's types and Orrery's.

use std::{collections::BTreeSet, fmt};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::{
    EntryPayload, Membership, StoredMembership,
    entry::RaftEntry,
    impls::{EmptyNode, leader_id_adv::LeaderId},
    type_config::alias::{CommittedLeaderIdOf, LogIdOf, VoteOf},
    vote::RaftLeaderId,
};

use super::runtime::SeededTokio;
use orrery_types::{LogId, MemberId, TraceContext, Vote};

openraft::declare_raft_types!(
    /// Commands are opaque to Raft: encoded once when proposed and decoded when applied.
    pub(crate) TypeConfig:
        D = EncodedCommand,
        R = (),
        Node = EmptyNode,
        AsyncRuntime = SeededTokio,
);

/// An encoded `orrery.Command`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct EncodedCommand {
    pub(crate) bytes: Bytes,
    /// Trace context of a sampled command, held until the entry is appended. Boxed because it is
    /// rare.
    pub(crate) trace: Option<Box<TraceContext>>,
}

impl EncodedCommand {
    pub(crate) fn new(bytes: Bytes) -> EncodedCommand {
        EncodedCommand { bytes, trace: None }
    }
}

impl fmt::Debug for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.bytes.len())
    }
}

impl fmt::Display for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

pub(crate) type OpenEntry = openraft::Entry<CommittedLeaderIdOf<TypeConfig>, OpenPayload>;
pub(crate) type OpenPayload = EntryPayload<EncodedCommand, OpenMembership>;
pub(crate) type OpenMembership = Membership<u64, EmptyNode>;
pub(crate) type OpenStoredMembership =
    StoredMembership<CommittedLeaderIdOf<TypeConfig>, OpenMembership>;

pub(crate) fn openraft_index(id: &LogIdOf<TypeConfig>) -> u64 {
    id.index()
}

pub(crate) fn log_id_to_open(id: LogId) -> LogIdOf<TypeConfig> {
    LogIdOf::<TypeConfig>::new(LeaderId::new(id.term, id.node), id.index)
}

pub(crate) fn log_id_from_open(id: &LogIdOf<TypeConfig>) -> LogId {
    let leader = id.committed_leader_id();
    LogId { term: leader.term, node: leader.node_id, index: id.index() }
}

pub(crate) fn vote_to_open(vote: Vote) -> VoteOf<TypeConfig> {
    let mut out = VoteOf::<TypeConfig>::new(vote.term, vote.node);
    out.committed = vote.committed;
    out
}

pub(crate) fn vote_from_open(vote: &VoteOf<TypeConfig>) -> Vote {
    Vote { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
}

pub(crate) fn entry_from_open(entry: OpenEntry) -> orrery_raft_log::Entry {
    let id = log_id_from_open(&entry.log_id);
    let (kind, payload) = match entry.payload {
        EntryPayload::Blank => (orrery_raft_log::EntryKind::Blank, Bytes::new()),
        EntryPayload::Normal(command) => (orrery_raft_log::EntryKind::Command, command.bytes),
        EntryPayload::Membership(membership) => {
            (orrery_raft_log::EntryKind::Membership, encode_membership(&membership))
        }
    };
    orrery_raft_log::Entry { id, kind, payload }
}

/// # Errors
/// Fails if the entry holds a malformed membership.
pub(crate) fn entry_to_open(entry: orrery_raft_log::Entry) -> Result<OpenEntry, BadMembership> {
    let payload = match entry.kind {
        orrery_raft_log::EntryKind::Blank => EntryPayload::Blank,
        orrery_raft_log::EntryKind::Command => {
            EntryPayload::Normal(EncodedCommand::new(entry.payload))
        }
        orrery_raft_log::EntryKind::Membership => {
            EntryPayload::Membership(decode_membership(entry.payload)?)
        }
    };
    Ok(OpenEntry::new(log_id_to_open(entry.id), payload))
}

/// An encoded membership is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to decode Raft membership")]
pub(crate) struct BadMembership;

/// Encodes a membership for logs and snapshots: the number of configurations (2 during joint
/// consensus), the voter list of each, then the learner list. Integers are little-endian, and lists
/// have a u32 length prefix.
pub(crate) fn encode_membership(membership: &OpenMembership) -> Bytes {
    let mut out = BytesMut::new();
    let configs = membership.get_joint_config();
    out.put_u32_le(list_len(configs.len()));
    for voters in configs {
        put_ids(&mut out, voters.iter().copied());
    }
    put_ids(&mut out, membership.non_write_voter_ids());
    out.freeze()
}

/// Returns the encoded membership of a new group with these voters.
pub fn initial_membership(voters: impl IntoIterator<Item = MemberId>) -> Bytes {
    let voters: BTreeSet<u64> = voters.into_iter().map(|id| id.0).collect();
    encode_membership(&OpenMembership::new_with_defaults(vec![voters], []))
}

fn put_ids(out: &mut BytesMut, ids: impl Iterator<Item = u64>) {
    let ids: Vec<u64> = ids.collect();
    out.put_u32_le(list_len(ids.len()));
    for id in ids {
        out.put_u64_le(id);
    }
}

fn list_len(len: usize) -> u32 {
    u32::try_from(len).expect("memberships are short")
}

pub(crate) fn decode_membership(mut bytes: Bytes) -> Result<OpenMembership, BadMembership> {
    let configs = bytes.try_get_u32_le().map_err(|_| BadMembership)?;
    let mut joint = Vec::new();
    for _ in 0..configs {
        joint.push(take_ids(&mut bytes)?.into_iter().collect());
    }
    let learners = take_ids(&mut bytes)?;
    if bytes.has_remaining() {
        return Err(BadMembership);
    }
    Ok(Membership::new_with_defaults(joint, learners))
}

/// Encodes a membership prefixed with its log ID. The result is empty if there is no log ID.
pub(crate) fn encode_stored_membership(stored: &OpenStoredMembership) -> Bytes {
    let mut out = BytesMut::new();
    if let Some(id) = stored.log_id() {
        let LogId { term, node, index } = log_id_from_open(id);
        out.put_u64_le(term);
        out.put_u64_le(node);
        out.put_u64_le(index);
        out.extend_from_slice(&encode_membership(stored.membership()));
    }
    out.freeze()
}

/// Splits a stored membership into its log ID and encoded membership, as a state's position holds
/// them.
pub(crate) fn decode_stored_membership(
    mut bytes: Bytes,
) -> Result<Option<(LogId, Bytes)>, BadMembership> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let mut next = || bytes.try_get_u64_le().map_err(|_| BadMembership);
    let id = LogId { term: next()?, node: next()?, index: next()? };
    decode_membership(bytes.clone())?;
    Ok(Some((id, bytes)))
}

fn take_ids(bytes: &mut Bytes) -> Result<Vec<u64>, BadMembership> {
    let count = bytes.try_get_u32_le().map_err(|_| BadMembership)?;
    (0..count).map(|_| bytes.try_get_u64_le().map_err(|_| BadMembership)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_round_trips() {
        for (configs, learners) in [
            (vec![vec![]], vec![]),
            (vec![vec![1]], vec![]),
            (vec![vec![1, 2, 3]], vec![9]),
            (vec![vec![1, 2, 3], vec![2, 3, 4]], vec![u64::MAX]),
        ] {
            let configs: Vec<BTreeSet<u64>> =
                configs.into_iter().map(|ids| ids.into_iter().collect()).collect();
            let membership = Membership::new_with_defaults(configs, learners);
            assert_eq!(decode_membership(encode_membership(&membership)), Ok(membership));
        }
    }

    #[test]
    fn rejects_corrupt_membership() {
        let membership = OpenMembership::new_with_defaults(vec![BTreeSet::from([1, 2])], [3]);
        let encoded = encode_membership(&membership);
        for len in 0..encoded.len() {
            assert_eq!(decode_membership(encoded.slice(..len)), Err(BadMembership), "cut at {len}");
        }
        let longer = Bytes::from([encoded.as_ref(), &[0]].concat());
        assert_eq!(decode_membership(longer), Err(BadMembership));
    }
}
