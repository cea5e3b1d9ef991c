//! Leader placement: transfers leadership to the region that the region policy prefers, and lets
//! only eligible members campaign.
//!
//! A transfer loses no commands. Those not yet in the old leader's log wait and are proposed to the
//! new leader. Those in its log carry over, because the new leader campaigns only once it has the
//! whole log. A transfer takes 3 one-way trips to the nearest quorum.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, timeout},
};
use tracing::{info, warn};

use crate::{
    membership::{Labels, Members, Role},
    node::{Options, jobs, leadership::while_leading, proposal::Proposer},
    raft::{Follower, Raft},
};
use base::{
    proto::{
        command::{AccountSet, command::Operation},
        peer::{MemberSeen, RegionLeadReply, region_lead_reply::Outcome},
    },
    region::{self, Account, Fitness, Seen, Step},
    sync::watch,
    types::MemberId,
};

/// Interval between checks of leader placement.
const TURN: Duration = Duration::from_millis(200);

/// Enforces leader placement. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Placement(Arc<Shared>);

struct Shared {
    raft: Raft,
    labels: Labels,
    members: watch::Receiver<Arc<Members>>,
    account: watch::Receiver<Option<Arc<Account>>>,
    /// Timeout for a leadership transfer, in addition to 2 election timeouts.
    timeout: Duration,
    /// Held during a leadership transfer, or to prevent one.
    still: Mutex<()>,
}

impl Placement {
    /// Must be called before Raft runs, so that an ineligible member never campaigns.
    pub(crate) fn new(
        options: &Options,
        raft: &Raft,
        members: &watch::Receiver<Arc<Members>>,
        account: &watch::Receiver<Option<Arc<Account>>>,
    ) -> Placement {
        let placement = Placement(Arc::new(Shared {
            raft: raft.clone(),
            labels: options.labels.clone(),
            members: members.clone(),
            account: account.clone(),
            timeout: options.request_timeout,
            still: Mutex::default(),
        }));
        placement.settle();
        placement
    }

    /// Runs the background loops.
    pub(crate) async fn keep(self, proposer: Proposer) {
        tokio::join!(self.follow(), self.run(proposer), self.see_to_a_leader());
    }

    /// Retries stalled transfers, and campaigns as a last resort. Separate from the placement loop,
    /// which blocks during a transfer.
    async fn see_to_a_leader(&self) {
        while !self.0.raft.is_stopped() {
            tokio::time::sleep(TURN).await;
            self.0.raft.order_again().await;
            self.0.raft.help().await;
        }
    }

    /// Transfers leadership to `region` unless it is already there. Returns `None` if this member
    /// is not the leader.
    pub(crate) async fn lead_from(&self, region: &str) -> Option<RegionLeadReply> {
        let followers = self.0.raft.leads().then(|| self.0.raft.followers()).flatten()?;
        let stays = self.0.labels.region == region && !self.is_witness();
        let outcome = match stays {
            true => Outcome::Done,
            false => {
                let members = self.0.members.borrow().clone();
                let seen = self.see(&members, &followers);
                match region::best_of_region(&seen, region) {
                    None => Outcome::NobodyReady,
                    Some(to) if self.move_to(to, region).await => Outcome::Done,
                    Some(_) => Outcome::NotTaken,
                }
            }
        };
        Some(RegionLeadReply { outcome: outcome.into() })
    }

    /// Returns the status of each follower, or `None` if this member is not the leader.
    pub(crate) fn members_seen(&self) -> Option<Vec<MemberSeen>> {
        let followers = self.0.raft.leads().then(|| self.0.raft.followers()).flatten()?;
        let seen = followers.into_iter().map(|(id, follower)| MemberSeen {
            id: id.0,
            connected: follower.connected,
            lag: follower.lag,
        });
        Some(seen.collect())
    }

    /// Returns the highest index that all data-bearing voters have, or `None` if this member is not
    /// the leader.
    pub(crate) fn log_shared(&self) -> Option<u64> {
        let members = self.0.members.borrow().clone();
        let voters = self.0.raft.voters();
        // An initial member votes before it has published its start. An added member that has never
        // started does not vote and needs no log.
        let counts = members
            .rows
            .iter()
            .filter(|row| row.incarnation.is_some() || voters.contains(&MemberId(row.member.id)));
        let ids = counts.map(|row| MemberId(row.member.id));
        self.0.raft.shared_by(ids.filter(|id| members.is_voter_with_keys(*id)))
    }

