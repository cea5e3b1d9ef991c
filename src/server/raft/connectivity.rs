//! Whether other members are there, and where.

use std::time::Duration;

use tokio::time::Instant;

use super::{Raft, transport::Link};
use base::{network::PeerUrl, types::MemberId};

impl Raft {
    /// Whether this member has been connected to that one for at least `duration`.
    pub fn connected_for(&self, id: MemberId, duration: Duration) -> bool {
        self.connected_since(id).is_some_and(|since| since.elapsed() >= duration)
    }

    /// When the present connection to the member was made, if there is one.
    pub(crate) fn connected_since(&self, id: MemberId) -> Option<Instant> {
        self.0.peers.connected(id)
    }

    /// For how long every attempt to reach the member has failed.
    pub(crate) fn silent_for(&self, id: MemberId) -> Duration {
        match self.0.peers.link(id).map(|link| link.borrow().clone()) {
            Some(Link::Down { since, .. }) => since.elapsed(),
            Some(Link::Dialling | Link::Up { .. }) | None => Duration::ZERO,
        }
    }

    /// Looks for the member there, too, while it can't be reached where it is listed.
    pub(crate) fn seek_at(&self, id: MemberId, urls: Vec<PeerUrl>) {
        self.0.peers.set_other_addresses(id, urls);
    }

    /// Where the member was reached last, if it is not listed there.
    pub(crate) fn found_at(&self, id: MemberId) -> Option<PeerUrl> {
        self.0.peers.found_at(id)
    }
}
