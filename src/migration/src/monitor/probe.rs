//! Read-only probe of a source cluster's members and status.

use std::time::{Duration, SystemTime};

use futures::future::join_all;

use orrery_proto::{
    EtcdError,
    connect::{CertificateEnd, ClusterReport, Connection, Connectivity, SourceMember},
    etcdserverpb::{HashKvRequest, Member, MemberListRequest, StatusRequest, StatusResponse},
};
use orrery_source_client::{Error, SourceClient};
use orrery_tls::x509;
use orrery_types::Version;

/// Timeout for each endpoint's status, so that a dead endpoint does not stall the probe.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);

pub(crate) fn unix_secs() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    since.as_secs().cast_signed()
}

/// Returns the report for a connection that has not been probed yet.
pub(crate) fn initial_report(connection: &Connection) -> ClusterReport {
    let config = connection.source.clone().unwrap_or_default();
    // A chain expires with its first certificate, but a CA bundle only with its last.
    let expiries = [
        ("client", x509::expiries(&config.certificate).min()),
        ("authority", x509::expiries(&config.authorities).max()),
    ];
    let end = |(of, end): (&str, Option<i64>)| {
        Some(CertificateEnd { of: of.to_owned(), end: end?, lifetime: 0 })
    };
    ClusterReport {
        name: connection.name.clone(),
        cluster_id: connection.cluster_id,
        certificates: expiries.into_iter().filter_map(end).collect(),
        endpoints: config.endpoints,
        ..ClusterReport::default()
    }
}

/// Probes the source and returns the updated report. If it is unreachable, earlier data is kept.
pub(crate) async fn probe(
    source: &Result<SourceClient, Error>,
    mut report: ClusterReport,
) -> ClusterReport {
    let result = match source {
        Ok(source) => match fill(source, &mut report).await {
            // The link may have been closed while it was idle.
            Err(Error::Unsent(_)) => fill(source, &mut report).await,
            result => result,
        },
        Err(error) => Err(error.clone()),
    };
    let now = unix_secs();
    let expired = report.certificates.iter().find(|certificate| certificate.end < now);
    let (connectivity, reason) = match (result, expired) {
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

async fn fill(source: &SourceClient, report: &mut ClusterReport) -> Result<(), Error> {
    let statuses = source.links().iter().map(|l| l.call_timeout(StatusRequest {}, STATUS_TIMEOUT));
    let (link, statuses) = tokio::join!(source.link(), join_all(statuses.collect::<Vec<_>>()));
    let link = link?;
    let results = source.links().iter().zip(&statuses);
    let mut clusters: Vec<_> = results
        .filter_map(|(link, s)| Some((s.as_ref().ok()?.header?.cluster_id, link.url())))
        .collect();
    clusters.dedup_by_key(|(id, _)| *id);
    if let [(id1, url1), (id2, url2), ..] = clusters[..] {
        return Err(Error::Invalid(format!(
            "the endpoints belong to different clusters: {url1} to {id1:x}, and {url2} to {id2:x}"
        )));
    }
    // Tests for root with HashKV at a future revision, which is free and bypasses the Raft log.
    let (list, hash) = tokio::join!(
        link.call(MemberListRequest { linearizable: false }),
        link.call(HashKvRequest { revision: i64::MAX })
    );
    let mut statuses: Vec<StatusResponse> = statuses.into_iter().flatten().collect();
    if statuses.is_empty() {
        statuses.push(link.call(StatusRequest {}).await?);
    }
    report.lacks_root = match hash {
        Err(error) if error.is(EtcdError::FutureRevision) => false,
        Err(error)
            if error.is(EtcdError::PermissionDenied) || error.is(EtcdError::UserNotFound) =>
        {
            true
        }
        hash => hash.map(|_| false)?,
    };
    let list = list?;
    report.cluster_id = list.header.unwrap_or_default().cluster_id;
    report.members = list.members.into_iter().map(|m| member(m, &statuses)).collect();
    let max = |f: fn(&StatusResponse) -> i64| statuses.iter().map(f).max().unwrap_or_default();
    report.revision = max(|status| status.header.unwrap_or_default().revision);
    report.db_size = max(|status| status.db_size);
    report.db_size_in_use = max(|status| status.db_size_in_use);
    let oldest = statuses.iter().min_by_key(|status| Version::parse(&status.version));
    report.version = oldest.map(|status| status.version.clone()).unwrap_or_default();
    // Parse alarms from the status, since the Alarm RPC would go through the source's log.
    let errors = statuses.iter().flat_map(|status| &status.errors);
    let alarms = errors.filter_map(|error| Some(error.split_once("alarm:")?.1.trim().to_owned()));
    report.alarms = alarms.collect();
    report.alarms.sort();
    report.alarms.dedup();
    for link in source.links() {
        let Some(end) = link.cert_expiry() else { continue };
        let of = format!("server {}", link.url());
        report.certificates.retain(|certificate| certificate.of != of);
        report.certificates.push(CertificateEnd { of, end, lifetime: 0 });
    }
    report.last_connected = unix_secs();
    Ok(())
}

fn member(member: Member, statuses: &[StatusResponse]) -> SourceMember {
    let status = statuses.iter().find(|s| s.header.is_some_and(|s| s.member_id == member.id));
    SourceMember {
        id: member.id,
        name: member.name,
        client_urls: member.client_ur_ls,
        is_learner: member.is_learner,
        is_leader: statuses.iter().any(|status| status.leader == member.id),
        version: status.map(|status| status.version.clone()).unwrap_or_default(),
        db_size: status.map_or(0, |status| status.db_size),
    }
}
