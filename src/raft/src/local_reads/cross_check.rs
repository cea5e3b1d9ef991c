//! Compares this member's clock with the voters'. It has no clock and does no I/O.
//!
//! A voter reads its clock between the sending of a probe and the arrival of the reply. That can
//! prove a clock wrong, but not right: an error of less than the one-way delay stays unnoticed.

use std::collections::{BTreeMap, BTreeSet};

use orrery_clocks::Micros;

use super::{
    SECOND,
    clock::{ERROR_MAX, Fallback},
};
use orrery_proto::{peer::ClockReading, read_mode::ReadMode};
use orrery_types::MemberId;

/// The age up to which a probe confirms a clock.
const PROBE_LIFETIME: Micros = 5 * SECOND;

/// A contradiction outlasts later probes, which may only have been too slow to show it.
const CONTRADICTION_LIFETIME: Micros = 10 * SECOND;

/// A voter's clock, between two readings of the local one.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    pub(super) sent: ClockReading,
    pub(super) remote: ClockReading,
    pub(super) received: ClockReading,
}

/// The result of comparing with all voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// A majority agrees with the local clock.
    pub(super) has_quorum: bool,
    pub(super) fault: Option<Fallback>,
}

/// The comparisons for one mode.
pub(super) struct CrossCheck {
    id: MemberId,
    mode: ReadMode,
    peers: BTreeMap<MemberId, Comparison>,
}

struct Comparison {
    latest: Probe,
    /// Everything that the mode assumes could be compared.
    is_complete: bool,
    /// With its expiry.
    contradiction: Option<(Fallback, Micros)>,
}

impl Probe {
    /// Returns `None` unless both clocks have a usable bound.
    fn offset_agrees(&self) -> Option<bool> {
        let Probe { sent, remote, received } = self;
        let theirs = remote.error_us.filter(|error| (0..=ERROR_MAX).contains(error))?;
        let earliest = sent.unix_us - sent.error_us? - theirs;
        Some((earliest..=received.unix_us + received.error_us? + theirs).contains(&remote.unix_us))
    }

    /// Two rates within 10% of true time differ by less than 4 to 5.
    fn rate_agrees(&self, earlier: &Probe) -> bool {
        let shortest = self.sent.monotonic_us - earlier.received.monotonic_us;
        let longest = self.received.monotonic_us - earlier.sent.monotonic_us;
        let theirs = self.remote.monotonic_us.saturating_sub(earlier.remote.monotonic_us);
        (shortest * 4 / 5..=longest * 5 / 4).contains(&theirs)
    }

    fn epochs(&self) -> [u64; 3] {
        [self.sent.epoch, self.remote.epoch, self.received.epoch]
    }
}

impl CrossCheck {
    pub(super) fn new(id: MemberId, mode: ReadMode) -> CrossCheck {
        CrossCheck { id, mode, peers: BTreeMap::new() }
    }

    pub(super) fn record(&mut self, voter: MemberId, probe: Probe) {
        let earlier = self.peers.get(&voter).filter(|it| it.latest.epochs() == probe.epochs());
        if earlier.is_some_and(|it| it.latest.sent.monotonic_us > probe.sent.monotonic_us) {
            return;
        }
        let rate = earlier.map(|earlier| probe.rate_agrees(&earlier.latest));
        let needs_offset = self.mode == ReadMode::CommitWait;
        let offset = if needs_offset { probe.offset_agrees() } else { Some(true) };
        let now = probe.received.monotonic_us;
        let contradiction = match (rate, offset) {
            (Some(false), _) => Some((Fallback::RateExceeded, now + CONTRADICTION_LIFETIME)),
            (_, Some(false)) => Some((Fallback::OffsetExceeded, now + CONTRADICTION_LIFETIME)),
            _ => earlier.and_then(|earlier| earlier.contradiction).filter(|(_, end)| now < *end),
        };
        let is_complete = rate.and(offset).is_some();
        self.peers.insert(voter, Comparison { latest: probe, is_complete, contradiction });
    }

    /// A clock needs a majority. If a clock that contradicts it has one too, neither is used.
    pub(super) fn verdict(&mut self, voters: &BTreeSet<MemberId>, now: ClockReading) -> Verdict {
        self.peers.retain(|id, Comparison { latest, .. }| {
            let is_recent = now.monotonic_us - latest.sent.monotonic_us < PROBE_LIFETIME;
            is_recent && latest.sent.epoch == now.epoch && voters.contains(id)
        });
        let agreeing = self.peers.values().filter(|p| p.is_complete && p.contradiction.is_none());
        let count = agreeing.count() + usize::from(voters.contains(&self.id));
        let has_quorum = count * 2 > voters.len();
        let mut relevant =
            self.peers.values().filter(|p| !has_quorum || p.latest.remote.has_quorum);
        let contradiction = relevant.find_map(|peer| Some(peer.contradiction?.0));
        let fault = contradiction.or((!has_quorum).then_some(Fallback::Unconfirmed));
        Verdict { has_quorum, fault }
    }

    /// Returns the largest usable error bound of a voter.
    pub(super) fn largest_error(&self) -> Micros {
        let errors = self.peers.values().filter_map(|peer| peer.latest.remote.error_us);
        errors.filter(|error| (0..=ERROR_MAX).contains(error)).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: Micros) -> ClockReading {
        let time = ms * 1000;
        let error_us = Some(2000);
        ClockReading { monotonic_us: time, unix_us: time, error_us, ..Default::default() }
    }

    /// Probes two voters twice, with a round trip of 20 ms.
    #[track_caller]
    fn check(mode: ReadMode, peers: [fn(Micros) -> ClockReading; 2], expected: Option<Fallback>) {
        let mut check = CrossCheck::new(MemberId(0), mode);
        let voters = BTreeSet::from([0, 1, 2].map(MemberId));
        for ms in [0, 500] {
            for (id, peer) in (1..).zip(peers) {
                let probe = Probe { sent: at(ms), remote: peer(ms + 10), received: at(ms + 20) };
                check.record(MemberId(id), probe);
            }
        }
        assert_eq!(check.verdict(&voters, at(600)).fault, expected);
        assert_eq!(check.verdict(&voters, at(6000)).fault, Some(Fallback::Unconfirmed));
    }

    #[test]
    fn commit_wait_needs_an_undisputed_majority() {
        let mode = ReadMode::CommitWait;
        check(mode, [|ms| at(ms + 14), |ms| at(ms + 14)], None);
        check(mode, [|ms| at(ms + 15), |ms| at(ms - 15)], Some(Fallback::OffsetExceeded));
        check(mode, [at, |ms| at(ms + 15)], None);
        let confirmed = |ms| ClockReading { has_quorum: true, ..at(ms + 15) };
        check(mode, [at, confirmed], Some(Fallback::OffsetExceeded));
        let unbounded = |ms| ClockReading { error_us: None, ..at(ms) };
        check(mode, [unbounded, unbounded], Some(Fallback::Unconfirmed));
    }

    #[test]
    fn lease_needs_only_the_rate() {
        let mode = ReadMode::LeaderLease;
        check(mode, [|ms| at(ms * 11 / 9 + 9000), |ms| at(ms * 2)], None);
        check(mode, [|ms| at(ms * 4 / 3), |ms| at(ms * 3 / 4)], Some(Fallback::RateExceeded));
    }
}
