//! Commands for cluster-wide settings: cluster version, downgrade target, election timing and
//! command format.

use super::{
    ApplyError, Rejection,
    apply::Effects,
    command::{CommandInfo, Replicated, State},
};
use orrery_proto::{
    Format,
    command::{ClusterVersionSet, DowngradeSet, FormatSet, TimingSet},
};
use orrery_tables::membership::{self, ClusterTiming, Members, table};
use orrery_types::{RequestKind, Version};

impl Replicated for ClusterVersionSet {
    const INFO: CommandInfo = CommandInfo::cluster(Some(RequestKind::ClusterVersionSet));

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let from = if self.from.is_empty() { None } else { Some(parse(&self.from)?) };
        let to = parse(&self.to)?;
        Members::read(batch)?.versions.check_set(from)?;
        table::put_version(batch, to);
        Ok(Effects::members_changed())
    }
}

impl Replicated for DowngradeSet {
    const INFO: CommandInfo = CommandInfo::cluster(Some(RequestKind::DowngradeInfoSet));

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let versions = Members::read(batch)?.versions;
        let target = if self.target.is_empty() {
            versions.check_cancel()?;
            None
        } else {
            let target = parse(&self.target)?;
            versions.check_downgrade(target)?;
            Some(target)
        };
        table::put_downgrade(batch, target);
        Ok(Effects::members_changed())
    }
}

impl Replicated for TimingSet {
    const INFO: CommandInfo = CommandInfo::cluster(None);

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let timing = self.timing.as_ref().and_then(ClusterTiming::from_wire);
        let timing = timing.ok_or(Rejection::Malformed("invalid election timing"))?;
        timing.check_newer(Members::read(batch)?.timing)?;
        table::put_timing(batch, timing);
        Ok(Effects::members_changed())
    }
}

/// Every current member must have confirmed the format: one added since the poll may run a release
/// that ignores newer commands.
impl Replicated for FormatSet {
    const INFO: CommandInfo =
        CommandInfo { format: Format::MIGRATION, ..CommandInfo::cluster(None) };

