//! Validation of membership changes. Runs at apply time; the API layer may also run it to reject a
//! request early.

use super::{MemberRow, Members, Rejection, Role};
use orrery_proto::etcdserverpb::Member;
use orrery_types::MemberId;

impl Members {
    /// Validates adding `member`. With `strict`, a voter is added only if the started voters form a
    /// quorum of the enlarged cluster.
    pub fn check_add(
        &self,
        member: &Member,
        max_learners: u64,
        strict: bool,
    ) -> Result<(), Rejection> {
        let id = MemberId(member.id);
        if strict && !member.is_learner && !self.is_ready_to_add_voter() {
            return Err(Rejection::NotEnoughStarted);
        }
        if self.get(id).is_some() || self.is_removed(id) {
            return Err(Rejection::IdExists(id));
        }
        self.check_peer_urls(id, &member.peer_ur_ls)?;
        // Read-only learners never affect quorum, so they do not count towards the limit.
        let promotable = |row: &&MemberRow| self.role(MemberId(row.member.id)) != Role::Read;
        let learners = self.rows.iter().filter(|row| row.member.is_learner).filter(promotable);
        if member.is_learner && learners.count() as u64 >= max_learners {
            return Err(Rejection::TooManyLearners);
        }
        Ok(())
    }

    pub fn check_remove(&self, id: MemberId) -> Result<&MemberRow, Rejection> {
        let row = self.get(id).ok_or(Rejection::NotFound(id))?;
        if !row.member.is_learner && self.voters().count() == 1 {
            return Err(Rejection::NotEnoughStarted);
        }
        let others = || self.rows.iter().filter(|other| other.member.id != id.0);
        let is_witness = |other: &MemberRow| self.role(MemberId(other.member.id)) == Role::Witness;
        // A member that has never started may turn out to be a witness as well.
        let has_data = |other: &MemberRow| {
            other.incarnation.is_some() && self.is_data_voter(MemberId(other.member.id))
        };
        if self.is_data_voter(id) && others().any(is_witness) && !others().any(has_data) {
            return Err(Rejection::NoDataVoter);
        }
        Ok(row)
    }

    pub fn check_update(&self, id: MemberId, urls: &[String]) -> Result<&MemberRow, Rejection> {
        let row = self.get(id).ok_or(Rejection::NotFound(id))?;
        self.check_peer_urls(id, urls)?;
        Ok(row)
    }

    pub fn check_promote(&self, id: MemberId) -> Result<&MemberRow, Rejection> {
        let row = self.get(id).ok_or(Rejection::NotFound(id))?;
        if !row.member.is_learner {
            return Err(Rejection::NotLearner(id));
        }
        if self.role(id) == Role::Read {
            return Err(Rejection::NotPromotable(id));
        }
        Ok(row)
    }

    /// Validates that a member may start with this incarnation and role.
    pub fn check_publish(
        &self,
        id: MemberId,
        incarnation: u64,
        role: Role,
    ) -> Result<&MemberRow, Rejection> {
        let row = self.get(id).ok_or(Rejection::NotFound(id))?;
        if row.incarnation.is_some_and(|stored| stored != incarnation) {
            return Err(Rejection::WrongIncarnation(id));
        }
        let mut others = self.ids().filter(|other| *other != id);
        match role {
            Role::Read if !row.member.is_learner => Err(Rejection::AlreadyVoter(id)),
            Role::Witness if !others.any(|other| self.is_data_voter(other)) => {
                Err(Rejection::NoDataVoter)
            }
            Role::Voter | Role::Read | Role::Witness => Ok(row),
        }
    }

    /// Returns whether the started voters still form a quorum after adding a voter.
    pub fn is_ready_to_add_voter(&self) -> bool {
        let voters = self.voters().count();
        let started = self.started_voters(None);
        // A restored cluster starts with one member and must be able to grow.
        (voters, started) == (1, 1) || started >= quorum(voters + 1)
    }

