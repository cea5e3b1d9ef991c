//! HTTP on the peer port: the etcd-compatible `/version` and `/members` endpoints, and the client
//! with which a joining member fetches the member list.

use std::{io, time::Duration};

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    Handler,
    adoption::{self, AdoptionVote, Claim},
    dial::{connect, io_timeout},
    join,
    peer_state::{self, PeerState},
};
use orrery_net::{Network, PeerUrl, Stream, Tls, http_head};
use orrery_proto::etcdserverpb::Member;
use orrery_types::{ClusterId, MemberId};

/// Maximum size of a request head. Orrery and curl both send about 100 bytes.
pub(super) const REQUEST_BYTES_MAX: usize = 8 << 10;
/// Enough for a list of 1,000 members with their URLs.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Overall timeout for fetching the member list.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

const CLUSTER_HEADER: &str = "X-Etcd-Cluster-ID";
/// Omitted if there are no former ids.
const FORMER_HEADER: &str = "X-Orrery-Former-Cluster-IDs";
/// Members that have started at least once. Client URLs also indicate this, but a witness has none.
const STARTED_HEADER: &str = "X-Orrery-Started-Members";
/// The ID of the cluster's history. Omitted unless a forced start has begun it.
const FORCED_HEADER: &str = "X-Orrery-Forced-History";

/// A cluster's identity and members, as reported by one member.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterInfo {
    pub id: ClusterId,
    /// Cluster ids from before forced recoveries.
    pub former_ids: Vec<ClusterId>,
    pub members: Vec<Member>,
    /// Members that have started at least once.
    pub started: Vec<MemberId>,
    /// The ID of the cluster's history, if a forced start has begun it. `--force-new-cluster` keeps
    /// the cluster ID, so only this shows that members with another history were excluded.
    pub forced_history: Option<u64>,
}

/// The JSON form of a member, with etcd's field names.
#[derive(Serialize, Deserialize)]
pub(super) struct MemberJson {
    id: u64,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(rename = "clientURLs", default, skip_serializing_if = "Vec::is_empty")]
    client_urls: Vec<String>,
}

impl From<Member> for MemberJson {
    fn from(member: Member) -> MemberJson {
        MemberJson {
            id: member.id,
            peer_urls: member.peer_ur_ls,
            is_learner: member.is_learner,
            name: member.name,
            client_urls: member.client_ur_ls,
        }
    }
}

impl From<MemberJson> for Member {
    fn from(row: MemberJson) -> Member {
        Member {
            id: row.id,
            name: row.name,
            peer_ur_ls: row.peer_urls,
            client_ur_ls: row.client_urls,
            is_learner: row.is_learner,
        }
    }
}

/// Serves one request and closes the connection. `received` holds the bytes already read. The
/// caller applies the timeout.
pub(super) async fn serve(
    mut stream: Stream,
    mut received: BytesMut,
    cluster: ClusterId,
    handler: &dyn Handler,
) -> io::Result<()> {
    let head = http_head::read(&mut stream, &mut received, REQUEST_BYTES_MAX).await?;
    let former_ids =
        list_header(FORMER_HEADER, handler.former_ids().iter().map(ToString::to_string));
    let started =
        list_header(STARTED_HEADER, handler.started().iter().map(|id| format!("{:x}", id.0)));
    let forced =
        list_header(FORCED_HEADER, handler.forced_history().iter().map(|id| format!("{id:x}")));
    let resp = match join::parse_request(&head).and_then(|req| handler.join(req)) {
        Some(reply) => ("200 OK", join::encode_response(&reply.await)),
        None => route(&head, |path| render(path, cluster, handler)),
    };
    respond(stream, cluster, &(former_ids + &started + &forced), resp).await
}