    fn apply(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, ApplyError> {
        let members = Members::read(batch)?;
        let to = Format::from_wire(self.to);
        let all_confirmed = members.rows.iter().all(|row| self.members.contains(&row.member.id));
        if !all_confirmed || to <= members.format {
            return Err(membership::Rejection::FormatUnconfirmed.into());
        }
        table::put_format(batch, to);
        Ok(Effects::members_changed())
    }
}

fn parse(text: &str) -> Result<Version, ApplyError> {
    Version::parse(text).ok_or_else(|| Rejection::Malformed("invalid version").into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Machine;
    use orrery_proto::{
        command::{Bootstrap, ForceNewCluster, Timing, command::Operation},
        etcdserverpb::{Member, MemberRemoveRequest},
    };
    use orrery_tables::membership::Versions;
    use orrery_types::{ClusterId, MemberId};

    impl Machine {
        fn members(&self) -> Members {
            Members::read(&self.storage.snapshot()).unwrap()
        }

        /// Asserts that `operation` succeeds and results in these versions; `-` means none.
        #[track_caller]
        fn accepts(&mut self, operation: Operation, cluster: &str, downgrade: &str) {
            let applied = self.apply(operation);
            assert!(applied.reply.is_ok() && applied.members_changed, "{applied:?}");
            let version = |text| (text != "-").then(|| Version::parse(text).unwrap());
            let expected = Versions { cluster: version(cluster), downgrade: version(downgrade) };
            assert_eq!(self.members().versions, expected);
        }

        #[track_caller]
        fn rejects(&mut self, operation: Operation, rejection: membership::Rejection) {
            let before = self.members();
            let applied = self.apply(operation);
            assert_eq!(applied.reply, Err(Rejection::Cluster(rejection)));
            assert!(!applied.members_changed);
            assert_eq!(self.members(), before);
        }
    }

    fn set(from: &str, to: &str) -> Operation {
        Operation::ClusterVersionSet(ClusterVersionSet { from: from.into(), to: to.into() })
    }

    fn downgrade(target: &str) -> Operation {
        Operation::DowngradeSet(DowngradeSet { target: target.into() })
    }

    #[test]
    fn upgrades_downgrades_and_upgrades_again() {
        let mut machine = Machine::new();
        let target = Version::parse("3.6").unwrap();
        machine.rejects(downgrade("3.6.0"), membership::Rejection::VersionUnknown);
        machine.rejects(downgrade(""), membership::Rejection::NoDowngrade);
        machine.accepts(set("", "3.0.0"), "3.0", "-");
        machine.accepts(set("3.0.0", "3.7.0"), "3.7", "-");
        machine.rejects(set("3.0.0", "3.6.0"), membership::Rejection::VersionChanged);
        machine.accepts(downgrade("3.6.0"), "3.7", "3.6");
        machine.rejects(downgrade("3.6.0"), membership::Rejection::DowngradeInProgress);
        machine.accepts(set("3.7.0", "3.6.0"), "3.6", "3.6");
        machine.rejects(downgrade("3.6.0"), membership::Rejection::InvalidDowngradeTarget(target));
        machine.accepts(downgrade(""), "3.6", "-");
        machine.accepts(set("3.6.0", "3.7.0"), "3.7", "-");
    }

    #[test]
    fn timing_set_requires_newer_valid_timing() {
        let mut machine = Machine::new();
        let timing = |version, election_ms| {
            let timing = Some(Timing { version, heartbeat_ms: 100, election_ms });
            Operation::TimingSet(TimingSet { timing })
        };
        assert_eq!(machine.members().timing, None);
        for version in 1..=2 {
            let applied = machine.apply(timing(version, 1000));
            assert!(applied.reply.is_ok() && applied.members_changed, "{applied:?}");
            assert_eq!(machine.members().timing.unwrap().version, version);
        }
        machine.rejects(timing(2, 2000), membership::Rejection::TimingChanged);
        for invalid in [timing(3, 100), Operation::TimingSet(TimingSet { timing: None })] {
            let reply = machine.apply(invalid).reply;
            assert_eq!(reply, Err(Rejection::Malformed("invalid election timing")));
        }
    }

    #[test]
    fn format_set_requires_all_current_members() {
        let mut machine = Machine::new();
        let members = vec![member(1), member(2)];
        machine.apply(Operation::Bootstrap(Bootstrap { cluster_id: 5, members }));
        let set =
            |to, members: &[u64]| Operation::FormatSet(FormatSet { to, members: members.to_vec() });
        assert_eq!(machine.members().format, Format::FIRST);
        machine.rejects(set(4, &[1]), membership::Rejection::FormatUnconfirmed);
        assert!(machine.apply(set(4, &[1, 2, 3])).members_changed);
        assert_eq!(machine.members().format, Format(4));
        machine.rejects(set(3, &[1, 2]), membership::Rejection::FormatUnconfirmed);
        machine.rejects(set(4, &[1, 2]), membership::Rejection::FormatUnconfirmed);
    }

    fn member(id: u64) -> Member {
        Member { id, name: format!("m{id}"), ..Member::default() }
    }

    fn force(id: u64) -> Operation {
        let member = Some(Member { id, ..Member::default() });
        let (cluster_id, recovery) = (6, None);
        Operation::ForceNewCluster(ForceNewCluster { member, cluster_id, recovery, history_id: 7 })
    }

    #[test]
    fn force_new_cluster_removes_other_members() {
        let mut machine = Machine::new();
        let mut learner = member(2);
        learner.is_learner = true;
        let members = vec![member(1), learner, member(3)];
        machine.apply(Operation::Bootstrap(Bootstrap { cluster_id: 5, members }));
        for _ in 0..2 {
            assert!(machine.apply(force(2)).reply.is_ok());
            let after = machine.members();
            assert_eq!((after.cluster, after.list()), (Some(ClusterId(5)), vec![member(2)]));
            assert!(after.is_removed(MemberId(1)) && after.is_removed(MemberId(3)));
        }
    }

    #[test]
    fn force_new_cluster_accepts_removed_or_unbootstrapped_member() {
        let mut machine = Machine::new();
        let members = vec![member(1), member(2)];
        machine.apply(Operation::Bootstrap(Bootstrap { cluster_id: 5, members }));
        machine.apply(Operation::MemberRemove(MemberRemoveRequest { id: 2 }));
        assert!(machine.apply(force(2)).reply.is_ok());
        let after = machine.members();
        assert_eq!(after.list(), [member(2)]);
        assert!(after.is_removed(MemberId(1)) && !after.is_removed(MemberId(2)));

        let mut machine = Machine::new();
        assert!(machine.apply(force(4)).reply.is_ok());
        let after = machine.members();
        assert_eq!(after.cluster, Some(ClusterId(6)));
        assert_eq!(after.list(), [Member { id: 4, ..Member::default() }]);
    }
}
