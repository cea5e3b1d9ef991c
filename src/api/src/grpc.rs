//! etcd's gRPC services, implemented on top of a [`Node`].
//!
//! Each handler validates the request, passes admission, executes it, and fills in the header.
//! Checks common to all RPCs are in [`mod@interceptor`]. Only [`status`] maps errors to their
//! wire form.

mod admin;
mod admission;
mod audit;
mod auth;
mod consistency;
mod credentials;
mod deadline;
mod diagnosis;
mod downgrade;
mod election;
mod error;
mod header;
mod health;
mod http_header;
pub mod interceptor;
pub mod kv;
mod lease;
mod local_client;
mod lock;
mod log_sampler;
mod maintenance;
mod membership;
pub mod method;
mod metrics;
mod migration;
mod offload;
mod queue;
mod rate_limit;
pub mod readiness;
mod redirect;
mod region;
mod request_log;
pub mod require_leader;
mod retry;
mod slow_log;
mod snapshot;
mod status;
mod trace;
pub mod validate;
pub mod version;
mod watch;

use std::sync::Arc;

use futures::FutureExt;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{body::Body, service::Routes};

use self::{
    admission::CallAdmission,
    auth::Auth,
    consistency::ReadPolicy,
    election::Election,
    header::Header,
    interceptor::{AuthorizeFn, Interceptor},
    kv::{Kv, PointReads},
    lease::Lease,
    local_client::Services,
    lock::Lock,
    maintenance::Maintenance,
    membership::Cluster,
    readiness::Readiness,
    redirect::Redirection,
    require_leader::LeaderMonitor,
};
pub use self::{
    consistency::{ListenerDefault, ReadDefaults},
    credentials::{CertificateName, for_gateway, from_http as request_credentials},
    interceptor::FastPath,
    maintenance::{ALLOW_STALE_HEADER, LOGIN_HEADER},
    metrics::{Metrics, MetricsLevel},
    slow_log::{SlowCall, slow_calls},
    status::from_body as body_status,
};
pub(crate) use self::{
    interceptor::is_grpc,
    status::{refused, unfinished},
};
use orrery_member::{Admission, Node, ServingMode};
use orrery_proto::{
    etcdserverpb::{auth_server, cluster_server, kv_server, lease_server, maintenance_server},
    server::{self, RpcResult},
    v3electionpb::election_server,
    v3lockpb::lock_server,
};
use orrery_settings::Settings;

/// The methods of a gRPC service.
type Service = Vec<server::Method>;

/// The entry points to the gRPC services.
#[derive(Clone)]
pub struct GrpcRoutes {
    /// Handles any RPC.
    pub router: axum::Router,
    /// Tried before `router`.
    pub fast_path: Option<FastPath>,
}

impl GrpcRoutes {
    /// Traces the RPCs that their callers sample, plus `rate` per million of the rest.
    pub fn traced(self, rate: u32) -> GrpcRoutes {
        GrpcRoutes { router: trace::traced(self.router, rate), fast_path: None }
    }

    /// Sets a per-listener default consistency level.
    pub fn with_default(self, default: ListenerDefault) -> GrpcRoutes {
        let fast_path = self.fast_path.map(|fast_path| fast_path.with_default(default));
        GrpcRoutes { router: self.router.layer(axum::Extension(default)), fast_path }
    }
}

impl From<axum::Router> for GrpcRoutes {
    fn from(router: axum::Router) -> GrpcRoutes {
        GrpcRoutes { router, fast_path: None }
    }
}

