//! Peer reachability and fallback addresses.

use std::time::Duration;

use tokio::time::Instant;

use super::{Raft, transport::Link};
use base::{network::PeerUrl, types::MemberId};

impl Raft {
    /// Returns whether the peer has been connected for at least `duration`.
    pub fn connected_for(&self, id: MemberId, duration: Duration) -> bool {
        self.connected_since(id).is_some_and(|since| since.elapsed() >= duration)
    }

    /// Returns when the current connection to the peer was established, if any.
    pub(crate) fn connected_since(&self, id: MemberId) -> Option<Instant> {
        self.0.peers.connected(id)
    }

    /// Returns how long dials to the peer have been failing.
    pub(crate) fn silent_for(&self, id: MemberId) -> Duration {
        match self.0.peers.link(id).map(|link| link.borrow().clone()) {
            Some(Link::Down { since, .. }) => since.elapsed(),
            Some(Link::Dialling | Link::Up { .. }) | None => Duration::ZERO,
        }
    }

    /// Sets extra URLs to try while the peer is unreachable at its listed URLs.
    pub(crate) fn seek_at(&self, id: MemberId, urls: Vec<PeerUrl>) {
        self.0.peers.set_other_addresses(id, urls);
    }

    /// Returns the URL at which the peer was last reached, if it is not a listed one.
    pub(crate) fn found_at(&self, id: MemberId) -> Option<PeerUrl> {
        self.0.peers.found_at(id)
    }
}
