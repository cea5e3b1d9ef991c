//! Consistency check across members. The leader compares digests of recent changes every second,
//! and of all keys periodically. Unlike etcd's corruption checks (`leader/corruption.rs`), it
//! raises no alarm; each mismatching member is notified of the affected prefixes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::timeout;
use tracing::debug;

use super::scrub::first_scrub;
use crate::{
    backup,
    membership::{Members, Role},
    mvcc::{Head, View},
    node::{Error, admin::Care, leadership::while_leading},
    storage::off_thread,
};
use base::{
    proto::care::{Differs, DigestAsked, KindSum, Mark, care_asked::Question},
    types::{MemberId, Revision},
};

/// Timeouts for a member to catch up with the leader, and then to compute each kind of digest.
const CATCH_UP: Duration = Duration::from_secs(1);
const CHANGES_TIMEOUT: Duration = Duration::from_secs(5);
const KEYS_TIMEOUT: Duration = Duration::from_secs(3600);

/// Interval between full checks while the leader's own data is suspect.
const DOUBT_INTERVAL: Duration = Duration::from_secs(60);

/// Revisions that a new leader rechecks, since it does not know its predecessor's progress.
const OVERLAP: i64 = 10_000;

type Digest = Vec<KindSum>;

impl Care {
    /// Runs the periodic checks until Raft stops.
    pub(crate) async fn keep_comparing(&self) {
        let (raft, settings) = (&self.parts().raft, self.parts().settings);
        if settings.digest_interval.is_zero() || self.parts().labels.role() == Role::Witness {
            return;
        }
        let changes = async {
            let mut turns = while_leading::<Option<i64>>(raft);
            while let Some(compared) = turns.after(settings.digest_interval).await {
                let Some((asked, floor)) = self.asked_now() else { continue };
                let after = compared.unwrap_or(asked.revision - OVERLAP).max(floor);
                if after < asked.revision {
                    self.compare(DigestAsked { after: Some(after), ..asked }, CHANGES_TIMEOUT)
                        .await;
                }
                *compared = Some(asked.revision);
            }
        };
        let keys = async {
            let (mut turns, mut pause) =
                (while_leading(raft), first_scrub(settings.scrub_interval));
            while !pause.is_zero()
                && let Some(()) = turns.after(pause).await
            {
                if let Some((asked, _)) = self.asked_now() {
                    self.compare(asked, KEYS_TIMEOUT).await;
                }
                pause = settings.scrub_interval;
            }
        };
        // Only a full check clears a suspicion, for example after the other member is replaced.
        let doubts = async {
            let mut turns = while_leading(raft);
            while let Some(()) = turns.after(DOUBT_INTERVAL).await {
                if let Some((asked, _)) = self.doubt().and_then(|_| self.asked_now()) {
                    self.compare(asked, KEYS_TIMEOUT).await;
                }
            }
        };
        tokio::join!(changes, keys, doubts);
    }

    /// Returns a request for a full digest at the current revision, and the compact revision.
    fn asked_now(&self) -> Option<(DigestAsked, i64)> {
        let snapshot = self.parts().storage.snapshot();
        let mark = backup::mark(&snapshot).ok()??;
        let floor = Head::read(&snapshot).ok()?.floor.map_or(0, Revision::get);
        Some((DigestAsked { index: mark.index, revision: mark.revision, after: None }, floor))
    }

    /// Runs a full check at `at`. Returns whether another voter has the same data, or there is no
    /// voter to compare with.
    ///
    /// # Errors
    /// Fails with the reason if the local data is suspect.
    pub(crate) async fn confirm_data(&self, at: &Mark) -> Result<bool, String> {
        let (members, own) = (self.members(), self.parts().raft.id());
        let others: Vec<MemberId> =
            members.ids().filter(|id| *id != own && members.is_voter_with_keys(*id)).collect();
        let is_confirmed =
            others.is_empty() || self.parts().settings.digest_interval.is_zero() || {
                let asked = DigestAsked { index: at.index, revision: at.revision, after: None };
                let digests = self.compare(asked, KEYS_TIMEOUT).await;
                digests.contains_key(&own)
                    && others.iter().any(|id| digests.get(id) == digests.get(&own))
            };
        self.doubt().map_or(Ok(is_confirmed), Err)
    }

    /// Returns the backup status message if the local data is suspect.
    pub(crate) fn doubt(&self) -> Option<String> {
        let what = self.0.damage.borrow().as_ref()?.what.clone();
        Some(format!("checkpoints and pruning are suspended on the leader, since {what}"))
    }

