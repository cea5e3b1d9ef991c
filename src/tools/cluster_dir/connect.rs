//! Where clients in each region connect, and doing so.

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

/// A round trip around the earth, a few times: a connection with TLS takes three.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than a member takes to refuse what it can't do: it waits for a leader, or other members.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// The certificate of clients that must see all that was acknowledged where the account gives
/// others less: API servers, which take each answer for the newest state, and this program.
pub(crate) const STRONG_CLIENT: &str = "strongclient";

/// The certificate of clients.
const CLIENT: &str = "etcdclient";

/// The authority that members and clients trust.
const AUTHORITY: &str = "ca.crt";

/// How a client in a region reaches a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Endpoint {
    pub(crate) member: String,
    /// Where the member is.
    pub(crate) member_region: String,
    pub(crate) url: String,
    pub(crate) round_trip_ms: u64,
}

impl State {
    /// Where members and the network listen: the engine shows a container's ports on 127.0.0.1.
    pub(crate) fn address(&self) -> Ipv4Addr {
        if self.is_contained { Ipv4Addr::UNSPECIFIED } else { Ipv4Addr::LOCALHOST }
    }

    /// Where clients in its own region reach a member.
    pub(crate) fn client_url(&self, at: usize) -> String {
        format!("https://127.0.0.1:{}", self.ports.members[at].client)
    }

    /// Where other members reach it, through proxies.
    pub(crate) fn peer_url(&self, at: usize) -> String {
        let host = self.plan.members[at].host(&self.plan.cluster);
        format!("https://{host}:{}", self.ports.members[at].peer)
    }

    /// Neither a witness nor a member that is still joining serves clients.
    fn serves(&self, seat: &Seat) -> bool {
        seat.role != Role::Witness && !self.is_joining(&seat.name)
    }

    /// Places of the members that serve; those that are to leave come last.
    pub(crate) fn serving(&self) -> Vec<usize> {
        let seats = &self.plan.members;
        let mut serving: Vec<usize> =
            (0..seats.len()).filter(|at| self.serves(&seats[*at])).collect();
        serving.sort_by_key(|at| self.is_leaving(&seats[*at].name));
        serving
    }

    /// For clients in that region, the members that serve: its own first, which they reach
    /// directly, then the others by the relays.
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
    /// Tries it with each member that serves, one after the other and directly, until one can.
    ///
    /// # Errors
    /// None could; the last one's reason is told.
    pub(crate) async fn by_any<T>(
        &self,
        state: &State,
        work: impl AsyncFn(Channel) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut outcome = Err(anyhow!("there are no members"));
        for at in state.serving() {
            let trying = async { work(self.connect(&state.client_url(at)).await?).await };
            let late = || anyhow!("{} does not answer", state.plan.members[at].name);
            outcome = timeout(ANSWER_TIMEOUT, trying).await.unwrap_or_else(|_| Err(late()));
            // A refusal is an answer, too.
            let is_refusal = |error: &anyhow::Error| {
                error.downcast_ref().map(Status::code) == Some(Code::FailedPrecondition)
            };
            if outcome.as_ref().map_or_else(is_refusal, |_| true) {
                break;
            }
        }
        outcome
    }

    /// A connection whose reads are strong unless they say otherwise.
    pub(crate) async fn connect(&self, url: &str) -> anyhow::Result<Channel> {
        self.endpoint(url)?.connect().await.with_context(|| url.to_owned())
    }

    /// The same, made when it is first used, and again when it broke.
    pub(crate) fn connect_lazily(&self, url: &str) -> anyhow::Result<Channel> {
        Ok(self.endpoint(url)?.connect_lazy())
    }

    /// The certificate of clients whose reads are strong unless they say otherwise.
    pub(crate) fn strong_client(&self) -> &'static str {
        let is_own = self.path(format!("{STRONG_CLIENT}.crt")).exists();
        if is_own { STRONG_CLIENT } else { CLIENT }
    }

    /// That certificate with its key.
    ///
    /// # Errors
    /// They don't go together, or the cluster's authority did not make them.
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
