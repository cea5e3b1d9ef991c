//! Dials peers: address selection, TLS, the handshake and retry backoff.

use std::{io, sync::Arc, time::Duration};

use bytes::BytesMut;
use rand::{Rng, SeedableRng, rngs::StdRng};
use rustls::pki_types::ServerName;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};
use tokio_rustls::TlsConnector;

use super::{
    Gate, Identity, PeerError,
    addresses::Addresses,
    error::RefusedAt,
    handshake::{self, FORMAT_OLDEST, Hello, Lane, Refusal},
    wire::{Terms, Wire},
};
use crate::raft::Formats;
use base::{
    network::{Address, Network, PeerUrl, Stream, Tls},
    telemetry::PeerMeter,
    tls,
    types::{Format, MemberId},
};

/// Connect timeout per address. Covers several intercontinental round trips, or one lost packet
/// (first retransmitted after 1 s).
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for TLS and the handshake, on both sides.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A Raft group that does not exist, used to probe an address. The intended member rejects the
/// hello with `WrongGroup`; any other member gives a different reason.
pub(super) const KNOCK: u32 = u32::MAX;

const PAUSE_MIN: Duration = Duration::from_millis(50);
/// A restarted member is reconnected within this time, even if it does not dial first.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Opens connections to one peer on one lane.
pub(super) struct Dialer {
    pub(super) identity: Identity,
    pub(super) target: MemberId,
    pub(super) lane: Lane,
    pub(super) addresses: Arc<Addresses>,
    pub(super) network: Arc<dyn Network>,
    pub(super) tls: Option<Tls>,
    pub(super) gate: Arc<dyn Gate>,
    pub(super) formats: Formats,
    pub(super) terms: Terms,
    pub(super) meter: PeerMeter,
}

impl Dialer {
    /// Connects and handshakes at the first primary address that works.
    pub(super) async fn dial(&self) -> Result<Wire, PeerError> {
        self.dial_first(&self.addresses.known()).await
    }

    /// Like [`Dialer::dial`], but then also tries the fallback addresses.
    pub(super) async fn search(&self) -> Result<Wire, PeerError> {
        match self.dial().await {
            Err(error) => match self.dial_first(&self.addresses.unknown()).await {
                Err(PeerError::Unreachable { kind: io::ErrorKind::NotFound, .. }) => Err(error),
                Err(other) => Err(error.and(&other)),
                found => found,
            },
            reached => reached,
        }
    }

    /// Returns whether the peer is listening at `url`. Provokes a rejection, because an accepted
    /// connection would replace an existing one.
    pub(super) async fn knock(mut self, url: &PeerUrl) -> bool {
        self.terms.group = KNOCK;
        let answer = self.dial_at(url).await;
        matches!(answer, Err(PeerError::Refused(RefusedAt { refusal: Refusal::WrongGroup, .. })))
    }

    /// Tries `urls` in order until one succeeds.
    async fn dial_first(&self, urls: &[PeerUrl]) -> Result<Wire, PeerError> {
        let mut result = Err(PeerError::unreachable(io::ErrorKind::NotFound, "no address"));
        for (number, url) in urls.iter().enumerate() {
            let dialled = self.dial_at(url).await;
            result = match (result, dialled) {
                (Err(before), Err(error)) if number > 0 => Err(before.and(&error)),
                (_, dialled) => dialled,
            };
            if result.is_ok() {
                self.addresses.reached(url);
                break;
            }
        }
        result
    }

    async fn dial_at(&self, url: &PeerUrl) -> Result<Wire, PeerError> {
        let failed = |error: io::Error| {
            PeerError::unreachable(error.kind(), format!("{url}: {}", tls::words(&error)))
        };
        let mut stream = connect(&*self.network, self.tls.as_ref(), url).await.map_err(failed)?;
        let noted = self.formats.noted();
        let hello = Hello {
            format: if noted > Format::FIRST { noted.0 } else { FORMAT_OLDEST },
            cluster: self.identity.cluster,
            member: self.identity.member,
            incarnation: self.identity.incarnation,
            target: self.target,
            lane: self.lane,
            group: self.terms.group,
        };
        let answer = bounded(HANDSHAKE_TIMEOUT, handshake::introduce(&mut stream, &hello));
        let answer = answer.await.map_err(failed)?;
        let here = |refusal| RefusedAt { refusal, url: url.clone() };
        answer.verdict.map_err(|refusal| {
            self.gate.refused(self.target, &refusal);
            PeerError::Refused(here(refusal))
        })?;
        let admitted = self.gate.admit(self.target, answer.incarnation);
        admitted.map_err(|refusal| PeerError::Unrecognised(here(refusal)))?;
        let wire = Wire::new(stream, BytesMut::new(), self.terms);
        Ok(wire.speaking(answer.format).metered(&self.meter))
    }
}