/// Builds all services and their middleware. Cancelling `stopping` closes open streams.
pub fn build_routes(
    node: &Node,
    defaults: ReadDefaults,
    metrics: &Metrics,
    stopping: CancellationToken,
    cleanup: &TaskTracker,
) -> GrpcRoutes {
    let readiness = readiness(node);
    let header = Header::new(node);
    let calls = CallAdmission { admission: node.admission.clone(), stopping: stopping.clone() };
    let kv = Kv {
        reader: node.reader.clone(),
        point_reads: PointReads::default(),
        router: node.router.clone(),
        calls: calls.clone(),
        readiness: readiness.clone(),
        header: header.clone(),
        policy: ReadPolicy::new(node, defaults),
        settings: node.settings,
    };
    let auth = Auth {
        auth: node.auth.clone(),
        router: node.router.clone(),
        reader: node.reader.clone(),
        admission: node.admission.clone(),
        header: header.clone(),
    };
    let lease = Lease::new(node, header.clone(), calls);
    let internal = Kv { policy: ReadPolicy::always_strong(node), ..kv.clone() };
    let services = Services::new(internal, lease.clone(), node, cleanup.clone());
    let cluster = Cluster {
        membership: node.membership.clone(),
        admission: node.admission.clone(),
        header: header.clone(),
    };
    let watches = watch::service(node, &header, &kv.policy);
    let maintenance = Maintenance::new(node, header.clone());
    let kv = Arc::new(kv);
    let served = [
        kv_server::methods(kv.clone()),
        watches,
        lease_server::methods(lease.into()),
        auth_server::methods(auth.into()),
        cluster_server::methods(cluster.into()),
        maintenance_server::methods(maintenance.into()),
        lock_server::methods(Lock { services: services.clone() }.into()),
        election_server::methods(Election { services }.into()),
        region::service(node, &header),
        migration::service(node, &header),
        rate_limit::service(node, &header),
        admin::service(node, &header),
        diagnosis::service(node),
    ];
    let health = health::service(node.status.health(), &stopping, cleanup);
    let routes = routes(served.concat(), &node.settings).add_service(health);
    let stopping = stream_shutdown(node, &stopping, cleanup);
    let interceptor = Arc::new(interceptor(node, readiness, metrics, stopping));
    GrpcRoutes {
        router: intercepted(routes, interceptor.clone()),
        fast_path: Some(FastPath::new(interceptor, kv)),
    }
}

fn interceptor(
    node: &Node,
    readiness: Readiness,
    metrics: &Metrics,
    stopping: CancellationToken,
) -> Interceptor {
    Interceptor {
        readiness,
        settings: node.settings,
        metrics: metrics.clone(),
        authorize: authorizer(&node.admission),
        audit: Some(Box::new(node.admission.clone())),
        redirection: Redirection::new(node),
        stopping,
    }
}

/// Returns a token that is cancelled with `stopping`, or once this member's keys are known to
/// differ from the majority's, so that open streams close then too.
fn stream_shutdown(
    node: &Node,
    stopping: &CancellationToken,
    tasks: &TaskTracker,
) -> CancellationToken {
    let token = stopping.child_token();
    let integrity = node.admin.integrity.clone();
    let trigger = token.clone();
    tasks.spawn(token.clone().run_until_cancelled_owned(async move {
        integrity.wait_diverged().await;
        trigger.cancel();
    }));
    token
}

fn readiness(node: &Node) -> Readiness {
    let status = node.status.clone();
    let timing = node.status.clone();
    let election_timeout = move || timing.timing().election;
    let integrity = node.admin.integrity.clone();
    let mode = move || {
        if !status.has_caught_up() {
            ServingMode::Starting
        } else if integrity.is_diverged() {
            ServingMode::Diverged
        } else {
            status.serving_mode()
        }
    };
    Readiness {
        leadership: LeaderMonitor::new(node.status.leader(), election_timeout),
        mode: Arc::new(mode),
    }
}

fn authorizer(admission: &Admission) -> AuthorizeFn {
    let admission = admission.clone();
    Arc::new(move |creds, role| {
        let admission = admission.clone();
        Box::pin(async move { admission.require(&creds, role).await })
    })
}

/// Routes calls to `methods`.
fn routes(methods: Vec<server::Method>, settings: &Settings) -> Routes {
    let message_bytes_max = settings.message_bytes_max();
    let mut router = Routes::default().into_axum_router();
    for method in methods {
        let path = method.path();
        let serve = move |request: axum::extract::Request| {
            method.call(request.map(Body::new), message_bytes_max).never_error()
        };
        router = router.route_service(path, tower::service_fn(serve));
    }
    router.into()
}

fn intercepted(routes: Routes, interceptor: Arc<Interceptor>) -> axum::Router {
    routes
        .into_axum_router()
        .layer(axum::middleware::from_fn_with_state(interceptor, interceptor::intercept))
}
