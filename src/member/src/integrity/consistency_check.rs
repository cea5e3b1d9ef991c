//! Consistency check across members. The leader compares digests of recent changes every second,
//! and of all keys periodically. Unlike etcd's corruption checks (`corruption.rs`), it
//! raises no alarm; each mismatching member is notified of the affected prefixes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::timeout;
use tracing::debug;

use super::{Integrity, scrub::first_scrub_delay};
use orrery_proto::care::{DigestRequest, KindDigest, Mark, Mismatch, admin_peer_request::Query};
use orrery_requests::{Error, leadership::leader_ticker};
use orrery_storage::off_thread;
use orrery_tables::{
    membership::{Members, Role},
    mvcc::{Head, View},
};
use orrery_types::{MemberId, Revision};

/// Timeouts for a member to catch up with the leader, and then to compute each kind of digest.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const CHANGES_TIMEOUT: Duration = Duration::from_secs(5);
const KEYS_TIMEOUT: Duration = Duration::from_secs(3600);

/// Interval between full checks while the leader's own data is suspect.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Revisions that a new leader rechecks, since it does not know its predecessor's progress.
const OVERLAP: i64 = 10_000;

type Digest = Vec<KindDigest>;
type Digests = BTreeMap<MemberId, Digest>;

impl Integrity {
    /// Runs the periodic checks until Raft stops.
    pub(crate) async fn run_consistency_check(&self) {
        let raft = &self.ctx.raft;
        let settings = self.ctx.settings;
        if settings.digest_interval.is_zero() || self.ctx.labels.role() == Role::Witness {
            return;
        }
        let changes = async {
            let mut ticker = leader_ticker::<Option<i64>>(raft);
            while let Some(checked_rev) = ticker.after(settings.digest_interval).await {
                let Some((req, compact_rev)) = self.digest_request() else { continue };
                let after = checked_rev.unwrap_or(req.revision - OVERLAP).max(compact_rev);
                if after < req.revision {
                    self.compare(DigestRequest { after: Some(after), ..req }, CHANGES_TIMEOUT)
                        .await;
                }
                *checked_rev = Some(req.revision);
            }
        };
        let keys = async {
            let mut ticker = leader_ticker(raft);
            let mut delay = first_scrub_delay(settings.scrub_interval);
            while !delay.is_zero()
                && let Some(()) = ticker.after(delay).await
            {
                if let Some((req, _)) = self.digest_request() {
                    self.compare(req, KEYS_TIMEOUT).await;
                }
                delay = settings.scrub_interval;
            }
        };
        // Only a full check clears a suspicion, for example after the other member is replaced.
        let recheck = async {
            let mut ticker = leader_ticker(raft);
            while let Some(()) = ticker.after(RECHECK_INTERVAL).await {
                if let Some((req, _)) = self.suspicion().and_then(|_| self.digest_request()) {
                    self.compare(req, KEYS_TIMEOUT).await;
                }
            }
        };
        tokio::join!(changes, keys, recheck);
    }

    /// Returns a request for a full digest at the current revision, and the compact revision.
    fn digest_request(&self) -> Option<(DigestRequest, i64)> {
        let snapshot = self.ctx.storage.snapshot();
        let mark = orrery_backup::mark(&snapshot).ok()??;
        let compact_rev = Head::read(&snapshot).ok()?.compact_rev.map_or(0, Revision::get);
        let req = DigestRequest { index: mark.index, revision: mark.revision, after: None };
        Some((req, compact_rev))
    }

    /// Runs a full check at `at`. Returns whether another voter has the same data, or there is no
    /// voter to compare with.
    ///
    /// # Errors
    /// Fails with the reason if the local data is suspect.
    pub(crate) async fn confirm_data(&self, at: &Mark) -> Result<bool, String> {
        let members = self.ctx.members();
        let self_id = self.ctx.raft.id();
        let others: Vec<MemberId> =
            members.ids().filter(|id| *id != self_id && members.is_data_voter(*id)).collect();
        let is_confirmed = others.is_empty() || self.ctx.settings.digest_interval.is_zero() || {
            let req = DigestRequest { index: at.index, revision: at.revision, after: None };
            let digests = self.compare(req, KEYS_TIMEOUT).await;
            digests.contains_key(&self_id)
                && others.iter().any(|id| digests.get(id) == digests.get(&self_id))
        };
        self.suspicion().map_or(Ok(is_confirmed), Err)
    }

    /// Returns the backup status message if the local data is suspect.
    pub(crate) fn suspicion(&self) -> Option<String> {
        let detail = self.corruption()?;
        Some(format!("checkpoints and pruning are suspended on the leader, since {detail}"))
    }

