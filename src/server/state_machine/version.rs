//! Commands for cluster-wide settings: cluster version, downgrade target, election timing and
//! command format.

use super::{
    Failure, Rejection,
    apply::Effects,
    command::{About, Replicated, State},
};
use crate::membership::{self, Agreed, Members, table};
use base::{
    proto::command::{ClusterVersionSet, DowngradeSet, FormatSet, TimingSet},
    types::{Format, RequestKind, Version},
};

impl Replicated for ClusterVersionSet {
    const ABOUT: About = About::cluster(Some(RequestKind::ClusterVersionSet));

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let from = if self.from.is_empty() { None } else { Some(parse(&self.from)?) };
        let to = parse(&self.to)?;
        Members::read(batch)?.versions.check_set(from)?;
        table::put_version(batch, to);
        Ok(Effects::of_members())
    }
}

impl Replicated for DowngradeSet {
    const ABOUT: About = About::cluster(Some(RequestKind::DowngradeInfoSet));

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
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
        Ok(Effects::of_members())
    }
}

impl Replicated for TimingSet {
    const ABOUT: About = About::cluster(None);

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let agreed = self.timing.as_ref().and_then(Agreed::from_wire);
        let agreed = agreed.ok_or(Rejection::Malformed("invalid election timing"))?;
        agreed.check_follows(Members::read(batch)?.timing)?;
        table::put_timing(batch, agreed);
        Ok(Effects::of_members())
    }
}

/// Every current member must have confirmed the format: one added since the poll may run a release
/// that ignores newer commands.
impl Replicated for FormatSet {
    const ABOUT: About = About { format: Format::CONNECTS, ..About::cluster(None) };

    fn carry_out(self, State { batch, .. }: State<'_, '_>) -> Result<Effects, Failure> {
        let (members, to) = (Members::read(batch)?, Format::from_wire(self.to));
        let were_asked = members.rows.iter().all(|row| self.members.contains(&row.member.id));
        if !were_asked || to <= members.format {
            return Err(membership::Rejection::FormatUnasked.into());
        }
        table::put_format(batch, to);
        Ok(Effects::of_members())
    }
}

