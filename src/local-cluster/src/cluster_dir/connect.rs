//! Client endpoints of a local cluster, by region, and connections to them.

use std::{net::Ipv4Addr, time::Duration};

use anyhow::{Context, anyhow};
use serde::Serialize;
use tokio::time::timeout;
use tonic::{Code, Status, transport::Channel};

use super::{ClusterDir, State};
use crate::up::plan::{MemberSpec, Role};
use orrery_cli::client::TLS_FLAGS;
use orrery_net::dial::GrpcTarget;
use orrery_tls::{CertPair, DialTls, Mismatch, Trust, Usage};

/// Allows for several intercontinental round trips; a TLS connection needs 3.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than a member waits for a leader or its peers before it rejects a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Certificate for clients that need strong reads when the default consistency is weaker: API
/// servers, which assume that every response is current, and these tools.
pub(crate) const STRONG_CLIENT: &str = "strongclient";

/// Certificate for ordinary clients.
const CLIENT: &str = "etcdclient";

/// The CA that members and clients trust.
const CA_FILE: &str = "ca.crt";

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
    pub(crate) fn client_url(&self, i: usize) -> String {
        format!("https://127.0.0.1:{}", self.ports.members[i].client)
    }

    /// Returns a member's peer URL, which is reached through the WAN proxies.
    pub(crate) fn peer_url(&self, i: usize) -> String {
        let host = self.plan.members[i].host(&self.plan.cluster);
        format!("https://{host}:{}", self.ports.members[i].peer)
    }

    /// Neither a witness nor a member that is still joining serves clients.
    fn serves(&self, spec: &MemberSpec) -> bool {
        spec.role != Role::Witness && !self.is_joining(&spec.name)
    }

    /// Returns the indexes of the members that serve clients, with leaving members last.
    pub(crate) fn serving(&self) -> Vec<usize> {
        let specs = &self.plan.members;
        let mut serving: Vec<usize> =
            (0..specs.len()).filter(|i| self.serves(&specs[*i])).collect();
        serving.sort_by_key(|i| self.is_leaving(&specs[*i].name));
        serving
    }

    /// Returns the endpoints for clients in `region`: its own members first, reached directly, then
    /// the others through WAN relays.
    pub(crate) fn endpoints(&self, region: &str) -> Vec<Endpoint> {
        let State { plan, ports, .. } = self;
        let relay = |member: &str| {
            let mut relays = ports.relays.iter();
            relays.find(|r| r.region == region && r.member == member).map(|r| r.port)
        };
        let members = plan.members.iter().zip(&ports.members);
        let members = members.filter(|(spec, _)| self.serves(spec));
        let mut endpoints: Vec<Endpoint> = members
            .filter_map(|(spec, ports)| {
                let is_local = spec.region == region;
                let port = if is_local { ports.client } else { relay(&spec.name)? };
                let round_trip = plan.matrix.round_trip(region, &spec.region).unwrap_or_default();
                Some(Endpoint {
                    member: spec.name.clone(),
                    member_region: spec.region.clone(),
                    url: format!("https://127.0.0.1:{port}"),
                    round_trip_ms: if is_local { 0 } else { round_trip.as_millis() as u64 },
                })
            })
            .collect();
        endpoints.sort_by_key(|endpoint| endpoint.member_region != region);
        endpoints
    }
}

impl ClusterDir {
    /// Runs `op` directly against each serving member in turn until one handles it.
    ///
    /// # Errors
    /// Fails with the last member's error if none succeeds.
    pub(crate) async fn try_members<T>(
        &self,
        state: &State,
        op: impl AsyncFn(Channel) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut outcome = Err(anyhow!("there are no members"));
        for i in state.serving() {
            let attempt = async { op(self.connect(&state.client_url(i)).await?).await };
            let expired = || anyhow!("{} is not responding", state.plan.members[i].name);
            outcome = timeout(REQUEST_TIMEOUT, attempt).await.unwrap_or_else(|_| Err(expired()));
            // A rejection is final, so do not try other members.
            let is_rejection = |error: &anyhow::Error| {
                error.downcast_ref().map(Status::code) == Some(Code::FailedPrecondition)
            };
            if outcome.as_ref().map_or_else(is_rejection, |_| true) {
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
        let exists = self.path(format!("{STRONG_CLIENT}.crt")).exists();
        if exists { STRONG_CLIENT } else { CLIENT }
    }

    /// Returns the certificate and key of [`Self::strong_client`].
    ///
    /// # Errors
    /// Fails if they do not match or were not issued by the cluster's CA.
    pub(crate) fn strong_pair(&self) -> Result<CertPair, Mismatch> {
        let name = self.strong_client();
        let path = |extension: &str| self.path(format!("{name}.{extension}"));
        let pair = CertPair { cert: path("crt"), key: path("key") };
        pair.verify(&self.path(CA_FILE), Usage::Client)?;
        Ok(pair)
    }

    fn endpoint(&self, url: &str) -> anyhow::Result<GrpcTarget> {
        let (cert, trust) = (Some(self.strong_pair()?), Trust::File(self.path(CA_FILE)));
        let tls = DialTls { cert, trust, flags: TLS_FLAGS }.config()?;
        Ok(GrpcTarget::new(url, url.starts_with("https").then_some(tls), CONNECT_TIMEOUT)?)
    }
}