/// Connects to `url`, with TLS if its scheme requires it.
pub(super) async fn connect(
    network: &dyn Network,
    tls: Option<&Tls>,
    url: &PeerUrl,
) -> io::Result<Stream> {
    let stream = bounded(CONNECT_TIMEOUT, network.dial_url(url)).await?;
    if !url.tls {
        return Ok(stream);
    }
    let no_tls = || io::Error::new(io::ErrorKind::InvalidInput, "no TLS is configured");
    let config = (tls.ok_or_else(no_tls)?.client)();
    let host = match &url.address {
        Address::Tcp { host, .. } => host.as_str(),
        Address::Unix(_) => "localhost",
    };
    let name = ServerName::try_from(host.to_owned())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    let stream = TlsConnector::from(config).connect(name, stream);
    Ok(Box::new(bounded(HANDSHAKE_TIMEOUT, stream).await?))
}

/// Runs `future`, converting a timeout to an I/O error.
pub(super) async fn bounded<T>(
    limit: Duration,
    future: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, future).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Exponential dial backoff. Jitter shortens each delay by up to 25%, so that members disconnected
/// at the same time do not redial in lockstep.
pub(super) struct Backoff {
    pause: Duration,
    random: StdRng,
    wake: Arc<Notify>,
}

impl Backoff {
    /// `wake` cuts a delay short when the peer is likely to be reachable.
    pub(super) fn new(seed: u64, wake: Arc<Notify>) -> Backoff {
        Backoff { pause: Duration::ZERO, random: StdRng::seed_from_u64(seed), wake }
    }

    /// Resets the delay if the closed connection was long-lived. Otherwise two members that keep
    /// closing each other's connections would busy-loop.
    pub(super) fn ended(&mut self, since: Instant) {
        if since.elapsed() >= PAUSE_MAX {
            self.pause = Duration::ZERO;
        }
    }

    /// Returns the deadline of the current delay, and doubles the next.
    pub(super) fn next(&mut self) -> Instant {
        let shortened = self.random.random_range(0.75..=1.0);
        let end = Instant::now() + self.pause.mul_f64(shortened);
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        end
    }

    /// Waits until `deadline`, or until woken.
    pub(super) async fn wait(&self, end: Instant) {
        self.wait_and(end, std::future::ready(())).await;
    }

    /// Waits until `deadline` and then for `condition`, or until woken.
    pub(super) async fn wait_and(&self, end: Instant, more: impl Future<Output = ()>) {
        let rested = async {
            tokio::time::sleep_until(end).await;
            more.await;
        };
        tokio::select! {
            () = rested => (),
            () = self.wake.notified() => (),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pauses(backoff: &mut Backoff, count: usize) -> Vec<Duration> {
        (0..count).map(|_| backoff.next() - Instant::now()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_from_nothing_to_a_second() {
        let mut backoff = Backoff::new(1, Arc::default());
        let found = pauses(&mut backoff, 8);
        for (pause, full_ms) in found.iter().zip([0, 50, 100, 200, 400, 800, 1000, 1000]) {
            let full = Duration::from_millis(full_ms);
            assert!(*pause <= full && *pause >= full.mul_f64(0.74), "{pause:?} of {full:?}");
        }
        assert_eq!(found, pauses(&mut Backoff::new(1, Arc::default()), 8), "not deterministic");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_that_lasted_resets_the_pause() {
        let mut backoff = Backoff::new(1, Arc::default());
        pauses(&mut backoff, 8);
        let start = Instant::now();
        backoff.ended(start);
        assert!(backoff.next() > start);
        tokio::time::advance(PAUSE_MAX).await;
        backoff.ended(start);
        assert_eq!(backoff.next(), Instant::now());
    }
}
