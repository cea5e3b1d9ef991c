//! Fuzzes client requests through gRPC admission, decoding and validation.
//!
//! The input is the method, flags and chunk size, followed by the request body. Each request is
//! sent twice: through the router, then trying the fast path first.

mod checked;

use std::{
    convert::Infallible,
    sync::{Arc, LazyLock},
    time::Duration,
};

use axum::{
    body::Body,
    extract::Request,
    http::{Version, header},
    middleware::from_fn_with_state,
    response::Response,
};
use bytes::Bytes;
use futures::stream;
use prometheus_client::registry::Registry;
use prost::Message;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming, codec::Codec};
use tonic_prost::ProstCodec;
use tower::{Layer, ServiceExt, service_fn};

use super::Script;
use crate::memory;
use orrery_api::grpc::{
    Metrics, MetricsLevel,
    interceptor::{self, FastPath, Interceptor},
    method,
    readiness::Readiness,
    require_leader::LeaderMonitor,
    validate,
};
use orrery_concurrency::watch;
use orrery_member::ServingMode;
use orrery_proto::{
    audit::{AuditSet, BlameRequest},
    capacity::SetCapacityRequest,
    care::{CareStatusRequest, HistoryRequest, ResolveRequest, SetMembersRequest},
    command::{Command, command::Operation},
    connect::{
        ClustersConnectRequest, ClustersDeleteRequest, ClustersListRequest, ClustersSwitchRequest,
    },
    diagnosis::DiagnoseRequest,
    encryption::RotateKeysRequest,
    etcdserverpb::{
        self, AlarmRequest, DefragmentRequest, DowngradeRequest, HashKvRequest, HashRequest,
        LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, MemberAddRequest,
        MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
        MoveLeaderRequest, RangeRequest, RequestOp, SnapshotRequest, StatusRequest, TxnRequest,
        WatchRequest, request_op,
    },
    read_mode::ReadModeSet,
    region::{
        RegionsConfigureRequest, RegionsFailoverRequest, RegionsForceRecoverRequest,
        RegionsOfflineRequest, RegionsOnlineRequest, RegionsSetPrioritiesRequest,
        RegionsShowRequest,
    },
    throughput::{BudgetsSet, ThroughputShowRequest},
    v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};
use orrery_settings::Settings;
use orrery_types::MemberId;

/// Flag in the second input byte: the rest is one unframed message, not a raw body.
pub(crate) const ONE_MESSAGE: u8 = 0x80;

/// Fixed allowance for the middleware and one decoded message.
const MEMORY_BYTES: usize = 256 << 10;
/// An empty string is 2 bytes encoded and 24 in memory, doubled while its `Vec` grows.
const MEMORY_PER_BYTE: usize = 64;
/// Allowance per txn operation, including `Vec` growth.
const OPERATION_BYTES: usize = 1024;
/// Maximum number of operations admitted, as a multiple of `max-txn-ops`.
const TXN_OPS_FACTOR: usize = 128;

static METRICS: LazyLock<Metrics> =
    LazyLock::new(|| Metrics::register(&mut Registry::default(), MetricsLevel::Basic));

type Outcome = Result<(), Status>;

pub fn run(input: &[u8]) {
    let mut script = Script(input);
    let method = &method::ALL[usize::from(script.byte()) % method::ALL.len()];
    let (flags, chunk_bytes) = (script.byte(), usize::from(script.byte()).max(1));
    // From 1 to 128 operations.
    let settings =
        Settings { max_request_bytes: 2048, max_txn_ops: 1 << (flags % 8), ..Settings::default() };
    let body = match flags & ONE_MESSAGE {
        0 => script.0.to_vec(),
        _ => {
            let length = u32::try_from(script.0.len()).expect("an input is short");
            [&[0], &length.to_be_bytes()[..], script.0].concat()
        }
    };
    // tonic preallocates a message once it has read the length.
    let bytes_max = MEMORY_BYTES
        + settings.message_bytes_max()
        + MEMORY_PER_BYTE * input.len()
        + OPERATION_BYTES * TXN_OPS_FACTOR * settings.max_txn_ops.min(input.len());
    let path = format!("/{}/{}", method.service, method.name);
    LazyLock::force(&METRICS);
    memory::bounded(bytes_max, || call(&path, &body, chunk_bytes, settings));
}

