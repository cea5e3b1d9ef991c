//! Dials peers: address selection, TLS, the handshake and retry backoff.

use std::{io, sync::Arc, time::Duration};

use bytes::BytesMut;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::{
    Identity, PeerError, PeerFilter,
    addresses::Addresses,
    error::HandshakeError,
    handshake::{self, FORMAT_OLDEST, Hello, Lane, Refusal},
    incoming::InboundConnections,
    wire::{ConnectionConfig, Wire},
};
use crate::Formats;
use orrery_net::{Network, PeerUrl, Stream, Tls, dial};
use orrery_proto::{Format, diagnosis::FailureCause};
use orrery_telemetry::PeerMetrics;
use orrery_types::MemberId;

/// Connect timeout per address. Covers several intercontinental round trips, or one lost packet
/// (first retransmitted after 1 s).
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for TLS and the handshake, on both sides.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A Raft group that does not exist, used to probe an address. The intended member rejects the
/// hello with `WrongGroup`; any other member gives a different reason.
pub(super) const PROBE_GROUP: u32 = u32::MAX;

const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// A restarted member is reconnected within this time, even if it does not dial first.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Opens connections to one peer on one lane.
pub(super) struct Dialer {
    pub(super) identity: Identity,
    pub(super) target: MemberId,
    pub(super) lane: Lane,
    pub(super) addresses: Arc<Addresses>,
    pub(super) network: Arc<dyn Network>,
    pub(super) tls: Option<Tls>,
    pub(super) filter: Arc<dyn PeerFilter>,
    pub(super) formats: Formats,
    pub(super) incoming: Arc<InboundConnections>,
    pub(super) config: ConnectionConfig,
    pub(super) metrics: PeerMetrics,
}

impl Dialer {
    /// Connects and handshakes at the first primary address that works.
    pub(super) async fn dial(&self) -> Result<Wire, PeerError> {
        self.dial_first(&self.addresses.primary()).await
    }

    /// Like [`Dialer::dial`], but then also tries the fallback addresses.
    pub(super) async fn dial_any(&self) -> Result<Wire, PeerError> {
        match self.dial().await {
            Err(error) => match self.dial_first(&self.addresses.secondary()).await {
                Err(PeerError::Unreachable { kind: io::ErrorKind::NotFound, .. }) => Err(error),
                Err(other) => Err(error.merge(&other)),
                result => result,
            },
            result => result,
        }
    }

    /// Checks that the peer is listening at `url`. Provokes a rejection, because an accepted
    /// connection would replace an existing one.
    pub(super) async fn probe(mut self, url: &PeerUrl) -> Result<(), PeerError> {
        self.config.group = PROBE_GROUP;
        match self.dial_at(url).await {
            Err(PeerError::Refused(error)) if error.refusal == Refusal::WrongGroup => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Err(PeerError::unreachable(io::ErrorKind::InvalidData, "unexpected reply")),
        }
    }

    /// Tries `urls` in order until one succeeds.
    async fn dial_first(&self, urls: &[PeerUrl]) -> Result<Wire, PeerError> {
        let mut result = Err(PeerError::unreachable(io::ErrorKind::NotFound, "no address"));
        for (i, url) in urls.iter().enumerate() {
            let attempt = self.dial_at(url).await;
            result = match (result, attempt) {
                (Err(prev), Err(error)) if i > 0 => Err(prev.merge(&error)),
                (_, attempt) => attempt,
            };
            if result.is_ok() {
                self.addresses.on_connect(url);
                break;
            }
        }
        result
    }

    async fn dial_at(&self, url: &PeerUrl) -> Result<Wire, PeerError> {
        let failed = |error: io::Error| PeerError::Unreachable {
            kind: error.kind(),
            cause: FailureCause::of_dial(&error),
            reason: format!("{url}: {}", orrery_tls::go_error(&error)),
        };
        let mut stream = connect(&*self.network, self.tls.as_ref(), url).await.map_err(failed)?;
        let format = self.formats.persisted();
        let hello = Hello {
            format: if format > Format::FIRST { format.0 } else { FORMAT_OLDEST },
            cluster: self.identity.cluster,
            member: self.identity.member,
            incarnation: self.identity.incarnation,
            target: self.target,
            lane: self.lane,
            group: self.config.group,
        };
        let reply = io_timeout(HANDSHAKE_TIMEOUT, handshake::send_hello(&mut stream, &hello));
        let reply = reply.await.map_err(failed)?;
        let with_url = |refusal| HandshakeError { refusal, url: url.clone() };
        reply.result.map_err(|refusal| {
            self.filter.on_refused(self.target, reply.incarnation, &refusal);
            PeerError::Refused(with_url(refusal))
        })?;
        let admitted = self.filter.admit(self.target, reply.incarnation);
        admitted.map_err(|refusal| PeerError::Unrecognised(with_url(refusal)))?;
        let is_older = !self.formats.admits_peer(Format(reply.format));
        self.incoming.set_older_release(self.target, is_older);
        if is_older {
            return Err(PeerError::Unrecognised(with_url(Refusal::OlderRelease)));
        }
        Ok(Wire::new(stream, BytesMut::new(), self.config).with_metrics(&self.metrics))
    }
}