    /// Returns whether this member is a witness, which holds no keys and leads only temporarily.
    pub(crate) fn is_witness(&self) -> bool {
        self.0.labels.role() == Role::Witness
    }

    /// Campaigns even if this member would not do so automatically. Returns whether it became
    /// leader.
    pub(crate) async fn campaign(&self) -> bool {
        info!("campaigning on request");
        self.0.raft.campaign().await
    }

    /// Blocks leadership transfers while the guard is held.
    pub(crate) async fn hold_still(&self) -> MutexGuard<'_, ()> {
        self.0.still.lock().await
    }

    /// Transfers leadership to another voter and returns whether it succeeded.
    pub(crate) async fn step_aside(&self) -> bool {
        let _moving = self.hold_still().await;
        jobs::hand_over(&self.0.raft, self.successor(), self.timeout()).await
    }

    /// Returns the transferee for a stopping leader, following the region policy if possible.
    pub(crate) fn successor(&self) -> Option<MemberId> {
        let (account, followers) = (self.account()?, self.0.raft.followers()?);
        let members = self.0.members.borrow().clone();
        region::successor(&account, &self.see(&members, &followers), self.0.raft.id())
    }

    /// Enables campaigning if this member holds keys and its region may lead. Either way the member
    /// votes and accepts leadership transfers.
    fn settle(&self) {
        let members = self.0.members.borrow().clone();
        let ids = || members.rows.iter().map(|row| MemberId(row.member.id));
        let own = self.is_witness().then(|| self.0.raft.id());
        let witnesses = ids().filter(|id| members.role(*id) == Role::Witness).chain(own);
        self.0.raft.know_witnesses(witnesses.collect());
        let is_let = |account: Arc<Account>| {
            let leaders = ids().filter(|id| members.is_voter_with_keys(*id));
            let regions = leaders.map(|id| members.labels(id).region.as_str());
            region::may_campaign(&account, &self.0.labels.region, regions)
        };
        let may = !self.is_witness() && self.account().is_none_or(is_let);
        if may != self.0.raft.may_campaign() {
            let region = &self.0.labels.region;
            info!(region, may, "campaign eligibility changed");
            self.0.raft.let_campaign(may);
        }
    }

    /// Updates eligibility whenever the membership or region policy changes.
    async fn follow(&self) {
        let (mut members, mut account) = (self.0.members.clone(), self.0.account.clone());
        loop {
            self.settle();
            let changed = tokio::select! {
                changed = members.changed() => changed,
                changed = account.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Enforces the region policy while this member is the leader.
    async fn run(&self, proposer: Proposer) {
        if self.is_witness() {
            return;
        }
        let mut turns = while_leading::<Sightings>(&self.0.raft);
        while let Some(sightings) = turns.after(TURN).await {
            let Some(followers) = self.0.raft.followers() else {
                sightings.clear();
                continue;
            };
            sightings.see(&followers, Instant::now());
            if let Some(account) = self.account() {
                self.turn(&account, &followers, sightings, &proposer).await;
            }
        }
    }

    async fn turn(
        &self,
        account: &Account,
        followers: &BTreeMap<MemberId, Follower>,
        sightings: &mut Sightings,
        proposer: &Proposer,
    ) {
        let members = self.0.members.borrow().clone();
        let mut seen = self.see(&members, followers);
        seen.iter_mut().for_each(|member| sightings.date(member));
        match region::decide(account, &seen, self.0.raft.id()) {
            Step::Stay => (),
            Step::Transfer(to) => {
                let region = members.labels(to).region.clone();
                if !self.move_to(to, &region).await {
                    sightings.forget(to);
                }
            }
            Step::BecomeWriteRegion => {
                let region = &members.labels(self.0.raft.id()).region;
                if !become_write_region(region, account, proposer).await {
                    sightings.clear();
                }
            }
        }
    }

    /// Transfers leadership to `to` and returns whether it succeeded.
    async fn move_to(&self, to: MemberId, region: &str) -> bool {
        let Ok(_moving) = timeout(self.timeout(), self.hold_still()).await else { return false };
        // Leadership may have moved while waiting for the lock.
        if !self.0.raft.leads() {
            return false;
        }
        let begun = Instant::now();
        match self.0.raft.transfer_leader(to, self.timeout()).await {
            Ok(()) => info!(%to, region, took = ?begun.elapsed(), "transferred leader to region"),
            Err(error) => {
                warn!(%to, region, %error, "failed to transfer leader to region");
                return false;
            }
        }
        true
    }

    fn timeout(&self) -> Duration {
        self.0.raft.with_elections(self.0.timeout)
    }

    fn account(&self) -> Option<Arc<Account>> {
        self.0.account.borrow().clone()
    }

    /// Returns the leader's current view of each listed member.
    fn see<'a>(
        &self,
        members: &'a Members,
        followers: &BTreeMap<MemberId, Follower>,
    ) -> Vec<Seen<'a>> {
        let voters = self.0.raft.voters();
        let seen = members.rows.iter().map(|row| {
            let id = MemberId(row.member.id);
            let is_fit = followers.get(&id).is_some_and(|follower| follower.is_fit());
            Seen {
                id,
                region: &members.labels(id).region,
                votes: voters.contains(&id) && members.role(id) != Role::Witness,
                fitness: match is_fit || id == self.0.raft.id() {
                    true => Fitness::Fit(Duration::ZERO),
                    false => Fitness::Unfit(Duration::ZERO),
                },
            }
        });
        seen.collect()
    }
}