    /// Collects digests, notifies members of the result, and returns the digests received.
    async fn compare(&self, req: DigestRequest, limit: Duration) -> Digests {
        let responses = self.ctx.broadcast(Query::Digest(req), limit).await;
        let digests = responses.into_iter().filter_map(|(id, r)| Some((id, r.ok()?.digest)));
        let digests: Digests = digests.collect();
        let mut reports = find_mismatches(&self.ctx.members(), &digests);
        if req.after.is_none() {
            reports.extend(find_matches(&self.ctx.members(), &digests));
        }
        for (member, diff) in reports {
            let notify = Query::Mismatch(Mismatch { revision: req.revision, ..diff });
            if let Err(error) = self.ctx.call(member, notify, CHANGES_TIMEOUT).await {
                debug!(%member, %error, "failed to notify member of digest mismatch");
            }
        }
        digests
    }

    /// Computes the local digest for `req`.
    pub(crate) async fn digest(&self, req: DigestRequest) -> Result<Digest, Error> {
        let ctx = &self.ctx;
        if ctx.labels.role() == Role::Witness {
            return Err(Error::Refused("a witness holds no keys".to_owned()));
        }
        let applied = timeout(CATCH_UP_TIMEOUT, ctx.raft.applied().wait(req.index)).await;
        applied.map_err(|_| Error::Timeout)?.map_err(|_| Error::Stopped)?;
        let view = View::new(ctx.storage.snapshot())?;
        let at = req.revision;
        let _guard = view.snapshot().cancel_on_drop();
        Ok(off_thread(move || match req.after {
            Some(after) => view.digest_changes(after, at),
            None => view.digest_keys(at),
        })
        .await?)
    }
}

/// Returns a report for each mismatching member. Only a majority of all voters is authoritative;
/// without one, every member is suspect.
fn find_mismatches(members: &Members, digests: &Digests) -> Vec<(MemberId, Mismatch)> {
    let majority = majority_digest(members, digests);
    let reports = digests.iter().filter_map(|(id, digest)| {
        let others = digests.values().filter(|other| majority.is_none_or(|d| d == *other));
        let prefixes: BTreeSet<Bytes> =
            others.flat_map(|other| diff_prefixes(digest, other)).collect();
        let prefixes = Vec::from_iter(prefixes);
        let is_outvoted = majority.is_some();
        (!prefixes.is_empty()).then_some((*id, Mismatch { prefixes, revision: 0, is_outvoted }))
    });
    reports.collect()
}

/// Returns an empty report, which clears suspicion, for each member that matches the majority.
fn find_matches(members: &Members, digests: &Digests) -> Vec<(MemberId, Mismatch)> {
    let majority = majority_digest(members, digests);
    let same = digests.iter().filter(|(_, digest)| Some(*digest) == majority);
    same.map(|(id, _)| (*id, Mismatch::default())).collect()
}

fn majority_digest<'a>(members: &Members, digests: &'a Digests) -> Option<&'a Digest> {
    let voters = members.ids().filter(|id| members.is_voter(*id)).count();
    let votes =
        |digest| digests.iter().filter(|(id, d)| members.is_voter(**id) && *d == digest).count();
    digests.values().find(|digest| votes(*digest) * 2 > voters)
}

fn diff_prefixes<'a>(one: &'a Digest, other: &'a Digest) -> impl Iterator<Item = Bytes> + 'a {
    let only = |a: &'a Digest, b: &'a Digest| a.iter().filter(|d| !b.contains(d));
    only(one, other).chain(only(other, one)).map(|sum| sum.prefix.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use orrery_proto::etcdserverpb::Member;
    use orrery_tables::membership::MemberRow;

    /// In `spec`, a digit is a voter's digest of `b/`, a letter is a learner's, and `?` is an
    /// unresponsive voter.
    #[track_caller]
    fn check(spec: &str, expected: &[(u64, bool)]) {
        let row = |(id, c): (u64, char)| MemberRow {
            member: Member { id, is_learner: c.is_alphabetic(), ..Member::default() },
            incarnation: None,
        };
        let members =
            Members { rows: (1..).zip(spec.chars()).map(row).collect(), ..Members::default() };
        let sum = |prefix: &'static str, digest| KindDigest {
            prefix: prefix.into(),
            digest,
            ..KindDigest::default()
        };
        let digest = |c: char| vec![sum("a/", 1), sum("b/", u64::from(c) % 16)];
        let responding = (1..).zip(spec.chars()).filter(|(_, c)| *c != '?');
        let digests = responding.map(|(id, c)| (MemberId(id), digest(c))).collect();
        let reports = find_mismatches(&members, &digests);
        assert!(reports.iter().all(|(_, diff)| diff.prefixes == ["b/"]), "{reports:?}");
        let actual: Vec<_> = reports.iter().map(|(id, r)| (id.0, r.is_outvoted)).collect();
        assert_eq!(actual, expected);
    }

    #[test]
    fn only_majority_of_all_voters_is_authoritative() {
        check("111", &[]);
        check("1??", &[]);
        check("211", &[(1, true)]);
        check("111b", &[(4, true)]);
        check("12?", &[(1, false), (2, false)]);
        check("12?a", &[(1, false), (2, false), (4, false)]);
        check("112??", &[(1, false), (2, false), (3, false)]);
    }
}