    /// Returns whether the started voters still form a quorum after removing `id`. Learners can
    /// always be removed.
    pub fn is_ready_to_remove(&self, id: MemberId) -> bool {
        if self.get(id).is_some_and(|row| row.member.is_learner) {
            return true;
        }
        let voters = self.voters().filter(|voter| voter.id != id.0).count();
        self.started_voters(Some(id)) >= quorum(voters)
    }

    /// Returns whether the started voters form a quorum after promoting a started learner.
    pub fn is_ready_to_promote(&self) -> bool {
        self.started_voters(None) + 1 >= quorum(self.voters().count() + 1)
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.rows.iter().map(|row| &row.member).filter(|member| !member.is_learner)
    }

    /// Counts the voters that have started, that is, published a name.
    fn started_voters(&self, except: Option<MemberId>) -> usize {
        let is_started = |voter: &&Member| {
            !voter.name.is_empty() && except.is_none_or(|except| voter.id != except.0)
        };
        self.voters().filter(is_started).count()
    }

    fn check_peer_urls(&self, id: MemberId, peer_urls: &[String]) -> Result<(), Rejection> {
        let others = self.rows.iter().filter(|row| row.member.id != id.0);
        let mut taken = others.flat_map(|row| &row.member.peer_ur_ls);
        if taken.any(|url| peer_urls.contains(url)) {
            return Err(Rejection::PeerUrlExists);
        }
        Ok(())
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Labels;

    /// Parses one member per word: `1` is started, `2?` unstarted, `3l` a learner, `4x` removed,
    /// `5r` read-only and `6w` a witness.
    fn members(spec: &str) -> Members {
        let mut members = Members::default();
        for word in spec.split(' ') {
            let id = word[..1].parse().unwrap();
            let member = Member {
                id,
                name: if word.ends_with('?') { "".into() } else { format!("m{id}") },
                peer_ur_ls: vec![format!("http://{id}")],
                client_ur_ls: Vec::new(),
                is_learner: word.ends_with(['l', 'r']),
            };
            let role = match &word[1..] {
                "r" => Role::Read.into(),
                "w" => Role::Witness.into(),
                _ => Role::Voter.into(),
            };
            members.labels.insert(MemberId(id), Labels { role, ..Labels::default() });
            let row = MemberRow { member, incarnation: (id == 1).then_some(11) };
            if word.ends_with('x') {
                members.removed.push(row);
            } else {
                members.rows.push(row);
            }
        }
        members
    }

    fn new(id: u64, url: &str, is_learner: bool) -> Member {
        Member { id, peer_ur_ls: vec![url.into()], is_learner, ..Member::default() }
    }

    #[test]
    fn add_checks_id_urls_and_learner_limit() {
        let list = members("1 2 3l 4x");
        let add = |id, url, learner, max| list.check_add(&new(id, url, learner), max, false);
        assert_eq!(add(5, "http://5", false, 0), Ok(()));
        assert_eq!(add(2, "http://5", false, 0), Err(Rejection::IdExists(MemberId(2))));
        assert_eq!(add(4, "http://4", false, 0), Err(Rejection::IdExists(MemberId(4))));
        assert_eq!(add(5, "http://2", false, 0), Err(Rejection::PeerUrlExists));
        assert_eq!(add(5, "http://5", true, 1), Err(Rejection::TooManyLearners));
        assert_eq!(add(5, "http://5", true, 2), Ok(()));
        let list = members("1 2 3r 4r");
        assert_eq!(list.check_add(&new(5, "http://5", true), 1, false), Ok(()));
    }

    /// Condensed from etcd's TestIsReadyToAddVotingMember and TestIsReadyToRemoveVotingMember.
    #[test]
    fn voter_changes_require_started_quorum() {
        let add = |list| members(list).is_ready_to_add_voter();
        assert_eq!([add("1"), add("1 2"), add("1 2?"), add("1 2 3?")], [true, true, false, false]);
        assert_eq!([add("1 2 3"), add("1 2 3 4?"), add("1 3l")], [true, true, true]);
        let remove = |list, id| members(list).is_ready_to_remove(MemberId(id));
        assert_eq!([remove("1", 1), remove("1 2", 1), remove("1 2?", 1)], [false, true, false]);
        let ready = [remove("1 2?", 2), remove("1 2 3?", 1), remove("1 2 3?", 3)];
        assert_eq!(ready, [true, false, true]);
        assert!(remove("1 2? 3l", 3));
        assert!(members("1 3l").is_ready_to_promote());
        assert!(!members("1? 2? 3l").is_ready_to_promote());
        let strict = |list, learner| members(list).check_add(&new(9, "", learner), 9, true);
        assert_eq!(strict("1 2?", false), Err(Rejection::NotEnoughStarted));
        assert_eq!(strict("1 2?", true), Ok(()));
    }

    #[test]
    fn validates_remove_update_and_promote() {
        let list = members("1 2 3l 4r");
        let unknown = MemberId(9);
        assert_eq!(list.check_remove(unknown), Err(Rejection::NotFound(unknown)));
        assert_eq!(list.check_update(unknown, &[]), Err(Rejection::NotFound(unknown)));
        assert_eq!(list.check_promote(unknown), Err(Rejection::NotFound(unknown)));
        assert_eq!(list.check_promote(MemberId(1)), Err(Rejection::NotLearner(MemberId(1))));
        assert!(list.check_promote(MemberId(3)).is_ok());
        assert_eq!(list.check_promote(MemberId(4)), Err(Rejection::NotPromotable(MemberId(4))));
        assert_eq!(members("1 3l").check_remove(MemberId(1)), Err(Rejection::NotEnoughStarted));
        let url = |id| vec![format!("http://{id}")];
        assert!(list.check_update(MemberId(1), &url(1)).is_ok());
        assert_eq!(list.check_update(MemberId(1), &url(2)), Err(Rejection::PeerUrlExists));
    }

    #[test]
    fn publish_rejects_different_incarnation() {
        let list = members("1 2?");
        assert!(list.check_publish(MemberId(1), 11, Role::Voter).is_ok());
        let other = Rejection::WrongIncarnation(MemberId(1));
        assert_eq!(list.check_publish(MemberId(1), 12, Role::Voter), Err(other));
        assert!(list.check_publish(MemberId(2), 12, Role::Voter).is_ok());
    }

    #[test]
    fn only_learners_can_toggle_read_role() {
        let list = members("1 2l 3r");
        let publish = |id, role| list.check_publish(MemberId(id), 11, role).map(drop);
        assert_eq!(publish(1, Role::Read), Err(Rejection::AlreadyVoter(MemberId(1))));
        assert_eq!([publish(2, Role::Read), publish(3, Role::Voter)], [Ok(()), Ok(())]);
    }

    /// Only member 1 has published an incarnation in these lists.
    #[test]
    fn requires_at_least_one_data_voter() {
        let publish =
            |list, id| members(list).check_publish(MemberId(id), 11, Role::Witness).map(drop);
        assert_eq!(publish("1 2 3", 3), Ok(()));
        assert_eq!(publish("1 2w 3w", 3), Ok(()));
        for list in ["1", "1 2w", "1 2l 3r"] {
            assert_eq!(publish(list, 1), Err(Rejection::NoDataVoter), "{list}");
        }
        let remove = |list, id| members(list).check_remove(MemberId(id)).map(drop);
        assert_eq!([remove("1 2 3w", 2), remove("1 2 3w", 3), remove("1 2w", 2)], [Ok(()); 3]);
        for (list, id) in [("1 2w", 1), ("1 2w 3l", 1), ("1 2? 3w", 1)] {
            assert_eq!(remove(list, id), Err(Rejection::NoDataVoter), "{list}");
        }
        assert_eq!(remove("1 2?", 1), Ok(()), "must match etcd without witnesses");
    }
}
