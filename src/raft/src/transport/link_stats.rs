//! Measurements of the control connections to peers.

use std::{sync::atomic::Ordering, time::Duration};

use super::Peers;
use orrery_types::MemberId;

impl Peers {
    /// Returns the median round-trip time to the member, if known.
    pub fn round_trip(&self, member: MemberId) -> Option<Duration> {
        let round_trips = self.inner.peers().get(&member).map(|peer| peer.round_trips.clone())?;
        self.connected(member).and_then(|_| round_trips.median())
    }

    /// Returns the round-trip time that all samples of the last seconds reach, if known.
    pub fn sustained_round_trip(&self, member: MemberId) -> Option<Duration> {
        self.connected(member)?;
        self.inner.peers().get(&member)?.round_trips.sustained()
    }

    /// Returns the lowest recent round-trip time to the member, if known.
    pub fn lowest_round_trip(&self, member: MemberId) -> Option<Duration> {
        self.inner.peers().get(&member).and_then(|peer| peer.round_trips.lowest())
    }

    /// Returns the part of the round-trip time that the network causes at present, or `None` if the
    /// member is not connected.
    pub fn network_round_trip(&self, member: MemberId) -> Option<Duration> {
        self.connected(member)?;
        let peers = self.inner.peers();
        let round_trips = &peers.get(&member)?.round_trips;
        round_trips.sustained().or_else(|| round_trips.lowest())
    }

    /// Returns how many replies and pongs the member has sent.
    pub fn replies(&self, member: MemberId) -> u64 {
        self.inner.peers().get(&member).map_or(0, |peer| peer.replies.load(Ordering::Relaxed))
    }
}
