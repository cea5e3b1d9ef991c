//! Read-only probe of a source cluster's members and status.

use std::time::{Duration, SystemTime};

use futures::future::join_all;

use crate::source_client::{self, Source};
use base::{
    proto::{
        connect::{CertificateEnd, ClusterReport, Connection, Connectivity, SourceMember},
        etcdserverpb::{HashKvRequest, Member, MemberListRequest, StatusRequest, StatusResponse},
    },
    tls::x509,
    types::Version,
};

/// Timeout for each endpoint's status, so that a dead endpoint does not stall the probe.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);

pub(crate) fn seconds_now() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    since.as_secs().cast_signed()
}

/// Returns the report for a connection that has not been probed yet.
pub(crate) fn unseen(connection: &Connection) -> ClusterReport {
    let given = connection.source.clone().unwrap_or_default();
    // A chain expires with its first certificate, but a CA bundle only with its last.
    let ends = [
        ("client", x509::ends(&given.certificate).min()),
        ("authority", x509::ends(&given.authorities).max()),
    ];
    let end =
        |(of, end): (&str, Option<i64>)| Some(CertificateEnd { of: of.to_owned(), end: end? });
    ClusterReport {
        name: connection.name.clone(),
        cluster_id: connection.cluster_id,
        certificates: ends.into_iter().filter_map(end).collect(),
        endpoints: given.endpoints,
        ..ClusterReport::default()
    }
}

/// Probes the source and returns the updated report. If it is unreachable, earlier data is kept.
pub(crate) async fn look(
    source: &Result<Source, source_client::Error>,
    mut report: ClusterReport,
) -> ClusterReport {
    let looked = match source {
        Ok(source) => match fill(source, &mut report).await {
            // The link may have been closed while it was idle.
            Err(source_client::Error::Unsent(_)) => fill(source, &mut report).await,
            filled => filled,
        },
        Err(error) => Err(error.clone()),
    };
    let now = seconds_now();
    let ended = report.certificates.iter().find(|certificate| certificate.end < now);
    let (connectivity, reason) = match (looked, ended) {
        (Ok(()), _) => (Connectivity::Connected, String::new()),
        (Err(error), Some(CertificateEnd { of, .. })) => {
            (Connectivity::Expired, format!("the certificate of the {of} has expired: {error}"))
        }
        (Err(error), None) if error.to_string().contains("has expired") => {
            (Connectivity::Expired, error.to_string())
        }
        (Err(error), None) => (Connectivity::Offline, error.to_string()),
    };
    ClusterReport { connectivity: connectivity.into(), reason, ..report }
}

async fn fill(source: &Source, report: &mut ClusterReport) -> Result<(), source_client::Error> {
    let statuses = source.links().iter().map(|it| it.call_within(StatusRequest {}, STATUS_TIMEOUT));
    let (link, statuses) = tokio::join!(source.link(), join_all(statuses.collect::<Vec<_>>()));
    let link = link?;
    let answered = source.links().iter().zip(&statuses);
    let mut clusters: Vec<_> = answered
        .filter_map(|(at, it)| Some((it.as_ref().ok()?.header?.cluster_id, at.url())))
        .collect();
    clusters.dedup_by_key(|(id, _)| *id);
    if let [(one, here), (other, there), ..] = clusters[..] {
        return Err(source_client::Error::Invalid(format!(
            "the endpoints belong to different clusters: {here} to {one:x}, and {there} to {other:x}"
        )));
    }
    // Tests for root with HashKV at a future revision, which is free and bypasses the Raft log.
    let (listed, hashed) = tokio::join!(
        link.call(MemberListRequest { linearizable: false }),
        link.call(HashKvRequest { revision: i64::MAX })
    );
    let mut statuses: Vec<StatusResponse> = statuses.into_iter().flatten().collect();
    if statuses.is_empty() {
        statuses.push(link.call(StatusRequest {}).await?);
    }
    report.lacks_root = match hashed {
        Err(error) if error.says("future revision") => false,
        Err(error) if error.says("permission denied") || error.says("user name not found") => true,
        hashed => hashed.map(|_| false)?,
    };
    let listed = listed?;
    report.cluster_id = listed.header.unwrap_or_default().cluster_id;
    report.members = listed.members.into_iter().map(|it| member(it, &statuses)).collect();
    let most = |of: fn(&StatusResponse) -> i64| statuses.iter().map(of).max().unwrap_or_default();
    report.revision = most(|status| status.header.unwrap_or_default().revision);
    report.db_size = most(|status| status.db_size);
    report.db_size_in_use = most(|status| status.db_size_in_use);
    let oldest = statuses.iter().min_by_key(|status| Version::parse(&status.version));
    report.version = oldest.map(|status| status.version.clone()).unwrap_or_default();
    // Parse alarms from the status, since the Alarm RPC would go through the source's log.
    let errors = statuses.iter().flat_map(|status| &status.errors);
    let alarms = errors.filter_map(|error| Some(error.split_once("alarm:")?.1.trim().to_owned()));
    report.alarms = alarms.collect();
    report.alarms.sort();
    report.alarms.dedup();
    for link in source.links() {
        let Some(end) = link.certificate_end() else { continue };
        let of = format!("server {}", link.url());
        report.certificates.retain(|certificate| certificate.of != of);
        report.certificates.push(CertificateEnd { of, end });
    }
    report.last_connected = seconds_now();
    Ok(())
}

fn member(member: Member, statuses: &[StatusResponse]) -> SourceMember {
    let own = statuses.iter().find(|it| it.header.is_some_and(|it| it.member_id == member.id));
    SourceMember {
        id: member.id,
        name: member.name,
        client_urls: member.client_ur_ls,
        is_learner: member.is_learner,
        is_leader: statuses.iter().any(|status| status.leader == member.id),
        version: own.map(|status| status.version.clone()).unwrap_or_default(),
        db_size: own.map_or(0, |status| status.db_size),
    }
}
