//! Reads health states from the members themselves, because release 0.2.0 does not relay them.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use tokio::time::timeout;

use crate::history::reader::Cluster;
use orrery_cli::{
    client::{Connection, rpc_failure},
    failure::Failure,
};
use orrery_proto::{
    care::MemberCare,
    etcdserverpb::{MemberListRequest, cluster_client::ClusterClient},
    health::Condition,
};

/// Time for one client URL to return its metrics.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the conditions by member id, from `statuses` or else from the member's metrics. Earlier
/// releases and unreachable members have none.
///
/// # Errors
/// Fails if the members cannot be listed.
pub(super) async fn conditions(
    cluster: &Cluster,
    connection: &Connection,
    statuses: &[MemberCare],
) -> Result<BTreeMap<u64, Condition>, Failure> {
    let relayed =
        statuses.iter().filter_map(|status| Some((status.id, status.health?.condition())));
    let relayed: BTreeMap<_, _> = relayed.collect();
    if !relayed.is_empty() {
        return Ok(relayed);
    }
    let mut client = ClusterClient::new(cluster.session.clone());
    let list = client.member_list(MemberListRequest::default()).await.map_err(rpc_failure)?;
    let members = list.into_inner().members;
    let urls = members.iter().flat_map(|m| m.client_ur_ls.iter().map(|url| (m.id, url)));
    let reads = urls.map(async |(id, url)| {
        let (_, metrics) = timeout(TIMEOUT, connection.get(url, "/metrics")).await.ok()?.ok()?;
        Some((id, parse(&metrics, id)?))
    });
    Ok(join_all(reads).await.into_iter().flatten().collect())
}

/// Returns `None` also for another member's metrics, since several may advertise the same URL.
fn parse(metrics: &str, id: u64) -> Option<Condition> {
    let has = |sample: String| metrics.lines().any(|line| line == sample);
    let is_set =
        |c: &Condition| has(format!(r#"orrery_member_health{{condition="{}"}} 1"#, c.name()));
    let condition = Condition::ALL.into_iter().find(is_set)?;
    has(format!(r#"etcd_server_id{{server_id="{id:x}"}} 1"#)).then_some(condition)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_condition_of_the_expected_member() {
        let id = "etcd_server_id{server_id=\"a\"} 1\n";
        let metrics = id.to_owned()
            + "orrery_member_health{condition=\"healthy\"} 0\n"
            + "orrery_member_health{condition=\"log-stalled\"} 1\n";
        assert_eq!(parse(&metrics, 10), Some(Condition::LogStalled));
        assert_eq!(parse(&metrics, 11), None);
        assert_eq!(parse(id, 10), None);
    }
}
