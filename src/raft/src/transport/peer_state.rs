//! The HTTP endpoint on the peer port that tells whether a member has data. Members that are
//! started with `--members` use it to choose between bootstrapping and joining.

use serde::{Deserialize, Serialize};

use super::{
    dial::io_timeout,
    document::{self, TIMEOUT},
    http::{self, MemberJson},
};
use orrery_net::{Listener, Network, PeerUrl, Tls, http_head};
use orrery_proto::etcdserverpb::Member;
use orrery_types::ClusterId;

pub(super) const PATH: &str = "/orrery/bootstrap";

/// The state of the process at a peer URL. Its JSON form is part of the peer protocol.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum PeerState {
    /// The member belongs to no cluster.
    Empty {
        offer: Offer,
        /// Digest of the offers of all listed members, if they were all empty at the last poll.
        view: Option<String>,
    },
    /// The member belongs to a cluster.
    Running {
        /// 0 if the process does not serve this endpoint, like etcd.
        cluster: u64,
        #[serde(with = "members")]
        members: Vec<Member>,
        /// True if `members` are the initial members, and the bootstrap is not known to be
        /// committed.
        is_bootstrapping: bool,
    },
    /// The member was removed from a cluster, and still has its data.
    Removed,
}

/// What an empty member contributes to a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Offer {
    pub name: String,
    pub peer_urls: Vec<String>,
    /// An `orrery.Role`.
    pub role: i32,
    /// The member ID, which is derived from the incarnation of the data directory.
    pub id: u64,
    /// Random, and replaced whenever another field changes, so that no offer is made twice.
    pub nonce: u64,
    /// The member's list of members, in the form of `--members`.
    pub members: String,
    pub source: DataSource,
}

/// The data that a new cluster would start with, according to one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DataSource {
    /// Not determined until all members are empty.
    Unknown,
    Empty,
    /// Identifies one state in a backup.
    Backup(String),
    /// The reason why the cluster must not be bootstrapped.
    Blocked(String),
}

impl PeerState {
    pub(super) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("state is serializable") + "\n"
    }
}

/// Serves the state of a member that has not started, forever.
pub async fn serve_state(
    listener: Box<dyn Listener>,
    tls: Option<&Tls>,
    state: &(dyn Fn() -> PeerState + Sync),
) {
    document::serve(listener, tls, ClusterId(0), PATH, &|| state().to_json()).await;
}

/// Fetches the state of the process at `url`.
///
/// # Errors
/// Fails if there is no complete response within two seconds.
pub async fn fetch_state(
    network: &dyn Network,
    tls: Option<&Tls>,
    url: &PeerUrl,
) -> Result<PeerState, String> {
    let response = io_timeout(TIMEOUT, http::request(network, tls, url, PATH)).await;
    parse(&response.map_err(|error| orrery_tls::go_error(&error))?)
}

fn parse(response: &[u8]) -> Result<PeerState, String> {
    match http_head::parse_response(response) {
        None if response.is_empty() => Err("connection closed".to_owned()),
        Some((404, ..)) => {
            Ok(PeerState::Running { cluster: 0, members: Vec::new(), is_bootstrapping: false })
        }
        _ => serde_json::from_slice(http::Response::parse(response)?.body)
            .map_err(|error| error.to_string()),
    }
}

mod members {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{Member, MemberJson};

    pub(super) fn serialize<S: Serializer>(list: &[Member], out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(list.iter().cloned().map(MemberJson::from))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(input: D) -> Result<Vec<Member>, D::Error> {
        Ok(Vec::<MemberJson>::deserialize(input)?.into_iter().map(Member::from).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_answer_counts_as_empty() {
        let ok = |body: &str| format!("HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 0\r\n\r\n{body}");
        let empty = r#"{"state":"empty","view":null,"offer":{"name":"a","peerUrls":[],"role":0,
            "id":1,"nonce":2,"members":"","source":{"backup":"b"}}}"#;
        assert!(matches!(parse(ok(empty).as_bytes()), Ok(PeerState::Empty { .. })));
        let earlier_release = parse(b"HTTP/1.1 404 Not Found\r\n\r\n");
        assert!(matches!(earlier_release, Ok(PeerState::Running { cluster: 0, .. })));
        let proxy = "HTTP/1.1 503 Service Unavailable\r\n\r\n".to_owned();
        for response in [String::new(), proxy, ok(""), ok(&empty[..60]), ok(r#"{"state":"new"}"#)] {
            assert!(parse(response.as_bytes()).is_err(), "{response}");
        }
    }
}
