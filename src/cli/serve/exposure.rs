//! What a member's flags leave open, for `orrery status`.

use crate::config::{Config, ListenUrl};
use base::{
    proto::diagnosis::Exposure,
    tls::{self, AllowList, Source, TlsInfo, Trust},
};

/// Returns all of the exposure but the state of authentication, which is replicated.
pub(super) fn of(config: &Config) -> Exposure {
    let is_plain = |listen: &ListenUrl| !listen.url.tls;
    let (clients, peers) = (files(&config.clients.tls), files(&config.peers.tls));
    let has_ca = |files: &TlsInfo| matches!(files.trust, Trust::File(_));
    Exposure {
        clients_without_tls: config.clients.listen.iter().chain(&config.http.listen).any(is_plain),
        clients_unverified: !clients.is_some_and(has_ca),
        peers_without_tls: config.peers.listen.iter().any(is_plain),
        peers_unverified: !peers.is_some_and(has_ca),
        clients_may_join: clients.zip(peers).is_some_and(clients_may_join),
        is_auth_disabled: false,
    }
}

fn files(source: &Source) -> Option<&TlsInfo> {
    if let Source::Files(files) = source { Some(files) } else { None }
}

/// Returns whether the peer listeners would accept a client's certificate.
fn clients_may_join((clients, peers): (&TlsInfo, &TlsInfo)) -> bool {
    let client_uris = if let AllowList::Uris(uris) = &clients.allowed { &uris[..] } else { &[] };
    let is_unrestricted = match &peers.allowed {
        AllowList::All => true,
        AllowList::Uris(peers) => peers
            .iter()
            .any(|peer| peer.is_domain() || client_uris.iter().any(|uri| peer.includes(uri))),
        AllowList::Names(_) | AllowList::Hosts(_) => false,
    };
    let (Trust::File(peer_ca), Trust::File(client_ca)) = (&peers.trust, &clients.trust) else {
        return false;
    };
    is_unrestricted && tls::have_common_ca(peer_ca, client_ca)
}
