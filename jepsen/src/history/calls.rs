//! Enums over all request and response types used by the workloads.

use orrery_proto::{
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
        PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest,
        TxnResponse,
    },
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest,
        ProclaimResponse, ResignRequest, ResignResponse,
    },
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};
use serde::{Deserialize, Serialize};

use super::wire;

macro_rules! kinds {
    ($($kind:ident($request:ty, $response:ty)),* $(,)?) => {
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub enum Request {
            $($kind(#[serde(with = "wire")] $request)),*
        }

        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub enum RpcReply {
            $($kind(#[serde(with = "wire")] $response)),*
        }

        impl Request {
            /// Returns the variant name.
            pub fn kind(&self) -> &'static str {
                match self {
                    $(Request::$kind(_) => stringify!($kind)),*
                }
            }
        }

        impl RpcReply {
            pub fn header(&self) -> Option<&ResponseHeader> {
                match self {
                    $(RpcReply::$kind(resp) => resp.header.as_ref()),*
                }
            }
        }

        $(
            impl From<$request> for Request {
                fn from(request: $request) -> Request {
                    Request::$kind(request)
                }
            }

            impl From<$response> for RpcReply {
                fn from(resp: $response) -> RpcReply {
                    RpcReply::$kind(resp)
                }
            }

            impl TryFrom<RpcReply> for $response {
                type Error = RpcReply;

                fn try_from(resp: RpcReply) -> Result<$response, RpcReply> {
                    match resp {
                        RpcReply::$kind(resp) => Ok(resp),
                        other => Err(other),
                    }
                }
            }
        )*
    };
}

kinds! {
    Range(RangeRequest, RangeResponse),
    Put(PutRequest, PutResponse),
    DeleteRange(DeleteRangeRequest, DeleteRangeResponse),
    Txn(TxnRequest, TxnResponse),
    Compact(CompactionRequest, CompactionResponse),
    LeaseGrant(LeaseGrantRequest, LeaseGrantResponse),
    LeaseRevoke(LeaseRevokeRequest, LeaseRevokeResponse),
    LeaseKeepAlive(LeaseKeepAliveRequest, LeaseKeepAliveResponse),
    LeaseTimeToLive(LeaseTimeToLiveRequest, LeaseTimeToLiveResponse),
    Lock(LockRequest, LockResponse),
    Unlock(UnlockRequest, UnlockResponse),
    Campaign(CampaignRequest, CampaignResponse),
    Proclaim(ProclaimRequest, ProclaimResponse),
    Leader(LeaderRequest, LeaderResponse),
    Resign(ResignRequest, ResignResponse),
}

impl RpcReply {
    /// Returns the header's revision, or 0 if there is no header.
    pub fn revision(&self) -> i64 {
        super::revision(self.header())
    }
}
