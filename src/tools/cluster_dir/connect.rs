//! Client endpoints of a local cluster, by region, and connections to them.

use std::{fs, net::Ipv4Addr, path::PathBuf, time::Duration};

use anyhow::{Context, anyhow};
use serde::Serialize;
use tokio::time::timeout;
use tonic::{
    Code, Status,
    transport::{self, Certificate, Channel, ClientTlsConfig, Identity},
};

use super::{Output, State};
use crate::up::plan::{Role, Seat};
use base::tls::{Mismatch, Pair, Usage};

/// Allows for several intercontinental round trips; a TLS connection needs 3.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than a member waits for a leader or its peers before it rejects a request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Certificate for clients that need strong reads when the default consistency is weaker: API
/// servers, which assume that every response is current, and these tools.
pub(crate) const STRONG_CLIENT: &str = "strongclient";

/// Certificate for ordinary clients.
const CLIENT: &str = "etcdclient";

/// The CA that members and clients trust.
const AUTHORITY: &str = "ca.crt";

/// A member's endpoint as seen by clients in one region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Endpoint {
    pub(crate) member: String,
    pub(crate) member_region: String,
    pub(crate) url: String,
    pub(crate) round_trip_ms: u64,
}

impl State {
    /// Returns the listen address of the members and the WAN. Containers listen on all addresses,
    /// and the engine publishes their ports on 127.0.0.1.
    pub(crate) fn address(&self) -> Ipv4Addr {
        if self.is_contained { Ipv4Addr::UNSPECIFIED } else { Ipv4Addr::LOCALHOST }
    }

    /// Returns a member's direct URL, for clients in its own region.
    pub(crate) fn client_url(&self, at: usize) -> String {
        format!("https://127.0.0.1:{}", self.ports.members[at].client)
    }

    /// Returns a member's peer URL, which is reached through the WAN proxies.
    pub(crate) fn peer_url(&self, at: usize) -> String {
        let host = self.plan.members[at].host(&self.plan.cluster);
        format!("https://{host}:{}", self.ports.members[at].peer)
    }

    /// Neither a witness nor a member that is still joining serves clients.
    fn serves(&self, seat: &Seat) -> bool {
        seat.role != Role::Witness && !self.is_joining(&seat.name)
    }

    /// Returns the indexes of the members that serve clients, with leaving members last.
    pub(crate) fn serving(&self) -> Vec<usize> {
        let seats = &self.plan.members;
        let mut serving: Vec<usize> =
            (0..seats.len()).filter(|at| self.serves(&seats[*at])).collect();
        serving.sort_by_key(|at| self.is_leaving(&seats[*at].name));
        serving
    }

    /// Returns the endpoints for clients in `region`: its own members first, reached directly, then
    /// the others through WAN relays.
    pub(crate) fn endpoints(&self, region: &str) -> Vec<Endpoint> {
        let State { plan, ports, .. } = self;
        let relay = |member: &str| {
            let mut relays = ports.relays.iter();
            relays.find(|it| it.region == region && it.member == member).map(|it| it.port)
        };
        let members = plan.members.iter().zip(&ports.members);
        let members = members.filter(|(seat, _)| self.serves(seat));
        let mut endpoints: Vec<Endpoint> = members
            .filter_map(|(seat, ports)| {
                let is_here = seat.region == region;
                let port = if is_here { ports.client } else { relay(&seat.name)? };
                let round_trip = plan.matrix.round_trip(region, &seat.region).unwrap_or_default();
                Some(Endpoint {
                    member: seat.name.clone(),
                    member_region: seat.region.clone(),
                    url: format!("https://127.0.0.1:{port}"),
                    round_trip_ms: if is_here { 0 } else { round_trip.as_millis() as u64 },
                })
            })
            .collect();
        endpoints.sort_by_key(|endpoint| endpoint.member_region != region);
        endpoints
    }
}

impl Output {
    /// Runs `op` directly against each serving member in turn until one handles it.
    ///
    /// # Errors
    /// Fails with the last member's error if none succeeds.
    pub(crate) async fn by_any<T>(
        &self,
        state: &State,
        work: impl AsyncFn(Channel) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut outcome = Err(anyhow!("there are no members"));
        for at in state.serving() {
            let trying = async { work(self.connect(&state.client_url(at)).await?).await };
            let late = || anyhow!("{} is not responding", state.plan.members[at].name);
            outcome = timeout(ANSWER_TIMEOUT, trying).await.unwrap_or_else(|_| Err(late()));
            // A rejection is final, so do not try other members.
            let is_refusal = |error: &anyhow::Error| {
                error.downcast_ref().map(Status::code) == Some(Code::FailedPrecondition)
            };
            if outcome.as_ref().map_or_else(is_refusal, |_| true) {
                break;
            }
        }
        outcome
    }

    /// Connects with an identity whose reads are strong by default.
    pub(crate) async fn connect(&self, url: &str) -> anyhow::Result<Channel> {
        self.endpoint(url)?.connect().await.with_context(|| url.to_owned())
    }

    /// Like [`Self::connect`], but connects on first use and reconnects after a failure.
    pub(crate) fn connect_lazily(&self, url: &str) -> anyhow::Result<Channel> {
        Ok(self.endpoint(url)?.connect_lazy())
    }

    /// Returns the name of a client certificate whose reads are strong by default.
    pub(crate) fn strong_client(&self) -> &'static str {
        let is_own = self.path(format!("{STRONG_CLIENT}.crt")).exists();
        if is_own { STRONG_CLIENT } else { CLIENT }
    }

    /// Returns the certificate and key of [`Self::strong_client`].
    ///
    /// # Errors
    /// Fails if they do not match or were not issued by the cluster's CA.
    pub(crate) fn strong_pair(&self) -> Result<Pair, Mismatch> {
        let name = self.strong_client();
        let path = |extension: &str| self.path(format!("{name}.{extension}"));
        let pair = Pair { cert: path("crt"), key: path("key") };
        pair.belongs_to(&self.path(AUTHORITY), Usage::Client)?;
        Ok(pair)
    }

    fn endpoint(&self, url: &str) -> anyhow::Result<transport::Endpoint> {
        let read = |path: PathBuf| fs::read(&path).with_context(|| path.display().to_string());
        let Pair { cert, key } = self.strong_pair()?;
        let client = Identity::from_pem(read(cert)?, read(key)?);
        let authority = Certificate::from_pem(read(self.path(AUTHORITY))?);
        let tls = ClientTlsConfig::new().ca_certificate(authority).identity(client);
        let endpoint = transport::Endpoint::from_shared(url.to_owned())?;
        Ok(endpoint.tls_config(tls)?.connect_timeout(CONNECT_TIMEOUT))
    }
}