fn call(path: &str, body: &[u8], chunk_bytes: usize, settings: Settings) {
    let (_leader, receiver) = watch::channel(Some(MemberId(1)));
    let interceptor = Arc::new(Interceptor {
        readiness: Readiness {
            leadership: LeaderMonitor::new(receiver, || Duration::from_secs(1)),
            mode: Arc::new(|| ServingMode::Full),
        },
        settings,
        metrics: METRICS.clone(),
        authorize: Arc::new(|_, _| Box::pin(std::future::ready(Ok(())))),
        audit: None,
        redirection: None,
        stopping: CancellationToken::new(),
    });
    let chunks = body.chunks(chunk_bytes).map(|chunk| Ok::<_, Infallible>(chunk.to_vec()));
    let request = || {
        Request::builder()
            .method("POST")
            .version(Version::HTTP_2)
            .uri(path)
            .header(header::CONTENT_TYPE, "application/grpc")
            .body(Body::from_stream(stream::iter(chunks.clone().collect::<Vec<_>>())))
            .expect("request is valid")
    };
    let service = service_fn(move |request| async move {
        let outcome = serve(request, settings).await;
        Ok::<Response, Infallible>(match outcome {
            Ok(()) => Response::default(),
            Err(status) => status.into_http(),
        })
    });
    let fast_path = FastPath::new(interceptor.clone(), Arc::new(checked::ValidatingKv(settings)));
    let intercepted = from_fn_with_state(interceptor, interceptor::intercept).layer(service);
    let _ = block_on(intercepted.clone().oneshot(request()));
    match fast_path.try_serve(request()) {
        Ok(response) => drop(block_on(response)),
        Err(request) => drop(block_on(intercepted.oneshot(request))),
    }
}