/// Fails the write region over to `region`, and returns whether it succeeded.
async fn become_write_region(region: &str, account: &Account, proposer: &Proposer) -> bool {
    let lost = account.write_region();
    let Ok(after) = account.with_write_region(region) else { return false };
    let set = AccountSet { account: Some(after.to_wire()) };
    match proposer.command(Operation::AccountSet(set)).await {
        Ok(_) => {
            warn!(region, lost, "write region is lost; failed over to this region");
            true
        }
        Err(error) => {
            warn!(%error, region, lost, "failed to take over from lost write region");
            false
        }
    }
}

/// Tracks whether each follower is fit to lead, and since when.
#[derive(Default)]
struct Sightings(BTreeMap<MemberId, (bool, Instant)>);

impl Sightings {
    fn see(&mut self, followers: &BTreeMap<MemberId, Follower>, now: Instant) {
        self.0.retain(|id, _| followers.contains_key(id));
        for (id, follower) in followers {
            let is_fit = follower.is_fit();
            let known = self.0.entry(*id).or_insert((is_fit, now));
            if known.0 != is_fit {
                *known = (is_fit, now);
            }
        }
    }

    fn date(&self, member: &mut Seen<'_>) {
        let Some((is_fit, since)) = self.0.get(&member.id) else { return };
        let time = since.elapsed();
        member.fitness = if *is_fit { Fitness::Fit(time) } else { Fitness::Unfit(time) };
    }

    /// Resets a member's healthy time after a failed transfer.
    fn forget(&mut self, id: MemberId) {
        self.0.remove(&id);
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIT: Follower = Follower { connected: true, lag: 0 };
    const GONE: Follower = Follower { connected: false, lag: 0 };

    #[tokio::test(start_paused = true)]
    async fn a_follower_is_fit_since_it_last_was_not() {
        #[track_caller]
        fn check(sightings: &Sightings, expected: Fitness) {
            let (id, fitness) = (MemberId(2), Fitness::Unfit(Duration::ZERO));
            let mut seen = Seen { id, region: "", votes: true, fitness };
            sightings.date(&mut seen);
            assert_eq!(seen.fitness, expected);
        }
        let secs = Duration::from_secs;
        let mut sightings = Sightings::default();
        let see = async |sightings: &mut Sightings, follower| {
            sightings.see(&BTreeMap::from([(MemberId(2), follower)]), Instant::now());
            tokio::time::sleep(secs(1)).await;
        };
        see(&mut sightings, FIT).await;
        see(&mut sightings, FIT).await;
        check(&sightings, Fitness::Fit(secs(2)));
        see(&mut sightings, GONE).await;
        see(&mut sightings, GONE).await;
        check(&sightings, Fitness::Unfit(secs(2)));
        see(&mut sightings, FIT).await;
        check(&sightings, Fitness::Fit(secs(1)));
        sightings.forget(MemberId(2));
        see(&mut sightings, FIT).await;
        check(&sightings, Fitness::Fit(secs(1)));
    }
}
