//! Peer requests above the Raft layer, each paired with its response type.

use std::time::Duration;

use prost::Message;

use crate::raft::{PeerError, Peers};
use base::{
    proto::{
        care::{CareAnswer, CareAsked},
        connect::{ClustersAnswer, ClustersAsked},
        peer::{
            AddressesAsked, AddressesReply, Arrived, ArrivedReply, Campaign, CampaignReply, HashKv,
            HashKvReply, LeaseOrder, LeaseOrderReply, LeaseRenew, LeaseRenewReply, LeaseTimeToLive,
            LeaseTimeToLiveReply, LeasesRenew, LeasesRenewReply, LogAsked, LogShared,
            LogSharedReply, MemberPromote, MemberPromoteReply, MembersSeen, MembersSeenReply,
            Passed, PassedReply, Propose, ProposeOnce, ProposeReply, ReadIndex, ReadIndexReply,
            RegionLead, RegionLeadReply, Reply, Request, TimingAsked, TimingReply, Versions,
            VersionsAsked, reply, request,
        },
        region::MemberLog,
        throughput::{UsageAsked, UsageReply},
    },
    types::MemberId,
};

/// The error for an unsupported request. Every release sends and matches this exact text.
pub(crate) const UNKNOWN: &str = "an unknown kind of request";

/// A request to another member, handled in `answer.rs`.
pub(crate) trait Question: Send {
    type Answer;

    fn into_request(self) -> request::Request;

    /// Extracts the response, or returns `None` if `reply` is for another request type.
    fn answer(reply: reply::Reply) -> Option<Self::Answer>;

    /// Returns the response to assume if the peer does not support the request, or `None` if that
    /// is an error.
    fn unknown() -> Option<Self::Answer> {
        None
    }
}

macro_rules! questions {
    ($($question:ty => $variant:ident => $answer:ty),* $(,)?) => {$(
        impl Question for $question {
            type Answer = $answer;

            fn into_request(self) -> request::Request {
                request::Request::$variant(self)
            }

            fn answer(reply: reply::Reply) -> Option<$answer> {
                match reply {
                    reply::Reply::$variant(answer) => Some(answer),
                    _ => None,
                }
            }
        }
    )*};
}

questions!(
    Propose => Propose => ProposeReply,
    ReadIndex => ReadIndex => ReadIndexReply,
    LeaseRenew => LeaseRenew => LeaseRenewReply,
    LeasesRenew => LeasesRenew => LeasesRenewReply,
    LeaseTimeToLive => LeaseTimeToLive => LeaseTimeToLiveReply,
    LeaseOrder => LeaseOrder => LeaseOrderReply,
    HashKv => HashKv => HashKvReply,
    MemberPromote => MemberPromote => MemberPromoteReply,
    RegionLead => RegionLead => RegionLeadReply,
    MembersSeen => MembersSeen => MembersSeenReply,
    LogShared => LogShared => LogSharedReply,
    Campaign => Campaign => CampaignReply,
    TimingAsked => Timing => TimingReply,
    LogAsked => Log => MemberLog,
    Arrived => Arrived => ArrivedReply,
    AddressesAsked => Addresses => AddressesReply,
    VersionsAsked => Versions => Versions,
    Passed => Passed => PassedReply,
    UsageAsked => Usage => UsageReply,
    Box<CareAsked> => Care => Box<CareAnswer>,
);

/// Declares requests that older releases do not support. The response is then `None`, and the
/// request had no effect.
macro_rules! newer_questions {
    ($($question:ty => $variant:ident => $answer:ty),* $(,)?) => {$(
        impl Question for $question {
            type Answer = Option<$answer>;

            fn into_request(self) -> request::Request {
                request::Request::$variant(self)
            }

            fn answer(reply: reply::Reply) -> Option<Self::Answer> {
                match reply {
                    reply::Reply::$variant(answer) => Some(Some(answer)),
                    _ => None,
                }
            }

            fn unknown() -> Option<Self::Answer> {
                Some(None)
            }
        }
    )*};
}

newer_questions!(
    ProposeOnce => ProposeOnce => ProposeReply,
    Box<ClustersAsked> => Clusters => ClustersAnswer,
);

/// Returns whether `error` means that the peer does not support the request.
pub(crate) fn is_unknown(error: &PeerError) -> bool {
    matches!(error, PeerError::Failed(failed) if failed.0 == UNKNOWN)
}

/// Sends a request to `member` over the control lane.
///
/// # Errors
/// Fails if no response arrives or the peer does not support the request.
pub(crate) async fn ask<Q: Question>(
    peers: &Peers,
    member: MemberId,
    question: Q,
    timeout: Duration,
) -> Result<Q::Answer, PeerError> {
    let reply = call(peers, member, question.into_request(), timeout).await?;
    Q::answer(reply).ok_or(PeerError::WrongReply)
}

/// Like `call`, but returns the untyped reply, which may be `NotLeader`.
pub(crate) async fn call(
    peers: &Peers,
    member: MemberId,
    request: request::Request,
    timeout: Duration,
) -> Result<reply::Reply, PeerError> {
    let request = Request { request: Some(request) };
    let answer = peers.call(member, request.encode_to_vec().into(), timeout).await?;
    let reply = Reply::decode(answer).ok().and_then(|reply| reply.reply);
    reply.ok_or(PeerError::WrongReply)
}