/// Mirrors the server's request handling up to the call into the node.
async fn serve(request: Request, settings: Settings) -> Outcome {
    let path = request.uri().path().to_owned();
    let call = Call { body: request.into_body(), settings };
    match path.as_str() {
        "/etcdserverpb.KV/Range" => call.unary(|req: &RangeRequest, _| validate::range(req)).await,
        "/etcdserverpb.KV/RangeStream" => {
            call.unary(|req: &RangeRequest, _| validate::range_stream(req)).await
        }
        "/etcdserverpb.KV/Put" => call.logged(validate::put, Operation::Put).await,
        "/etcdserverpb.KV/DeleteRange" => {
            call.logged(validate::delete_range, Operation::DeleteRange).await
        }
        "/etcdserverpb.KV/Txn" => {
            let check = |txn: &TxnRequest, settings: &Settings| {
                assert!(count_ops(txn) <= TXN_OPS_FACTOR * settings.max_txn_ops, "uncounted");
                validate::txn(txn, settings)
            };
            call.logged(check, Operation::Txn).await
        }
        "/etcdserverpb.KV/Compact" => call.logged(validate::compact, Operation::Compact).await,
        "/etcdserverpb.Watch/Watch" => call.stream::<WatchRequest>().await,
        "/etcdserverpb.Lease/LeaseGrant" => {
            call.logged(|req, _| validate::lease_grant(req), Operation::LeaseGrant).await
        }
        "/etcdserverpb.Lease/LeaseRevoke" => {
            call.logged(|req, _| validate::lease_revoke(req), Operation::LeaseRevoke).await
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => call.stream::<LeaseKeepAliveRequest>().await,
        "/etcdserverpb.Lease/LeaseTimeToLive" => call.plain::<LeaseTimeToLiveRequest>().await,
        "/etcdserverpb.Lease/LeaseLeases" => call.plain::<LeaseLeasesRequest>().await,
        "/etcdserverpb.Cluster/MemberAdd" => {
            call.unary(|req: &MemberAddRequest, _| validate::member_urls(&req.peer_ur_ls)).await
        }
        "/etcdserverpb.Cluster/MemberUpdate" => {
            call.unary(|req: &MemberUpdateRequest, _| validate::member_urls(&req.peer_ur_ls)).await
        }
        "/etcdserverpb.Cluster/MemberRemove" => call.plain::<MemberRemoveRequest>().await,
        "/etcdserverpb.Cluster/MemberList" => call.plain::<MemberListRequest>().await,
        "/etcdserverpb.Cluster/MemberPromote" => call.plain::<MemberPromoteRequest>().await,
        "/etcdserverpb.Maintenance/Alarm" => call.plain::<AlarmRequest>().await,
        "/etcdserverpb.Maintenance/Status" => call.plain::<StatusRequest>().await,
        "/etcdserverpb.Maintenance/Defragment" => call.plain::<DefragmentRequest>().await,
        "/etcdserverpb.Maintenance/Hash" => call.plain::<HashRequest>().await,
        "/etcdserverpb.Maintenance/HashKV" => call.plain::<HashKvRequest>().await,
        "/etcdserverpb.Maintenance/Snapshot" => call.plain::<SnapshotRequest>().await,
        "/etcdserverpb.Maintenance/MoveLeader" => call.plain::<MoveLeaderRequest>().await,
        "/etcdserverpb.Maintenance/Downgrade" => call.plain::<DowngradeRequest>().await,
        "/v3lockpb.Lock/Lock" => call.plain::<LockRequest>().await,
        "/v3lockpb.Lock/Unlock" => call.plain::<UnlockRequest>().await,
        "/v3electionpb.Election/Campaign" => call.plain::<CampaignRequest>().await,
        "/v3electionpb.Election/Proclaim" => call.plain::<ProclaimRequest>().await,
        "/v3electionpb.Election/Resign" => call.plain::<ResignRequest>().await,
        "/v3electionpb.Election/Leader" | "/v3electionpb.Election/Observe" => {
            call.plain::<LeaderRequest>().await
        }
        // Implemented by a library; the request is a single string.
        path if path.starts_with("/grpc.health.v1.Health/") => call.plain::<StatusRequest>().await,
        path if path.starts_with("/etcdserverpb.Auth/") => {
            serve_auth(path.trim_start_matches("/etcdserverpb.Auth/"), call).await
        }
        path => serve_extensions(path, call).await,
    }
}

/// Orrery-specific services. Their requests are validated by the node.
async fn serve_extensions(path: &str, call: Call) -> Outcome {
    match path.trim_start_matches("/orrery.").split_once('/').unwrap_or_default() {
        ("Regions", method) => serve_regions(method, call).await,
        ("Clusters", "Add") => call.plain::<ClustersConnectRequest>().await,
        ("Clusters", "List") => call.plain::<ClustersListRequest>().await,
        ("Clusters", "Cutover" | "Rollback") => call.plain::<ClustersSwitchRequest>().await,
        ("Clusters", "Delete") => call.plain::<ClustersDeleteRequest>().await,
        ("Throughput", "Show") => call.plain::<ThroughputShowRequest>().await,
        ("Throughput", "Set") => call.plain::<BudgetsSet>().await,
        ("Care", "Status" | "CheckClocks") => call.plain::<CareStatusRequest>().await,
        ("Care", "Resolve") => call.plain::<ResolveRequest>().await,
        ("Care", "History") => call.plain::<HistoryRequest>().await,
        ("Care", "SetMembers") => call.plain::<SetMembersRequest>().await,
        ("Care", "Blame") => call.plain::<BlameRequest>().await,
        ("Care", "SetAudit") => call.plain::<AuditSet>().await,
        ("Care", "SetCapacity") => call.plain::<SetCapacityRequest>().await,
        ("Care", "SetReadMode") => call.plain::<ReadModeSet>().await,
        ("Care", "RotateKeys") => call.plain::<RotateKeysRequest>().await,
        ("Diagnosis", "Diagnose") => call.plain::<DiagnoseRequest>().await,
        _ => panic!("no fuzz coverage for {path}"),
    }
}

/// Region service. Its requests are validated only by the node.
async fn serve_regions(method: &str, call: Call) -> Outcome {
    match method {
        "Show" => call.plain::<RegionsShowRequest>().await,
        "SetPriorities" => call.plain::<RegionsSetPrioritiesRequest>().await,
        "Failover" => call.plain::<RegionsFailoverRequest>().await,
        "Offline" => call.plain::<RegionsOfflineRequest>().await,
        "Online" => call.plain::<RegionsOnlineRequest>().await,
        "Configure" => call.plain::<RegionsConfigureRequest>().await,
        "ForceRecover" => call.plain::<RegionsForceRecoverRequest>().await,
        method => panic!("no fuzz coverage for Regions/{method}"),
    }
}

/// Auth service. Its requests are validated only by the node.
async fn serve_auth(method: &str, call: Call) -> Outcome {
    match method {
        "AuthEnable" => call.plain::<etcdserverpb::AuthEnableRequest>().await,
        "AuthDisable" => call.plain::<etcdserverpb::AuthDisableRequest>().await,
        "AuthStatus" => call.plain::<etcdserverpb::AuthStatusRequest>().await,
        "Authenticate" => call.plain::<etcdserverpb::AuthenticateRequest>().await,
        "UserAdd" => call.plain::<etcdserverpb::AuthUserAddRequest>().await,
        "UserGet" => call.plain::<etcdserverpb::AuthUserGetRequest>().await,
        "UserList" => call.plain::<etcdserverpb::AuthUserListRequest>().await,
        "UserDelete" => call.plain::<etcdserverpb::AuthUserDeleteRequest>().await,
        "UserChangePassword" => call.plain::<etcdserverpb::AuthUserChangePasswordRequest>().await,
        "UserGrantRole" => call.plain::<etcdserverpb::AuthUserGrantRoleRequest>().await,
        "UserRevokeRole" => call.plain::<etcdserverpb::AuthUserRevokeRoleRequest>().await,
        "RoleAdd" => call.plain::<etcdserverpb::AuthRoleAddRequest>().await,
        "RoleGet" => call.plain::<etcdserverpb::AuthRoleGetRequest>().await,
        "RoleList" => call.plain::<etcdserverpb::AuthRoleListRequest>().await,
        "RoleDelete" => call.plain::<etcdserverpb::AuthRoleDeleteRequest>().await,
        "RoleGrantPermission" => call.plain::<etcdserverpb::AuthRoleGrantPermissionRequest>().await,
        "RoleRevokePermission" => {
            call.plain::<etcdserverpb::AuthRoleRevokePermissionRequest>().await
        }
        method => panic!("no fuzz coverage for Auth/{method}"),
    }
}

/// Counts the comparisons and operations of a txn, including nested txns.
fn count_ops(txn: &TxnRequest) -> usize {
    let count = |operation: &RequestOp| match &operation.request {
        Some(request_op::Request::RequestTxn(txn)) => 1 + count_ops(txn),
        _ => 1,
    };
    let operations = txn.success.iter().chain(&txn.failure);
    txn.compare.len() + operations.map(count).sum::<usize>()
}

struct Call {
    body: Body,
    settings: Settings,
}

impl Call {
    /// Decodes a unary request as tonic does, then validates it.
    async fn unary<M, R>(self, check: impl FnOnce(&M, &Settings) -> R) -> Outcome
    where
        M: Message + Default + PartialEq + 'static,
    {
        let settings = self.settings;
        let mut stream = self.messages::<M>();
        let Some(message) = stream.message().await? else { return Ok(()) };
        // Drains the rest of the stream.
        stream.trailers().await?;
        assert_round_trip(&message);
        // Either result is fine; only a panic is a failure.
        let _ = check(&message, &settings);
        Ok(())
    }

    async fn plain<M: Message + Default + PartialEq + 'static>(self) -> Outcome {
        self.unary(|_: &M, _| ()).await
    }

    /// Like `unary`, and checks that a valid request round-trips as a log command.
    async fn logged<M, E>(
        self,
        check: impl FnOnce(&M, &Settings) -> Result<(), E>,
        operation: impl FnOnce(M) -> Operation,
    ) -> Outcome
    where
        M: Message + Default + PartialEq + Clone + 'static,
    {
        self.unary(|message: &M, settings| {
            if check(message, settings).is_ok() {
                let operation = Some(operation(message.clone()));
                assert_round_trip(&Command { proposal: 1, operation, ..Command::default() });
            }
        })
        .await
    }

    /// Decodes all requests of a stream.
    async fn stream<M: Message + Default + PartialEq + 'static>(self) -> Outcome {
        let mut stream = self.messages::<M>();
        while let Some(message) = stream.message().await? {
            assert_round_trip(&message);
        }
        Ok(())
    }

    fn messages<M: Message + Default + 'static>(self) -> Streaming<M> {
        let decoder = ProstCodec::<M, M>::default().decoder();
        Streaming::new_request(decoder, self.body, None, Some(self.settings.message_bytes_max()))
    }
}

/// Asserts that `message` is unchanged by encoding and decoding.
pub(super) fn assert_round_trip<M: Message + Default + PartialEq>(message: &M) {
    let encoded = Bytes::from(message.encode_to_vec());
    assert_eq!(encoded.len(), message.encoded_len());
    let decoded = M::decode(encoded.clone()).expect("encoded message must decode");
    assert!(decoded == *message, "message changed in round trip");
    assert_eq!(decoded.encode_to_vec(), encoded);
}

/// Runs a call on a Tokio runtime, because stream requests are read in a spawned task.
fn block_on<T>(call: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("failed to build runtime").block_on(call)
}