/// Writes a response and closes the connection. `headers` consists of complete lines.
pub(super) async fn respond(
    mut stream: Stream,
    cluster: ClusterId,
    headers: &str,
    (status, body): (&str, String),
) -> io::Result<()> {
    let kind = if status == "200 OK" { "application/json" } else { "text/plain; charset=utf-8" };
    let length = body.len();
    let response = format!(
        "HTTP/1.1 {status}\r\n{CLUSTER_HEADER}: {cluster}\r\n{headers}\
         Content-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// Formats a comma-separated header line; empty if there are no items.
fn list_header(header: &str, items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.collect();
    if items.is_empty() { String::new() } else { format!("{header}: {}\r\n", items.join(",")) }
}

fn render(path: &str, cluster: ClusterId, handler: &dyn Handler) -> Option<String> {
    match path {
        "/version" => Some(handler.version()),
        "/members" => {
            let rows: Vec<_> = handler.members().into_iter().map(MemberJson::from).collect();
            Some(serde_json::to_string(&rows).expect("members are serializable") + "\n")
        }
        // A member with a member list already has the adopted state.
        adoption::PATH if !handler.members().is_empty() => {
            Some(Claim { stand: AdoptionVote::Won, ..Claim::default() }.to_json())
        }
        peer_state::PATH => {
            let listed = handler.members();
            let initial = handler.initial_members();
            let is_bootstrapping = listed.is_empty();
            let members = if is_bootstrapping { initial } else { listed };
            Some(PeerState::Running { cluster: cluster.0, members, is_bootstrapping }.to_json())
        }
        _ => None,
    }
}

/// Returns the status and body for a request head. `get` maps a path to a body.
pub(super) fn route(
    head: &[u8],
    get: impl FnOnce(&str) -> Option<String>,
) -> (&'static str, String) {
    let (method, target, _) = http_head::parse_request(head).unwrap_or_default();
    match (target.split('?').next().and_then(get), method) {
        (None, _) => ("404 Not Found", "404 page not found\n".to_owned()),
        (Some(body), "GET") => ("200 OK", body),
        (Some(_), _) => ("405 Method Not Allowed", "Method Not Allowed\n".to_owned()),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("{url}: {error}")]
    Io { url: PeerUrl, error: io::Error },
    #[error("{url} is not a member's peer URL: {reason}")]
    BadResponse { url: PeerUrl, reason: String },
}

/// Fetches the cluster information from the member at `url`, within a few seconds.
pub async fn fetch_members(
    network: &dyn Network,
    tls: Option<&Tls>,
    url: &PeerUrl,
) -> Result<ClusterInfo, FetchError> {
    let response = io_timeout(FETCH_TIMEOUT, request(network, tls, url, "/members")).await;
    let response = response.map_err(|error| FetchError::Io { url: url.clone(), error })?;
    parse(&response).map_err(|reason| FetchError::BadResponse { url: url.clone(), reason })
}

/// Sends a GET and returns the raw response.
pub(super) async fn request(
    network: &dyn Network,
    tls: Option<&Tls>,
    url: &PeerUrl,
    path: &str,
) -> io::Result<Vec<u8>> {
    exchange(network, tls, url, &format!("GET {path}"), "").await
}

/// Sends a request and returns the raw response. `line` is the method and path; `headers` consists
/// of complete lines. Uses HTTP/1.0, so the response ends at EOF.
pub(super) async fn exchange(
    network: &dyn Network,
    tls: Option<&Tls>,
    url: &PeerUrl,
    line: &str,
    headers: &str,
) -> io::Result<Vec<u8>> {
    let mut stream = connect(network, tls, url).await?;
    let request = format!("{line} HTTP/1.0\r\nHost: {}\r\n{headers}\r\n", url.address);
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    stream.take(RESPONSE_BYTES_MAX as u64 + 1).read_to_end(&mut response).await?;
    Ok(response)
}

/// A complete 200 response from a member.
pub(super) struct Response<'a> {
    headers: http_head::Headers<'a>,
    pub(super) cluster: ClusterId,
    pub(super) body: &'a [u8],
}

impl Response<'_> {
    pub(super) fn parse(response: &[u8]) -> Result<Response<'_>, String> {
        if response.len() > RESPONSE_BYTES_MAX {
            return Err("response is too long".to_owned());
        }
        let (status, headers, body) = http_head::parse_response(response).ok_or("not HTTP")?;
        if status != 200 {
            return Err(format!("status {status}"));
        }
        let cluster = parse_id(headers.values(CLUSTER_HEADER).next().ok_or("no cluster id")?);
        let cluster = ClusterId(cluster.ok_or("bad cluster id")?);
        if headers.values("Content-Length").any(|length| length != body.len().to_string()) {
            return Err("response was cut off".to_owned());
        }
        Ok(Response { headers, cluster, body })
    }
}

