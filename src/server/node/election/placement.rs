//! Where the leader is: brings leadership to the region that the account wants it in, by openraft's
//! transfer of leadership, and lets only members that may lead stand for election.
//!
//! A transfer loses nothing. Commands that are not yet in the old leader's log wait and are
//! proposed to the next one; those in its log get there, since the next one campaigns only once it
//! has the whole log. It takes three one-way trips to the nearest quorum.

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

/// How often the leader checks whether another member should lead.
const TURN: Duration = Duration::from_millis(200);

/// Clones share everything.
#[derive(Clone)]
pub(crate) struct Placement(Arc<Shared>);

struct Shared {
    raft: Raft,
    labels: Labels,
    members: watch::Receiver<Arc<Members>>,
    account: watch::Receiver<Option<Arc<Account>>>,
    /// Time for a member to take over, besides two election timeouts.
    timeout: Duration,
    /// Held while leadership is moved, or has to stay where it is.
    still: Mutex<()>,
}

impl Placement {
    /// Called before Raft runs, so that a member that may not lead never stands for election.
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

    /// The work that goes on besides requests.
    pub(crate) async fn keep(self, proposer: Proposer) {
        tokio::join!(self.follow(), self.run(proposer), self.see_to_a_leader());
    }

    /// Runs next to the other work, which waits for a member that was told to take over.
    async fn see_to_a_leader(&self) {
        while !self.0.raft.is_stopped() {
            tokio::time::sleep(TURN).await;
            self.0.raft.order_again().await;
            self.0.raft.help().await;
        }
    }

    /// While this member leads: hands over to a member of this region, unless it is there itself.
    /// `None` when it does not lead.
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

    /// The other members as this leader sees them; `None` when this member does not lead.
    pub(crate) fn members_seen(&self) -> Option<Vec<MemberSeen>> {
        let followers = self.0.raft.leads().then(|| self.0.raft.followers()).flatten()?;
        let seen = followers.into_iter().map(|(id, follower)| MemberSeen {
            id: id.0,
            connected: follower.connected,
            lag: follower.lag,
        });
        Some(seen.collect())
    }

    /// Index of the newest entry that every voter with keys has; `None` when this member does not
    /// lead.
    pub(crate) fn log_shared(&self) -> Option<u64> {
        let members = self.0.members.borrow().clone();
        let voters = self.0.raft.voters();
        // A founder votes before it has told the others that it has started. A member that was
        // added and has never started does not vote, and needs no log.
        let counts = members
            .rows
            .iter()
            .filter(|row| row.incarnation.is_some() || voters.contains(&MemberId(row.member.id)));
        let ids = counts.map(|row| MemberId(row.member.id));
        self.0.raft.shared_by(ids.filter(|id| members.is_voter_with_keys(*id)))
    }

    /// This member holds no keys, and leads only until another one can.
    pub(crate) fn is_witness(&self) -> bool {
        self.0.labels.role() == Role::Witness
    }

    /// Stands for election even if it may not by itself; returns whether this member leads then.
    pub(crate) async fn campaign(&self) -> bool {
        info!("told to stand for election");
        self.0.raft.campaign().await
    }

    /// As long as this is held, no member is told to take over.
    pub(crate) async fn hold_still(&self) -> MutexGuard<'_, ()> {
        self.0.still.lock().await
    }

    /// Has another voter lead instead of this member. Whether one does now.
    pub(crate) async fn step_aside(&self) -> bool {
        let _moving = self.hold_still().await;
        jobs::hand_over(&self.0.raft, self.successor(), self.timeout()).await
    }

    /// The member that a stopping leader hands over to: where the account wants it, if possible.
    pub(crate) fn successor(&self) -> Option<MemberId> {
        let (account, followers) = (self.account()?, self.0.raft.followers()?);
        let members = self.0.members.borrow().clone();
        region::successor(&account, &self.see(&members, &followers), self.0.raft.id())
    }

    /// Lets this member stand for election if it holds keys and its region may lead. In any case it
    /// votes, and takes over when a leader tells it to.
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
            info!(region, may, "whether this member stands for election by itself has changed");
            self.0.raft.let_campaign(may);
        }
    }

    /// Keeps that up to date.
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

    /// While this member leads: does what the account demands.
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

    /// Hands leadership to that member. Whether it leads now.
    async fn move_to(&self, to: MemberId, region: &str) -> bool {
        let Ok(_moving) = timeout(self.timeout(), self.hold_still()).await else { return false };
        // Leadership may have moved meanwhile.
        if !self.0.raft.leads() {
            return false;
        }
        let begun = Instant::now();
        match self.0.raft.transfer_leader(to, self.timeout()).await {
            Ok(()) => info!(%to, region, took = ?begun.elapsed(), "handed leadership to a region"),
            Err(error) => {
                warn!(%to, region, %error, "could not hand leadership to a region");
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

    /// The members of the list as this leader sees them now.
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

/// Whether this region has taken the place of the write region.
async fn become_write_region(region: &str, account: &Account, proposer: &Proposer) -> bool {
    let lost = account.write_region();
    let Ok(after) = account.with_write_region(region) else { return false };
    let set = AccountSet { account: Some(after.to_wire()) };
    match proposer.command(Operation::AccountSet(set)).await {
        Ok(_) => {
            warn!(region, lost, "the write region is lost: this one takes its place");
            true
        }
        Err(error) => {
            warn!(%error, region, lost, "could not take the place of the lost write region");
            false
        }
    }
}

/// Whether each follower is fit to lead, and since when.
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

    /// A member that failed to take over has to prove itself again.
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
