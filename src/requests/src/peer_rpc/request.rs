//! Peer requests above the Raft layer, each paired with its response type.

use std::time::Duration;

use orrery_proto::{
    care::{AdminPeerReply, AdminPeerRequest},
    connect::{MigrationReply, MigrationRequest},
    health::HealthReport,
    peer::{
        AddressesReply, AddressesRequest, Announce, AnnounceReply, Campaign, CampaignReply,
        Forwarded, ForwardedReply, HashKv, HashKvReply, LeaseOrder, LeaseOrderReply, LeaseRenew,
        LeaseRenewReply, LeaseTimeToLive, LeaseTimeToLiveReply, LeasesRenew, LeasesRenewReply,
        LogRequest, LogShared, LogSharedReply, MemberHealth, MemberHealthReply, MemberPromote,
        MemberPromoteReply, ProposeOnce, ProposeReply, ReadIndex, ReadIndexReply, RegionLead,
        RegionLeadReply, TimingReply, TimingRequest, Versions, VersionsRequest, reply, request,
    },
    region::MemberLog,
    throughput::{UsageReply, UsageRequest},
};
use orrery_raft::{PeerError, Peers};
use orrery_types::MemberId;

/// The error for a request that only a later release knows.
pub const UNKNOWN: &str = "an unknown kind of request";

/// A request to another member, handled in `bootstrap/peer_requests.rs`.
pub trait PeerRequest: Send {
    type Response;

    fn into_request(self) -> request::Request;

    /// Extracts the response, or returns `None` if `reply` is for another request type.
    fn from_reply(reply: reply::Reply) -> Option<Self::Response>;
}

macro_rules! peer_requests {
    ($($request:ty => $variant:ident => $response:ty),* $(,)?) => {$(
        impl PeerRequest for $request {
            type Response = $response;

            fn into_request(self) -> request::Request {
                request::Request::$variant(self)
            }

            fn from_reply(reply: reply::Reply) -> Option<$response> {
                match reply {
                    reply::Reply::$variant(resp) => Some(resp),
                    _ => None,
                }
            }
        }
    )*};
}

peer_requests!(
    ProposeOnce => ProposeOnce => ProposeReply,
    Box<MigrationRequest> => Clusters => MigrationReply,
    ReadIndex => ReadIndex => ReadIndexReply,
    LeaseRenew => LeaseRenew => LeaseRenewReply,
    LeasesRenew => LeasesRenew => LeasesRenewReply,
    LeaseTimeToLive => LeaseTimeToLive => LeaseTimeToLiveReply,
    LeaseOrder => LeaseOrder => LeaseOrderReply,
    HashKv => HashKv => HashKvReply,
    MemberPromote => MemberPromote => MemberPromoteReply,
    RegionLead => RegionLead => RegionLeadReply,
    MemberHealth => MemberHealth => MemberHealthReply,
    HealthReport => Health => HealthReport,
    LogShared => LogShared => LogSharedReply,
    Campaign => Campaign => CampaignReply,
    TimingRequest => Timing => TimingReply,
    LogRequest => Log => MemberLog,
    Announce => Announce => AnnounceReply,
    AddressesRequest => Addresses => AddressesReply,
    VersionsRequest => Versions => Versions,
    Forwarded => Forwarded => ForwardedReply,
    UsageRequest => Usage => UsageReply,
    Box<AdminPeerRequest> => Care => Box<AdminPeerReply>,
);

/// Sends a request to `member` over the control lane.
///
/// # Errors
/// Fails if no response arrives or the peer does not support the request.
pub async fn call<Q: PeerRequest>(
    peers: &Peers,
    member: MemberId,
    req: Q,
    timeout: Duration,
) -> Result<Q::Response, PeerError> {
    let reply = peers.call_typed(member, req.into_request(), timeout).await?;
    Q::from_reply(reply).ok_or(PeerError::WrongReply)
}