fn parse(text: &str) -> Result<Version, Failure> {
    Version::parse(text).ok_or_else(|| Rejection::Malformed("invalid version").into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        membership::{self, Versions},
        state_machine::{Applied, Entry, Payload, StateMachine},
        storage::{Place, Storage},
    };
    use base::{
        proto::{
            command::{Bootstrap, Command, ForceNewCluster, Timing, command::Operation},
            etcdserverpb::{Member, MemberRemoveRequest},
        },
        types::{ClusterId, LogId, MemberId},
    };

    struct Machine {
        storage: Storage,
        machine: StateMachine,
        index: u64,
    }

    impl Machine {
        fn new() -> Machine {
            let storage = Storage::open(Place::Memory).unwrap();
            let machine = StateMachine::open(storage.clone()).unwrap();
            Machine { storage, machine, index: 0 }
        }

        fn apply(&mut self, operation: Operation) -> Applied {
            self.index += 1;
            let id = LogId { term: 1, node: 1, index: self.index };
            let command = Command { operation: Some(operation), ..Command::default() };
            let entry = Entry { id, payload: Payload::Command(command) };
            self.machine.apply(vec![entry]).unwrap().remove(0)
        }

        fn members(&self) -> Members {
            Members::read(&self.storage.snapshot()).unwrap()
        }

        /// Asserts that `operation` succeeds and results in these versions; `-` means none.
        #[track_caller]
        fn changes(&mut self, operation: Operation, cluster: &str, downgrade: &str) {
            let applied = self.apply(operation);
            assert!(applied.reply.is_ok() && applied.members_changed, "{applied:?}");
            let version = |text| (text != "-").then(|| Version::parse(text).unwrap());
            let expected = Versions { cluster: version(cluster), downgrade: version(downgrade) };
            assert_eq!(self.members().versions, expected);
        }

        #[track_caller]
        fn refuses(&mut self, operation: Operation, rejection: membership::Rejection) {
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
    fn a_cluster_goes_up_back_and_up_again() {
        let mut machine = Machine::new();
        let target = Version::parse("3.6").unwrap();
        machine.refuses(downgrade("3.6.0"), membership::Rejection::VersionUnknown);
        machine.refuses(downgrade(""), membership::Rejection::NoDowngrade);
        machine.changes(set("", "3.0.0"), "3.0", "-");
        machine.changes(set("3.0.0", "3.7.0"), "3.7", "-");
        machine.refuses(set("3.0.0", "3.6.0"), membership::Rejection::VersionChanged);
        machine.changes(downgrade("3.6.0"), "3.7", "3.6");
        machine.refuses(downgrade("3.6.0"), membership::Rejection::DowngradeInProgress);
        machine.changes(set("3.7.0", "3.6.0"), "3.6", "3.6");
        machine.refuses(downgrade("3.6.0"), membership::Rejection::InvalidDowngradeTarget(target));
        machine.changes(downgrade(""), "3.6", "-");
        machine.changes(set("3.6.0", "3.7.0"), "3.7", "-");
    }

    #[test]
    fn a_timing_follows_the_one_that_it_was_decided_on_top_of() {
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
        machine.refuses(timing(2, 2000), membership::Rejection::TimingChanged);
        for impossible in [timing(3, 100), Operation::TimingSet(TimingSet { timing: None })] {
            let reply = machine.apply(impossible).reply;
            assert_eq!(reply, Err(Rejection::Malformed("invalid election timing")));
        }
    }

    #[test]
    fn a_format_is_in_force_only_once_all_members_of_now_were_asked() {
        let mut machine = Machine::new();
        let members = vec![member(1), member(2)];
        machine.apply(Operation::Bootstrap(Bootstrap { cluster_id: 5, members }));
        let set =
            |to, members: &[u64]| Operation::FormatSet(FormatSet { to, members: members.to_vec() });
        assert_eq!(machine.members().format, Format::FIRST);
        machine.refuses(set(4, &[1]), membership::Rejection::FormatUnasked);
        assert!(machine.apply(set(4, &[1, 2, 3])).members_changed);
        assert_eq!(machine.members().format, Format(4));
        machine.refuses(set(3, &[1, 2]), membership::Rejection::FormatUnasked);
        machine.refuses(set(4, &[1, 2]), membership::Rejection::FormatUnasked);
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
    fn a_forced_cluster_is_one_voter_and_the_others_never_come_back() {
        let mut machine = Machine::new();
        let mut learner = member(2);
        learner.is_learner = true;
        let members = vec![member(1), learner, member(3)];
        machine.apply(Operation::Bootstrap(Bootstrap { cluster_id: 5, members }));
        for _ in 0..2 {
            assert!(machine.apply(force(2)).reply.is_ok());
            let now = machine.members();
            assert_eq!((now.cluster, now.list()), (Some(ClusterId(5)), vec![member(2)]));
            assert!(now.is_removed(MemberId(1)) && now.is_removed(MemberId(3)));
        }
    }

    #[test]
    fn a_removed_member_or_one_that_never_founded_its_cluster_can_be_forced_too() {
        let mut machine = Machine::new();
        let members = vec![member(1), member(2)];
        machine.apply(Operation::Bootstrap(Bootstrap { cluster_id: 5, members }));
        machine.apply(Operation::MemberRemove(MemberRemoveRequest { id: 2 }));
        assert!(machine.apply(force(2)).reply.is_ok());
        let now = machine.members();
        assert_eq!(now.list(), [member(2)]);
        assert!(now.is_removed(MemberId(1)) && !now.is_removed(MemberId(2)));

        let mut machine = Machine::new();
        assert!(machine.apply(force(4)).reply.is_ok());
        let now = machine.members();
        assert_eq!(now.cluster, Some(ClusterId(6)));
        assert_eq!(now.list(), [Member { id: 4, ..Member::default() }]);
    }
}