    /// Collects digests, notifies members of the result, and returns the digests received.
    async fn compare(&self, asked: DigestAsked, patience: Duration) -> BTreeMap<MemberId, Digest> {
        let answers = self.ask_all(Question::Digest(asked), patience).await;
        let digests = answers.into_iter().filter_map(|(id, it)| Some((id, it.ok()?.digest)));
        let digests: BTreeMap<MemberId, Digest> = digests.collect();
        let mut told = judge(&self.members(), &digests);
        if asked.after.is_none() {
            told.extend(cleared(&self.members(), &digests));
        }
        for (member, differs) in told {
            let told = Question::Differs(Differs { revision: asked.revision, ..differs });
            if let Err(error) = self.ask(member, told, CHANGES_TIMEOUT).await {
                debug!(%member, %error, "failed to notify member of digest mismatch");
            }
        }
        digests
    }

    /// Computes the local digest for `req`.
    pub(crate) async fn digest(&self, asked: DigestAsked) -> Result<Digest, Error> {
        let parts = self.parts();
        if parts.labels.role() == Role::Witness {
            return Err(Error::Refused("a witness holds no keys".to_owned()));
        }
        let applied = timeout(CATCH_UP, parts.raft.applied().wait(asked.index)).await;
        applied.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)?;
        let (view, at) = (View::new(parts.storage.snapshot())?, asked.revision);
        let _wanted = view.snapshot().while_wanted();
        Ok(off_thread(move || match asked.after {
            Some(after) => view.digest_of_changes(after, at),
            None => view.digest_of_keys(at),
        })
        .await?)
    }
}

/// Returns a report for each mismatching member. Only a majority of all voters is authoritative;
/// without one, every member is suspect.
fn judge(members: &Members, digests: &BTreeMap<MemberId, Digest>) -> Vec<(MemberId, Differs)> {
    let agreed = agreed(members, digests);
    let told = digests.iter().filter_map(|(id, digest)| {
        let against = digests.values().filter(|other| agreed.is_none_or(|it| it == *other));
        let prefixes: BTreeSet<Bytes> =
            against.flat_map(|other| differing(digest, other)).collect();
        let (prefixes, is_outvoted) = (Vec::from_iter(prefixes), agreed.is_some());
        (!prefixes.is_empty()).then_some((*id, Differs { prefixes, revision: 0, is_outvoted }))
    });
    told.collect()
}

/// Returns an empty report, which clears suspicion, for each member that matches the majority.
fn cleared(members: &Members, digests: &BTreeMap<MemberId, Digest>) -> Vec<(MemberId, Differs)> {
    let agreed = agreed(members, digests);
    let same = digests.iter().filter(|(_, digest)| Some(*digest) == agreed);
    same.map(|(id, _)| (*id, Differs::default())).collect()
}

fn agreed<'a>(members: &Members, digests: &'a BTreeMap<MemberId, Digest>) -> Option<&'a Digest> {
    let voters = members.ids().filter(|id| members.votes(*id)).count();
    let votes =
        |digest| digests.iter().filter(|(id, it)| members.votes(**id) && *it == digest).count();
    digests.values().find(|digest| votes(*digest) * 2 > voters)
}

fn differing<'a>(one: &'a Digest, other: &'a Digest) -> impl Iterator<Item = Bytes> + 'a {
    let only = |these: &'a Digest, those: &'a Digest| these.iter().filter(|it| !those.contains(it));
    only(one, other).chain(only(other, one)).map(|sum| sum.prefix.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Row;
    use base::proto::etcdserverpb::Member;

    /// In `spec`, a digit is a voter's digest of `b/`, a letter is a learner's, and `?` is an
    /// unresponsive voter.
    #[track_caller]
    fn check(answers: &str, expected: &[(u64, bool)]) {
        let row = |(id, c): (u64, char)| Row {
            member: Member { id, is_learner: c.is_alphabetic(), ..Member::default() },
            incarnation: None,
        };
        let members =
            Members { rows: (1..).zip(answers.chars()).map(row).collect(), ..Members::default() };
        let sum = |prefix: &'static str, digest| KindSum {
            prefix: prefix.into(),
            digest,
            ..KindSum::default()
        };
        let digest = |c: char| vec![sum("a/", 1), sum("b/", u64::from(c) % 16)];
        let given = (1..).zip(answers.chars()).filter(|(_, c)| *c != '?');
        let told = judge(&members, &given.map(|(id, c)| (MemberId(id), digest(c))).collect());
        assert!(told.iter().all(|(_, differs)| differs.prefixes == ["b/"]), "{told:?}");
        assert_eq!(
            told.iter().map(|(id, it)| (id.0, it.is_outvoted)).collect::<Vec<_>>(),
            expected
        );
    }

    #[test]
    fn only_a_majority_of_all_voters_outvotes() {
        check("111", &[]);
        check("1??", &[]);
        check("211", &[(1, true)]);
        check("111b", &[(4, true)]);
        check("12?", &[(1, false), (2, false)]);
        check("12?a", &[(1, false), (2, false), (4, false)]);
        check("112??", &[(1, false), (2, false), (3, false)]);
    }
}
