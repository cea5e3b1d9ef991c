//! Peer reachability, round-trip times and fallback addresses.

use std::time::Duration;

use tokio::time::Instant;

use super::{LinkProgress, Raft, transport::LinkState};
use orrery_net::PeerUrl;
use orrery_proto::peer;
use orrery_types::MemberId;

/// The connections to the other members, as Raft's configuration sees them.
#[derive(Clone, Copy)]
pub struct Links<'a> {
    raft: &'a Raft,
}

impl Raft {
    /// Returns the handle to the connections to peers.
    pub fn links(&self) -> Links<'_> {
        Links { raft: self }
    }
}

impl Links<'_> {
    /// Sends a request, and returns `None` if the peer does not answer within an election timeout
    /// or runs a release without that request.
    pub(crate) async fn ask(
        self,
        id: MemberId,
        request: peer::request::Request,
    ) -> Option<peer::reply::Reply> {
        self.raft.0.peers.call_typed(id, request, self.raft.timing().election).await.ok()
    }

    /// Returns whether the peer has been connected for at least `duration`.
    pub fn connected_for(self, id: MemberId, duration: Duration) -> bool {
        self.connected_since(id).is_some_and(|since| since.elapsed() >= duration)
    }

    /// Returns when the current connection to the peer was established, if any.
    pub fn connected_since(self, id: MemberId) -> Option<Instant> {
        self.raft.0.peers.connected(id)
    }

    /// Returns the typical round-trip time to the most distant voter, if known.
    pub fn max_voter_rtt(self) -> Option<Duration> {
        self.raft
            .membership()
            .voters()
            .into_iter()
            .filter_map(|id| self.raft.0.peers.round_trip(id))
            .max()
    }

    /// Like [`Links::max_voter_rtt`], but by the lowest round trips of the last hour or two.
    pub fn max_voter_distance(self) -> Option<Duration> {
        let peers = &self.raft.0.peers;
        let measured = self
            .raft
            .membership()
            .voters()
            .into_iter()
            .filter(|id| peers.round_trip(*id).is_some());
        measured.filter_map(|id| peers.lowest_round_trip(id)).max()
    }

    /// Returns the sustained round-trip time to the nearest quorum, if known.
    pub fn quorum_rtt(self) -> Option<Duration> {
        self.nearest_quorum(|id| self.raft.0.peers.sustained_round_trip(id))
    }

    /// Returns the longest `round_trip` to the other members of the nearest quorum. Returns `None`
    /// if too few are known, or if this member is a quorum by itself.
    pub(crate) fn nearest_quorum(
        self,
        round_trip: impl Fn(MemberId) -> Option<Duration>,
    ) -> Option<Duration> {
        let voters = self.raft.membership().voters();
        let others = voters.iter().copied().filter(|id| *id != self.raft.id());
        let mut times: Vec<_> = others.filter_map(round_trip).collect();
        times.sort_unstable();
        times.get((voters.len() / 2).checked_sub(1)?).copied()
    }

    /// Returns how long dials to the peer have been failing.
    pub fn unreachable_for(self, id: MemberId) -> Duration {
        match self.raft.0.peers.link(id).map(|link| link.borrow().clone()) {
            Some(LinkState::Down { since, .. }) => since.elapsed(),
            Some(LinkState::Dialling | LinkState::Up { .. }) | None => Duration::ZERO,
        }
    }

    /// Returns why the last dial to the peer failed, if it did.
    pub fn dial_error(self, id: MemberId) -> Option<crate::PeerError> {
        match self.raft.0.peers.link(id)?.borrow().clone() {
            LinkState::Down { error, .. } => Some(error),
            LinkState::Dialling | LinkState::Up { .. } => None,
        }
    }

    /// Returns why no new connection to the peer can be opened, if so. Keeps the open ones.
    pub async fn reconnect_error(self, id: MemberId) -> Option<String> {
        let mut error = None;
        for url in self.raft.0.peers.known_addresses(id) {
            error = Some(self.raft.0.peers.probe(id, &url).await.err()?.to_string());
        }
        error
    }

    /// Sets extra URLs to try while the peer is unreachable at its listed URLs.
    pub fn set_fallback_urls(self, id: MemberId, urls: Vec<PeerUrl>) {
        self.raft.0.peers.set_fallback_addresses(id, urls);
    }

    /// Returns the URL at which the peer was last reached, if it is not a listed one.
    pub fn discovered_url(self, id: MemberId) -> Option<PeerUrl> {
        self.raft.0.peers.discovered_address(id)
    }

    /// Samples the control connection to a peer.
    pub fn link_progress(self, id: MemberId) -> LinkProgress {
        let peers = &self.raft.0.peers;
        let round_trip = peers.round_trip(id).or_else(|| peers.lowest_round_trip(id));
        LinkProgress {
            is_connected: peers.connected(id).is_some(),
            replies: peers.replies(id),
            round_trip: round_trip.unwrap_or_default(),
        }
    }
}
