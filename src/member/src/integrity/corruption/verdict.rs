//! etcd's rules for identifying corrupt members from their hashes.

use std::collections::BTreeMap;

use orrery_types::MemberId;

/// A member's HashKV result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hash {
    pub(super) hash: u32,
    /// The member's current revision when it responded.
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
}

/// The leader's own hashes, taken before and after polling its peers.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderHashes {
    pub(super) member: MemberId,
    /// At the revision requested from the peers.
    pub(super) before: Hash,
    /// After the leader has applied everything that the peers could have had when they responded.
    pub(super) after: Hash,
    /// The revision that `after` was hashed at.
    pub(super) after_at: i64,
}

/// Returns the first corrupt member and the reason, or `None` if all are consistent with the
/// leader.
pub(super) fn check_full(
    own: &LeaderHashes,
    others: &[(MemberId, Hash)],
) -> Option<(MemberId, &'static str)> {
    let LeaderHashes { member, before, after, after_at } = *own;
    let unchanged =
        after_at == before.revision && after.compact_revision == before.compact_revision;
    if unchanged && after.hash != before.hash {
        return Some((member, "found hash mismatch"));
    }
    others.iter().find_map(|(member, other)| {
        let reason = if other.revision > after.revision {
            "revision from follower must be less than or equal to leader's"
        } else if other.compact_revision > after.compact_revision {
            "compact revision from follower must be less than or equal to leader's"
        } else if other.compact_revision == before.compact_revision && other.hash != before.hash {
            "same compact revision then hashes must match"
        } else {
            return None;
        };
        Some((*member, reason))
    })
}

/// The result of a compact hash check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// All members have the same hash.
    Same,
    /// No mismatch was found, but some members could not be compared.
    Incomplete { checked: usize },
    /// The members that differ from the majority, or member ID 0 if there is no majority.
    Different(Vec<MemberId>),
}

/// Compares the hashes of one compaction. `peers` includes those that did not respond.
pub(super) fn check_compaction(
    leader: MemberId,
    own: Hash,
    others: &[(MemberId, Hash)],
    peers: usize,
) -> Verdict {
    let mut by_hash = BTreeMap::from([(own.hash, vec![leader])]);
    let comparable = others.iter().filter(|(_, h)| h.compact_revision == own.compact_revision);
    let mut checked = 0;
    for (member, other) in comparable {
        by_hash.entry(other.hash).or_default().push(*member);
        checked += 1;
    }
    if by_hash.len() == 1 {
        return if checked == peers { Verdict::Same } else { Verdict::Incomplete { checked } };
    }
    let members = peers + 1;
    let quorum = members / 2 + 1;
    if !by_hash.values().any(|members| members.len() >= quorum) {
        return Verdict::Different(vec![MemberId(0)]);
    }
    let minorities = by_hash.into_values().filter(|members| members.len() < quorum);
    Verdict::Different(minorities.flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: MemberId = MemberId(1);

    fn hash(hash: u32, revision: i64, compact_revision: i64) -> Hash {
        Hash { hash, revision, compact_revision }
    }

    #[test]
    fn blames_member_that_contradicts_leader() {
        #[track_caller]
        fn check(after: Hash, others: &[Hash], expected: Option<u64>) {
            let before = hash(7, 20, 5);
            let own = LeaderHashes { member: LEADER, before, after, after_at: after.revision };
            let ids = (2..).map(MemberId);
            let others: Vec<_> = ids.zip(others.iter().copied()).collect();
            let actual = check_full(&own, &others).map(|(member, _)| member.0);
            assert_eq!(actual, expected);
        }
        let same = hash(7, 20, 5);
        check(same, &[same, same], None);
        check(same, &[], None);
        check(hash(8, 20, 5), &[same], Some(1));
        // The store changed between the leader's two hashes.
        check(hash(8, 21, 5), &[same], None);
        check(hash(8, 21, 9), &[hash(9, 21, 9)], None);
        check(same, &[hash(7, 21, 5)], Some(2));
        check(same, &[same, hash(7, 20, 6)], Some(3));
        check(same, &[same, hash(9, 20, 5)], Some(3));
        check(same, &[hash(9, 18, 3), same], None);
    }

    #[test]
    fn blames_minority_or_whole_cluster() {
        #[track_caller]
        fn check(others: &[(u32, i64)], peers: usize, expected: Verdict) {
            let ids = (2..).map(MemberId);
            let others: Vec<_> =
                ids.zip(others.iter().map(|(h, compact)| hash(*h, 30, *compact))).collect();
            assert_eq!(check_compaction(LEADER, hash(7, 20, 5), &others, peers), expected);
        }
        let different =
            |ids: &[u64]| Verdict::Different(ids.iter().copied().map(MemberId).collect());
        check(&[(7, 5), (7, 5)], 2, Verdict::Same);
        check(&[(7, 5)], 2, Verdict::Incomplete { checked: 1 });
        check(&[(7, 5), (9, 4)], 2, Verdict::Incomplete { checked: 1 });
        check(&[(7, 5), (9, 5)], 2, different(&[3]));
        check(&[(9, 5), (9, 5)], 2, different(&[1]));
        check(&[(8, 5), (9, 5)], 2, different(&[0]));
        // Two members cannot form a majority against each other.
        check(&[(9, 5)], 1, different(&[0]));
        check(&[(9, 5)], 2, different(&[0]));
        check(&[(7, 5), (8, 5), (7, 5), (9, 5)], 4, different(&[3, 5]));
    }
}
