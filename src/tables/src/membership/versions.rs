//! Cluster version and downgrade rules, as in etcd.

use super::Rejection;
use orrery_types::Version;

/// The replicated version state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    /// `None` until the first leader sets it.
    pub cluster: Option<Version>,
    /// The target version of a downgrade in progress.
    pub downgrade: Option<Version>,
}

impl Versions {
    /// Returns the storage version: the oldest etcd that can read this member's data. It tracks the
    /// cluster version, and is `None` until that is more than the initial placeholder.
    pub fn storage(self) -> Option<Version> {
        self.cluster.filter(|version| *version != Version::OLDEST)
    }

    /// Returns the new cluster version, if it should change. `servers` is the lowest server
    /// version, or `None` if any member's version is unknown.
    pub fn decide(self, servers: Option<Version>) -> Option<Version> {
        let Some(cluster) = self.cluster else { return Some(servers.unwrap_or(Version::OLDEST)) };
        let servers = servers?;
        match self.downgrade {
            Some(target) => (cluster.previous() == Some(target)
                && servers.previous() == Some(target))
            .then_some(target),
            None => (cluster.major == servers.major && cluster < servers).then_some(servers),
        }
    }

    /// Returns whether all members run the downgrade's target version.
    pub fn is_downgraded(self, mut servers: impl Iterator<Item = Option<Version>>) -> bool {
        self.downgrade.is_some_and(|target| servers.all(|version| version == Some(target)))
    }

    /// Checks that the cluster version is still `from`, so that only one of two concurrent updates
    /// applies.
    pub fn check_set(self, from: Option<Version>) -> Result<(), Rejection> {
        if self.cluster == from { Ok(()) } else { Err(Rejection::VersionChanged) }
    }

    pub fn check_downgrade(self, target: Version) -> Result<(), Rejection> {
        let cluster = self.cluster.ok_or(Rejection::VersionUnknown)?;
        if cluster.previous() != Some(target) {
            return Err(Rejection::InvalidDowngradeTarget(target));
        }
        if self.downgrade.is_some() {
            return Err(Rejection::DowngradeInProgress);
        }
        Ok(())
    }

    pub fn check_cancel(self) -> Result<(), Rejection> {
        if self.downgrade.is_some() { Ok(()) } else { Err(Rejection::NoDowngrade) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Option<Version> {
        (text != "-").then(|| Version::parse(text).unwrap())
    }

    fn versions(cluster: &str, downgrade: &str) -> Versions {
        Versions { cluster: version(cluster), downgrade: version(downgrade) }
    }

    /// `spec` is the cluster version, the downgrade target and the lowest server version; `-` means
    /// none.
    #[track_caller]
    fn check(spec: &str, expected: &str) {
        let [cluster, downgrade, servers] = spec.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{spec}")
        };
        let decision = versions(cluster, downgrade).decide(version(servers));
        assert_eq!(decision, version(expected), "{spec}");
    }

    #[test]
    fn cluster_version_tracks_oldest_server() {
        check("- - 3.7", "3.7");
        check("- - -", "3.0");
        check("3.0 - -", "-");
        check("3.0 - 3.7", "3.7");
        check("3.6 - 3.7", "3.7");
        check("3.7 - 3.7", "-");
        check("3.7 - 3.6", "-");
        check("3.7 - 4.0", "-");
    }

    #[test]
    fn downgrade_lowers_and_pins_cluster_version() {
        check("3.7 3.6 3.7", "3.6");
        check("3.7 3.6 -", "-");
        check("3.6 3.6 3.7", "-");
        check("3.6 3.6 3.6", "-");
        check("3.6 - 3.7", "3.7");
        check("3.7 3.5 3.7", "-");
        check("3.7 3.6 3.8", "-");
    }

    #[test]
    fn downgrade_completes_when_all_servers_match_target() {
        let done = |cluster, downgrade, servers: &[&str]| {
            versions(cluster, downgrade).is_downgraded(servers.iter().map(|text| version(text)))
        };
        assert!(done("3.6", "3.6", &["3.6", "3.6"]));
        assert!(!done("3.6", "3.6", &["3.6", "3.7"]));
        assert!(!done("3.6", "3.6", &["3.6", "-"]));
        assert!(!done("3.6", "-", &["3.6"]));
    }

    #[test]
    fn allows_one_downgrade_of_one_minor_version() {
        let target = |text| Version::parse(text).unwrap();
        let check =
            |cluster, downgrade, to| versions(cluster, downgrade).check_downgrade(target(to));
        let invalid = |text| Err(Rejection::InvalidDowngradeTarget(target(text)));
        assert_eq!(check("3.7", "-", "3.6"), Ok(()));
        assert_eq!(check("3.7", "-", "3.7"), invalid("3.7"));
        assert_eq!(check("3.7", "-", "3.5"), invalid("3.5"));
        assert_eq!(check("3.7", "-", "4.0"), invalid("4.0"));
        assert_eq!(check("3.7", "3.6", "3.6"), Err(Rejection::DowngradeInProgress));
        assert_eq!(check("3.7", "3.6", "3.5"), invalid("3.5"));
        // etcd checks the cluster's version, which has changed by now.
        assert_eq!(check("3.6", "3.6", "3.5"), Err(Rejection::DowngradeInProgress));
        assert_eq!(check("3.6", "3.6", "3.6"), invalid("3.6"));
        assert_eq!(check("-", "-", "3.6"), Err(Rejection::VersionUnknown));
        assert_eq!(versions("3.7", "-").check_cancel(), Err(Rejection::NoDowngrade));
        assert_eq!(versions("3.7", "3.6").check_cancel(), Ok(()));
    }

    #[test]
    fn rejects_stale_version_update() {
        assert_eq!(versions("3.0", "-").check_set(version("3.0")), Ok(()));
        let late = versions("3.7", "-").check_set(version("3.0"));
        assert_eq!(late, Err(Rejection::VersionChanged));
    }

    #[test]
    fn storage_version_is_none_until_cluster_version_is_set() {
        assert_eq!(versions("-", "-").storage(), None);
        assert_eq!(versions("3.0", "-").storage(), None);
        assert_eq!(versions("3.6", "3.6").storage(), version("3.6"));
    }
}
