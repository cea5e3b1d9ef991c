//! Findings about the region policy.

use crate::{Code, Finding, Severity::Note, cluster::Cluster};
use orrery_proto::{command::Role, region::Account};
use orrery_types::shell::quote;

pub(super) fn check(cluster: &Cluster<'_>) -> Vec<Finding> {
    let Some(policy) = cluster.reference.and_then(|report| report.region_policy.as_ref()) else {
        return Vec::new();
    };
    let offline = policy.locations.iter().filter(|location| location.offline).map(|location| {
        let name = &location.location_name;
        let message = format!("Region {name} is offline: its members do not lead.");
        let fix = format!("`orrery region online {}`", quote(name));
        Finding::new(Note, Code::RegionOffline, message, &fix)
    });
    misplaced_leader(cluster, policy).into_iter().chain(offline).collect()
}

/// This is only a note, because every restart and the failback delay cause it for a while.
fn misplaced_leader(cluster: &Cluster<'_>, policy: &Account) -> Option<Finding> {
    let (leader, write_region) = (cluster.get(cluster.leader)?, cluster.write_region()?);
    let region = &leader.labels.region;
    if region == write_region {
        return None;
    }
    let can_take_over = cluster.voters().any(|voter| {
        voter.labels.region == write_region
            && voter.labels.role() != Role::Witness
            && cluster.absent_voters().all(|absent| absent.id != voter.id)
    });
    let may_stay = leader.labels.role() != Role::Witness
        && policy.locations.iter().any(|it| it.location_name == *region && !it.offline);
    let failover = |region: &str| format!("`orrery region failover --to={}`", quote(region));
    let fix = match (can_take_over, may_stay) {
        (true, _) => format!(
            "It returns once that region has been healthy for long enough. To move it now, run {}.",
            failover(write_region)
        ),
        (false, true) => format!(
            "No voter there can take over. Repair that region, or replace it with {}.",
            failover(region)
        ),
        (false, false) => "No voter there can take over. Repair that region.".to_owned(),
    };
    let message =
        format!("The leader, {}, is outside the write region {write_region}.", leader.name);
    Some(Finding::new(Note, Code::LeaderOutsideWriteRegion, message, &fix))
}
