//! Maps each kind of client listener to the services it exposes.

use std::sync::Arc;

use axum::Router;

use crate::{
    config::{Config, Url},
    grpc::{ListenerDefault, Ways},
    http::{self, Access, Allowed, Debug, Front},
    node::Node,
};
use base::telemetry::Level;

/// The flag that configured a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Door {
    /// `--listen-client-urls`: gRPC, plus HTTP unless that has its own listeners.
    Clients,
    /// `--listen-client-http-urls`.
    Pages,
    /// `--listen-metrics-urls`.
    Metrics,
}

/// All client-facing services.
pub(super) struct Doors<'a> {
    pub(super) config: &'a Config,
    pub(super) node: &'a Node,
    pub(super) services: Ways,
    pub(super) metrics: Arc<http::Metrics>,
}

impl Doors<'_> {
    /// Returns the services of a listener. `url` is the URL as given in its flag.
    pub(super) fn front(&self, door: Door, url: &Url, is_secure: bool) -> Front {
        let none = http::no_pages;
        let services = match self.config.consistency.of_listener(url) {
            Some(default) => self.services.clone().with_default(ListenerDefault(default)),
            None => self.services.clone(),
        };
        match door {
            Door::Clients if self.config.http.listen.is_empty() => {
                Front { pages: self.pages(&services.router, is_secure), grpc: services }
            }
            Door::Clients => Front { grpc: services, pages: none() },
            Door::Pages => {
                Front { grpc: none().into(), pages: self.pages(&services.router, is_secure) }
            }
            Door::Metrics => {
                let pages = http::metrics_router(self.node, self.metrics.clone());
                Front { grpc: none().into(), pages: pages.merge(none()) }
            }
        }
    }

    fn pages(&self, services: &Router, is_secure: bool) -> Router {
        let flags = &self.config.http;
        let access = Access {
            origins: Allowed::of(flags.cors.iter().cloned()),
            hosts: Allowed::of(flags.host_whitelist.iter().cloned()),
        };
        let options = http::Options {
            access: if is_secure { access.with_any_host() } else { access },
            debug: if self.config.log.level == Level::Debug {
                Debug::Everything
            } else if flags.profiles {
                Debug::Profiles
            } else {
                Debug::Off
            },
            gateway_message_bytes_max: flags
                .gateway
                .then(|| self.node.settings.message_bytes_max()),
        };
        http::router(self.node, services, self.metrics.clone(), options)
    }
}