fn parse_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

fn parse(response: &[u8]) -> Result<ClusterInfo, String> {
    let Response { headers, cluster, body } = Response::parse(response)?;
    let ids = |name: &str| -> Option<Vec<u64>> {
        headers.values(name).flat_map(|ids| ids.split(',')).map(parse_id).collect()
    };
    let former_ids = ids(FORMER_HEADER).ok_or("bad former cluster id")?;
    let started = ids(STARTED_HEADER).ok_or("bad member id")?;
    let rows: Vec<MemberJson> = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let members = rows.into_iter().map(Member::from).collect();
    Ok(ClusterInfo {
        id: cluster,
        former_ids: former_ids.into_iter().map(ClusterId).collect(),
        members,
        started: started.into_iter().map(MemberId).collect(),
        forced_history: ids(FORCED_HEADER).ok_or("bad history id")?.pop(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_json_matches_etcd() {
        let member = Member {
            id: 9372538179322589801,
            name: "m1".to_owned(),
            peer_ur_ls: vec!["http://10.10.0.9:2380".to_owned()],
            client_ur_ls: vec!["http://10.10.0.9:2379".to_owned()],
            is_learner: false,
        };
        let unstarted = Member {
            id: 1,
            name: String::new(),
            peer_ur_ls: vec!["http://10.10.0.8:2380".to_owned()],
            client_ur_ls: vec![],
            is_learner: true,
        };
        #[track_caller]
        fn check(member: Member, expected: &str) {
            let json = serde_json::to_string(&MemberJson::from(member.clone())).unwrap();
            assert_eq!(json, expected);
            let row: MemberJson = serde_json::from_str(expected).unwrap();
            assert_eq!(Member::from(row), member);
        }
        check(
            member,
            concat!(
                r#"{"id":9372538179322589801,"peerURLs":["http://10.10.0.9:2380"],"#,
                r#""name":"m1","clientURLs":["http://10.10.0.9:2379"]}"#
            ),
        );
        check(unstarted, r#"{"id":1,"peerURLs":["http://10.10.0.8:2380"],"isLearner":true}"#);
    }

    #[test]
    fn validates_members_response() {
        #[track_caller]
        fn check(response: &str, reason: &str) {
            let error = parse(response.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        check("", "not HTTP");
        check("220 smtp.example ESMTP\r\n", "not HTTP");
        check("HTTP/1.1 404 Not Found\r\n\r\n", "status 404");
        check("HTTP/1.1 200 OK\r\n\r\n[]", "no cluster id");
        check("HTTP/1.1 200 OK\r\nx-etcd-cluster-id: xyz\r\n\r\n[]", "bad cluster id");
        check("HTTP/1.1 200 OK\r\nx-etcd-cluster-id: 1\r\nContent-Length: 9\r\n\r\n[]", "cut off");
        check("HTTP/1.1 200 OK\r\nx-etcd-cluster-id: 1\r\n\r\n{}", "expected a sequence");
        let check_ok = |head: &str, id: u64, former_ids: &[u64], started: &[u64]| {
            let response = format!("HTTP/1.1 200 OK\r\nx-etcd-cluster-id: {head}\r\n\r\n[]");
            let expected = ClusterInfo {
                id: ClusterId(id),
                former_ids: former_ids.iter().copied().map(ClusterId).collect(),
                members: Vec::new(),
                started: started.iter().copied().map(MemberId).collect(),
                forced_history: None,
            };
            assert_eq!(parse(response.as_bytes()), Ok(expected));
        };
        check_ok("cdf818194e3a8c32", 0xcdf818194e3a8c32, &[], &[]);
        check_ok("3\r\nX-Orrery-Former-Cluster-IDs: a,7", 3, &[10, 7], &[]);
        check_ok("3\r\nX-Orrery-Started-Members: b,1", 3, &[], &[11, 1]);
        check(
            "HTTP/1.1 200 OK\r\nx-etcd-cluster-id: 1\r\nX-Orrery-Former-Cluster-IDs: a,\r\n\r\n[]",
            "bad former cluster id",
        );
    }
}
