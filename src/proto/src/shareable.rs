//! The part of a migration's report that may leave the cluster, as in a support bundle.

use super::connect::{ClusterReport, Connectivity, StandbyReport};

impl ClusterReport {
    /// Returns a copy that names no key. It has only numbers, names and addresses. Each text about
    /// a problem becomes a fixed one, because errors may quote keys, and so may the source.
    #[must_use]
    pub fn without_keys(&self) -> ClusterReport {
        let reason = match self.connectivity() {
            Connectivity::Offline => "the source is unreachable",
            Connectivity::Expired => "the source is unreachable, and a certificate has expired",
            Connectivity::Connecting | Connectivity::Connected => "",
        };
        ClusterReport {
            name: self.name.clone(),
            connectivity: self.connectivity,
            reason: reason.to_owned(),
            endpoints: self.endpoints.clone(),
            last_connected: self.last_connected,
            cluster_id: self.cluster_id,
            version: self.version.clone(),
            revision: self.revision,
            db_size: self.db_size,
            db_size_in_use: self.db_size_in_use,
            lacks_root: self.lacks_root,
            members: self.members.clone(),
            alarms: self.alarms.clone(),
            certificates: self.certificates.clone(),
            observed_ms: self.observed_ms,
            standby: self.standby.as_ref().map(StandbyReport::without_keys),
            ..ClusterReport::default()
        }
    }
}

impl StandbyReport {
    fn without_keys(&self) -> StandbyReport {
        let fixed =
            |text: &str, instead: &str| if text.is_empty() { "" } else { instead }.to_owned();
        StandbyReport {
            stage: self.stage,
            read_only: self.read_only,
            revision: self.revision,
            lag: self.lag,
            trouble: fixed(&self.trouble, "syncing fails"),
            apart: fixed(&self.apart, "the histories have diverged"),
            compared_revision: self.compared_revision,
            compared_at: self.compared_at,
            received_bytes: self.received_bytes,
            copied_bytes: self.copied_bytes,
            prefix: self.prefix.clone(),
            is_rebuilding: self.is_rebuilding,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::{HotKey, KindOfKeys};

    #[test]
    fn keeps_the_problems_and_drops_their_keys() {
        let key = || "/token/x".to_owned();
        let report = ClusterReport {
            connectivity: Connectivity::Offline.into(),
            reason: key(),
            kinds: vec![KindOfKeys { prefix: "/token/".into(), ..KindOfKeys::default() }],
            hottest: vec![HotKey { key: key().into(), writes: 1 }],
            hindrances: vec![key()],
            warnings: vec![key()],
            standby: Some(StandbyReport { apart: key(), trouble: key(), ..Default::default() }),
            ..ClusterReport::default()
        };
        let text = format!("{:?}", report.without_keys());
        assert!(!text.contains("token"), "{text}");
        for problem in ["unreachable", "syncing fails", "diverged"] {
            assert!(text.contains(problem), "{text}");
        }
    }
}
