//! Builds a member's report from etcd's API and metrics.

use std::time::Duration;

use tokio::time::timeout;
use tonic::transport::Channel;

use orrery_cli::{
    client::{Connection, rpc_failure},
    failure::Failure,
};
use orrery_proto::{
    diagnosis::{ListedMember, MemberReport},
    etcdserverpb::{
        AlarmMember, AlarmType, MemberListRequest, StatusRequest, cluster_client::ClusterClient,
        maintenance_client::MaintenanceClient,
    },
};
use orrery_telemetry::Buckets;

/// Time for the parts of a report that may be missing.
const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Needs no quorum, unless a password must be exchanged for a token.
pub(super) async fn report(
    connection: &Connection,
    url: &str,
    channel: Channel,
) -> Result<MemberReport, Failure> {
    let user = connection.interceptor(channel.clone()).await?;
    let mut maintenance = MaintenanceClient::with_interceptor(channel.clone(), user.clone());
    let mut cluster = ClusterClient::with_interceptor(channel, user);
    let (status, list, metrics) = tokio::join!(
        maintenance.status(StatusRequest {}),
        timeout(OPTIONAL_TIMEOUT, cluster.member_list(MemberListRequest { linearizable: false })),
        timeout(OPTIONAL_TIMEOUT, connection.get(url, "/metrics")),
    );
    let status = status.map_err(rpc_failure)?.into_inner();
    let list = list.ok().and_then(Result::ok).map(tonic::Response::into_inner).unwrap_or_default();
    let metrics = metrics.ok().and_then(Result::ok).map(|(_, page)| page).unwrap_or_default();
    let (header, size) =
        (status.header.unwrap_or_default(), |bytes| u64::try_from(bytes).unwrap_or(0));
    let quota = gauge(&metrics, "etcd_server_quota_backend_bytes").map(|bytes| bytes as u64);
    let product = if metrics.contains("\norrery_") { "API" } else { "etcd" };
    Ok(MemberReport {
        id: header.member_id,
        cluster_id: header.cluster_id,
        release: format!("{product} {}", status.version),
        leader: status.leader,
        term: status.raft_term,
        committed: status.raft_index,
        applied: status.raft_applied_index,
        revision: header.revision,
        is_uncompacted: gauge(&metrics, "etcd_debugging_mvcc_compact_revision")
            .is_some_and(|r| r <= 0.0),
        members: list
            .members
            .into_iter()
            .map(|m| ListedMember { member: Some(m), labels: None })
            .collect(),
        alarms: status.errors.iter().filter_map(|error| alarm(error)).collect(),
        db_size: size(status.db_size),
        quota: quota.unwrap_or(size(status.db_size_quota)),
        fsync_p99_us: fsyncs(&metrics).quantile(0.99).map_or(0, |seconds| (seconds * 1e6) as u64),
        ..MemberReport::default()
    })
}

/// Parses an alarm as `Status` prints it: `memberID:7 alarm:NOSPACE`.
fn alarm(text: &str) -> Option<AlarmMember> {
    let field = |name| text.split_whitespace().find_map(|word| word.strip_prefix(name));
    let member_id = field("memberID:")?.parse().ok()?;
    Some(AlarmMember { member_id, alarm: AlarmType::from_str_name(field("alarm:")?)?.into() })
}

fn gauge(metrics: &str, name: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Returns the fsync latencies since the member started.
fn fsyncs(metrics: &str) -> Buckets {
    let bucket = |line: &str| {
        let rest = line.strip_prefix("etcd_disk_wal_fsync_duration_seconds_bucket{le=\"")?;
        let (bound, count) = rest.split_once("\"} ")?;
        Some((bound.parse::<f64>().ok()?, count.parse::<f64>().ok()? as u64))
    };
    let mut below = 0;
    let own = |(bound, total): (f64, u64)| {
        (bound, total.saturating_sub(std::mem::replace(&mut below, total)))
    };
    Buckets(metrics.lines().filter_map(bucket).map(own).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_alarms_and_metrics() {
        let expected = AlarmMember { member_id: 7, alarm: AlarmType::Nospace.into() };
        assert_eq!(alarm("memberID:7  alarm:NOSPACE "), Some(expected));
        assert_eq!(alarm("etcdserver: no leader"), None);
        let name = "etcd_disk_wal_fsync_duration_seconds_bucket";
        let page = format!("a_b 1\na 2.1e+09\n{name}{{le=\"0.5\"}} 3\n{name}{{le=\"+Inf\"}} 4\n");
        assert_eq!(gauge(&page, "a"), Some(2.1e9));
        assert_eq!(fsyncs(&page), Buckets(vec![(0.5, 3), (f64::INFINITY, 1)]));
    }
}
