//! JSON output of `orrery migrate`, using Azure Arc's field names where they exist.

use serde_json::{Value, json};

use super::show::{connectivity, key, stage, time};
use orrery_proto::connect::{ClusterReport, KindOfKeys, SourceMember, StandbyReport};

pub(super) fn list(clusters: &[ClusterReport]) -> String {
    format!("{:#}\n", clusters.iter().map(cluster).collect::<Value>())
}

/// Formats one cluster, with the request's steps if there are any.
pub(super) fn single(report: Option<&ClusterReport>, steps: &[String]) -> String {
    let mut value = report.map_or_else(|| json!({}), cluster);
    if !steps.is_empty() {
        value["steps"] = steps.into();
    }
    format!("{value:#}\n")
}

fn cluster(report: &ClusterReport) -> Value {
    let certificates = report.certificates.iter();
    let certificates =
        certificates.map(|cert| json!({ "of": cert.of, "expirationTime": time(cert.end) }));
    let hottest =
        report.hottest.iter().map(|hot| json!({ "key": key(&hot.key), "writes": hot.writes }));
    json!({
        "name": report.name,
        "connectivityStatus": connectivity(report),
        "reason": text(&report.reason),
        "lastConnectivityTime": time(report.last_connected),
        "endpoints": report.endpoints,
        // IDs are strings because JSON numbers lose precision beyond 53 bits.
        "clusterId": format!("{:x}", report.cluster_id),
        "version": text(&report.version),
        "revision": report.revision,
        "dbSize": report.db_size,
        "dbSizeInUse": report.db_size_in_use,
        "members": report.members.iter().map(member).collect::<Value>(),
        "alarms": report.alarms,
        "certificates": certificates.collect::<Value>(),
        "observedMs": report.observed_ms,
        "kinds": report.kinds.iter().map(kind).collect::<Value>(),
        "hottestKeys": hottest.collect::<Value>(),
        "blockers": report.hindrances,
        "warnings": report.warnings,
        "standby": report.standby.as_ref().map(standby),
    })
}

fn member(member: &SourceMember) -> Value {
    json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "clientURLs": member.client_urls,
        "isLearner": member.is_learner,
        "isLeader": member.is_leader,
        "version": text(&member.version),
        "dbSize": (!member.version.is_empty()).then_some(member.db_size),
    })
}

fn kind(kind: &KindOfKeys) -> Value {
    let KindOfKeys { prefix, keys, writes, bytes, growth } = kind;
    json!({ "prefix": key(prefix), "keys": keys, "writes": writes, "bytes": bytes, "growth": growth })
}

fn standby(standby: &StandbyReport) -> Value {
    json!({
        "state": stage(standby),
        "diverged": !standby.apart.is_empty(),
        "reason": text(&standby.apart).or(text(&standby.trouble)),
        "prefix": text(&standby.prefix),
        "readOnly": standby.read_only,
        "revision": standby.revision,
        "lag": standby.lag,
        "comparedRevision": (standby.compared_at != 0).then_some(standby.compared_revision),
        "comparedTime": time(standby.compared_at),
        "receivedBytes": standby.received_bytes,
        "copiedBytes": standby.copied_bytes,
    })
}

fn text(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}