/// Connects to `url`, with TLS if its scheme requires it.
pub(super) async fn connect(
    network: &dyn Network,
    tls: Option<&Tls>,
    url: &PeerUrl,
) -> io::Result<Stream> {
    let stream = io_timeout(CONNECT_TIMEOUT, network.dial_url(url)).await?;
    if !url.tls {
        return Ok(stream);
    }
    let no_tls = || FailureCause::Tls.error(io::ErrorKind::InvalidInput, "no TLS is configured");
    let tls = tls.ok_or_else(no_tls)?;
    let stream = dial::handshake(stream, &url.address, (tls.client)().await);
    let stream = io_timeout(HANDSHAKE_TIMEOUT, stream).await?;
    let expiry = tls.expiry(stream.get_ref().1);
    Ok(Box::new(orrery_tls::Expiring::new(stream, expiry)))
}

/// Runs `future`, converting a timeout to an I/O error.
pub(super) async fn io_timeout<T>(
    limit: Duration,
    future: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, future).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Exponential dial backoff. Jitter shortens each delay by up to 25%, so that members disconnected
/// at the same time do not redial in lockstep.
pub(super) struct Backoff {
    delay: Duration,
    rng: StdRng,
    wake: Arc<Notify>,
}

impl Backoff {
    /// `wake` cuts a delay short when the peer is likely to be reachable.
    pub(super) fn new(seed: u64, wake: Arc<Notify>) -> Backoff {
        Backoff { delay: Duration::ZERO, rng: StdRng::seed_from_u64(seed), wake }
    }

    /// Resets the delay only if the closed connection was long-lived. A short one is no sign of
    /// health: two members that keep closing each other's connections must not busy-loop.
    pub(super) fn on_disconnect(&mut self, since: Instant) {
        if since.elapsed() >= BACKOFF_MAX {
            self.delay = Duration::ZERO;
        }
    }

    /// Returns the deadline of the current delay, and doubles the next.
    pub(super) fn next(&mut self) -> Instant {
        let jitter = self.rng.random_range(0.75..=1.0);
        let deadline = Instant::now() + self.delay.mul_f64(jitter);
        self.delay = (self.delay * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        deadline
    }

    /// Waits until `deadline`, or until woken.
    pub(super) async fn wait(&self, deadline: Instant) {
        self.wait_and(deadline, std::future::ready(())).await;
    }

    /// Waits until `deadline` and then for `condition`, or until woken.
    pub(super) async fn wait_and(&self, deadline: Instant, condition: impl Future<Output = ()>) {
        let ready = async {
            tokio::time::sleep_until(deadline).await;
            condition.await;
        };
        tokio::select! {
            () = ready => (),
            () = self.wake.notified() => (),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(backoff: &mut Backoff, count: usize) -> Vec<Duration> {
        (0..count).map(|_| backoff.next() - Instant::now()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_up_to_one_second() {
        let mut backoff = Backoff::new(1, Arc::default());
        let actual = delays(&mut backoff, 8);
        for (delay, full_ms) in actual.iter().zip([0, 50, 100, 200, 400, 800, 1000, 1000]) {
            let full = Duration::from_millis(full_ms);
            assert!(*delay <= full && *delay >= full.mul_f64(0.74), "{delay:?} of {full:?}");
        }
        assert_eq!(actual, delays(&mut Backoff::new(1, Arc::default()), 8), "not deterministic");
    }

    #[tokio::test(start_paused = true)]
    async fn only_long_lived_connection_resets_backoff() {
        let mut backoff = Backoff::new(1, Arc::default());
        delays(&mut backoff, 8);
        let start = Instant::now();
        backoff.on_disconnect(start);
        assert!(backoff.next() > start);
        tokio::time::advance(BACKOFF_MAX).await;
        backoff.on_disconnect(start);
        assert_eq!(backoff.next(), Instant::now());
    }
}
