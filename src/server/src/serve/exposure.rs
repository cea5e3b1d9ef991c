//! What a member's flags leave open, for `orrery status` and for joins.

use crate::config::{Config, ListenUrl};
use orrery_member::admin::ListenerTls;
use orrery_proto::diagnosis::Exposure;
use orrery_tls::{Source, TlsInfo, Trust};

/// Returns all of the exposure but the state of authentication, which is replicated.
pub(super) fn of(config: &Config) -> Exposure {
    let is_plain = |listen: &ListenUrl| !listen.url.tls;
    let clients = files(&config.clients.tls);
    let peers = files(&config.peers.tls);
    let has_ca = |files: &TlsInfo| matches!(files.trust, Trust::File(_));
    Exposure {
        clients_without_tls: config.clients.listen.iter().chain(&config.http.listen).any(is_plain),
        clients_unverified: !clients.is_some_and(has_ca),
        peers_without_tls: config.peers.listen.iter().any(is_plain),
        peers_unverified: !peers.is_some_and(has_ca),
        clients_may_join: clients
            .zip(peers)
            .is_some_and(|(c, p)| orrery_tls::clients_pass_as_peers(c, p)),
        is_auth_disabled: false,
    }
}

/// Returns the TLS settings of the listeners, if both kinds have certificate files.
pub(super) fn listener_tls(config: &Config) -> Option<ListenerTls> {
    let clients = files(&config.clients.tls)?;
    let peers = files(&config.peers.tls)?;
    Some(ListenerTls { clients: clients.clone(), peers: peers.clone() })
}

fn files(source: &Source) -> Option<&TlsInfo> {
    if let Source::Files(files) = source { Some(files) } else { None }
}
