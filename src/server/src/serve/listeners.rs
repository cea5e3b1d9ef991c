//! Maps each kind of client listener to the services it exposes.

use std::sync::Arc;

use axum::Router;

use crate::config::{Config, Url};
use orrery_api::{
    grpc::{GrpcRoutes, ListenerDefault},
    http::ListenerServices,
};
use orrery_member::Node;
use orrery_telemetry::Level;
use orrery_web::{Access, AllowList, DebugRoutes};

/// The flag that configured a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListenerKind {
    /// `--listen-client-urls`: gRPC, plus HTTP unless that has its own listeners.
    Clients,
    /// `--listen-client-http-urls`.
    Http,
    /// `--listen-metrics-urls`.
    Metrics,
}

/// All client-facing services.
pub(super) struct ClientServices<'a> {
    pub(super) config: &'a Config,
    pub(super) node: &'a Node,
    pub(super) services: GrpcRoutes,
    pub(super) metrics: Arc<orrery_web::Metrics>,
}

impl ClientServices<'_> {
    /// Returns the services of a listener. `url` is the URL as given in its flag.
    pub(super) fn for_listener(
        &self,
        kind: ListenerKind,
        url: &Url,
        is_secure: bool,
    ) -> ListenerServices {
        let empty = orrery_web::empty_router;
        let services = match self.config.consistency.for_listener(url) {
            Some(default) => self.services.clone().with_default(ListenerDefault(default)),
            None => self.services.clone(),
        };
        let router = || self.http_router(&services.router, is_secure);
        match kind {
            ListenerKind::Clients if self.config.http.listen.is_empty() => {
                ListenerServices { http: router(), grpc: services }
            }
            ListenerKind::Clients => ListenerServices { grpc: services, http: empty() },
            ListenerKind::Http => ListenerServices { grpc: empty().into(), http: router() },
            ListenerKind::Metrics => {
                let router = orrery_web::metrics_router(self.node, self.metrics.clone());
                ListenerServices { grpc: empty().into(), http: router.merge(empty()) }
            }
        }
    }

    fn http_router(&self, services: &Router, is_secure: bool) -> Router {
        let flags = &self.config.http;
        let access = Access {
            origins: AllowList::new(flags.cors.iter().cloned()),
            hosts: AllowList::new(flags.host_whitelist.iter().cloned()),
        };
        let options = orrery_web::Options {
            access: if is_secure { access.with_any_host() } else { access },
            debug: if self.config.log.level == Level::Debug {
                DebugRoutes::All
            } else if flags.pprof {
                DebugRoutes::Profiles
            } else {
                DebugRoutes::Off
            },
            gateway_message_bytes_max: flags
                .gateway
                .then(|| self.node.settings.message_bytes_max()),
        };
        orrery_web::router(self.node, services, self.metrics.clone(), options)
    }
}
