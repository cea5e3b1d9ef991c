//! etcd's gRPC services, implemented on top of a [`Node`].
//!
//! Each handler validates the request, passes admission, executes it, and fills in the header.
//! Checks common to all RPCs are in [`interceptor`]. Only [`status`] maps errors to their wire
//! form.

mod admin;
mod admission;
mod admitted_kv;
mod auth;
mod consistency;
mod credentials;
mod deadline;
mod downgrade;
mod election;
mod error;
mod header;
mod http_header;
mod interceptor;
mod kv;
mod lease;
mod local_client;
mod lock;
mod maintenance;
mod membership;
mod method;
mod metrics;
mod migration;
mod offload;
mod queue;
mod rate_limit;
mod readiness;
mod region;
mod require_leader;
mod slow_log;
mod snapshot;
mod stats;
mod status;
mod trace;
mod validate;
pub mod version;
mod watch;

use std::sync::Arc;

use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::service::Routes;

use self::{
    admission::CallAdmission,
    admitted_kv::AdmittedKv,
    auth::Auth,
    consistency::Levels,
    election::Election,
    header::Header,
    interceptor::{Gate, LetIn},
    kv::Kv,
    lease::Lease,
    local_client::Services,
    lock::Lock,
    maintenance::Maintenance,
    membership::Cluster,
    metrics::Proposals,
    readiness::Readiness,
    require_leader::Leadership,
};
pub use self::{
    consistency::{Defaults, ListenerDefault},
    credentials::CommonName,
    interceptor::ShortWay,
    metrics::{Extent, Metrics},
};
pub(crate) use self::{
    credentials::{for_gateway, of_call as who_calls},
    interceptor::is_grpc,
    slow_log::slow_calls,
};
use crate::node::{Admission, Node, Serves};
use base::proto::{
    etcdserverpb::{
        auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer,
        lease_server::LeaseServer, maintenance_server::MaintenanceServer,
    },
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};

/// The entry points to the gRPC services.
#[derive(Clone)]
pub struct Ways {
    /// Handles any RPC.
    pub router: axum::Router,
    /// Tried before `router`.
    pub short: Option<ShortWay>,
}

impl Ways {
    /// Traces the RPCs that their callers sample, plus `rate` per million of the rest.
    pub fn traced(self, rate: u32) -> Ways {
        Ways { router: trace::traced(self.router, rate), short: None }
    }

    /// Sets a per-listener default consistency level.
    pub fn with_default(self, default: ListenerDefault) -> Ways {
        let short = self.short.map(|short| short.with_default(default));
        Ways { router: self.router.layer(axum::Extension(default)), short }
    }
}

impl From<axum::Router> for Ways {
    fn from(router: axum::Router) -> Ways {
        Ways { router, short: None }
    }
}

/// Builds all services and their middleware. Cancelling `stopping` closes open streams.
pub fn ways(
    node: &Node,
    defaults: Defaults,
    metrics: &Metrics,
    stopping: CancellationToken,
    last: &TaskTracker,
) -> Ways {
    let (readiness, header) = (readiness(node), Header::new(node));
    let proposals = Proposals::new(node, metrics.clone());
    let kv = Kv {
        proposals: proposals.clone(),
        reader: node.reader.clone(),
        passage: node.passage.clone(),
        admission: node.admission.clone(),
        readiness: readiness.clone(),
        header: header.clone(),
        levels: Levels::new(node, defaults),
        settings: node.settings,
    };
    let auth = Auth {
        credentials: node.credentials.clone(),
        proposals: proposals.clone(),
        reader: node.reader.clone(),
        admission: node.admission.clone(),
        header: header.clone(),
    };
    let calls = CallAdmission { admission: node.admission.clone(), stopping: stopping.clone() };
    let lease = Lease::new(node, proposals, header.clone(), calls.clone());
    let admitted = |kv| AdmittedKv {
        kv: Arc::new(stats::Told { kv, settings: node.settings }),
        calls: calls.clone(),
    };
    let within = Kv { levels: Levels::always_strong(node), ..kv.clone() };
    let services = Services::new(admitted(within), lease.clone(), node, last.clone());
    let lock = Lock { services: services.clone() };
    let cluster = Cluster {
        membership: node.membership.clone(),
        admission: node.admission.clone(),
        header: header.clone(),
    };
    let watching = watch::service(node, (&header, &kv.levels));
    let maintenance = Maintenance::new(node, kv.proposals.clone(), header.clone());
    let largest = node.settings.message_bytes_max();
    let kv = Arc::new(admitted(kv));
    let routes = Routes::new(KvServer::from_arc(kv.clone()).max_decoding_message_size(largest))
        .add_service(watching)
        .add_service(LeaseServer::new(lease).max_decoding_message_size(largest))
        .add_service(AuthServer::new(auth).max_decoding_message_size(largest))
        .add_service(ClusterServer::new(cluster).max_decoding_message_size(largest))
        .add_service(MaintenanceServer::new(maintenance).max_decoding_message_size(largest))
        .add_service(region::service(node, &header, largest))
        .add_service(migration::service(node, &header))
        .add_service(rate_limit::service(node, &header))
        .add_service(admin::service(node, &header))
        .add_service(LockServer::new(lock).max_decoding_message_size(largest))
        .add_service(ElectionServer::new(Election { services }).max_decoding_message_size(largest))
        .add_service(tonic_health::server::health_reporter().1);
    let (metrics, let_in) = (metrics.clone(), let_in(&node.admission));
    let stopping = until_outvoted(node, &stopping, last);
    let gate = Arc::new(Gate { readiness, settings: node.settings, metrics, let_in, stopping });
    Ways { router: gated(routes, gate.clone()), short: Some(ShortWay::new(gate, kv)) }
}

/// Returns a token that is cancelled with `stopping`, or once this member's keys are known to
/// differ from the majority's, so that open streams close then too.
fn until_outvoted(
    node: &Node,
    stopping: &CancellationToken,
    tasks: &TaskTracker,
) -> CancellationToken {
    let (ending, care) = (stopping.child_token(), node.care.clone());
    let outvoted = ending.clone();
    tasks.spawn(ending.clone().run_until_cancelled_owned(async move {
        care.outvoted().await;
        outvoted.cancel();
    }));
    ending
}

fn readiness(node: &Node) -> Readiness {
    let (status, timing) = (node.status.clone(), node.status.clone());
    let election_timeout = move || timing.timing().election;
    let care = node.care.clone();
    let serves = move || if care.is_outvoted() { Serves::Diverged } else { status.serves() };
    Readiness {
        leadership: Leadership::new(node.status.leader(), election_timeout),
        serves: Arc::new(serves),
    }
}

fn let_in(admission: &Admission) -> LetIn {
    let admission = admission.clone();
    Arc::new(move |who, standing| {
        let admission = admission.clone();
        Box::pin(async move { admission.require(&who, standing).await })
    })
}

fn gated(routes: Routes, gate: Arc<Gate>) -> axum::Router {
    routes.into_axum_router().layer(axum::middleware::from_fn_with_state(gate, interceptor::pass))
}
