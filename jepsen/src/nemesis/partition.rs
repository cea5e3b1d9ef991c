//! Network partitions and connection resets.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Result;
use rand::{RngExt, seq::SliceRandom};
use tokio::time::sleep;

use super::{ActiveFault, Injector, Nemesis, START_DEADLINE};
use crate::{
    admin,
    history::MemberIndex,
    world::{NetFaults, Network, Side},
};

/// Number of partitions in one flapping fault.
const FLAPS: u32 = 6;

impl Injector {
    pub(super) fn partition(
        &mut self,
        nemesis: Nemesis,
        leader: Option<MemberIndex>,
    ) -> Result<ActiveFault> {
        let mut members = self.cluster.all();
        members.shuffle(&mut self.rng);
        let fault = match nemesis {
            Nemesis::PartitionLeader => {
                let target = leader.unwrap_or(members[0]);
                self.isolate(&[target], "leader isolated")?
            }
            Nemesis::PartitionFollower | Nemesis::Lag => {
                let followers: Vec<_> = members.iter().filter(|m| Some(**m) != leader).collect();
                let target = followers.first().map_or(members[0], |m| **m);
                self.isolate(&[target], "follower isolated")?
            }
            Nemesis::PartitionHalves => {
                let half = members[..self.cluster.size() / 2].to_vec();
                self.isolate(&half, "split into halves")?
            }
            Nemesis::PartitionRing => self.ring(&members)?,
            Nemesis::PartitionBridge => self.bridge(&members)?,
            Nemesis::PartitionOneWay => self.one_way(leader)?,
            Nemesis::PartitionLink => self.cut_link(leader.unwrap_or(members[0]))?,
            Nemesis::Reset => self.reset()?,
            _ => self.partition_clients(leader)?,
        };
        Ok(fault)
    }

    fn isolate(&mut self, group: &[MemberIndex], detail: &str) -> Result<ActiveFault> {
        let others: Vec<_> =
            self.cluster.all().into_iter().filter(|m| !group.contains(m)).collect();
        let cut = Network::between(group, &others);
        self.cluster.world.network.set(&NetFaults { cut, ..NetFaults::default() })?;
        Ok(ActiveFault {
            members: group.to_vec(),
            detail: format!("{detail}: {group:?} | {others:?}"),
            has_quorum: others.len() > self.cluster.size() / 2,
            evidence: None,
        })
    }

    /// Majorities ring: each member reaches only its two neighbours, so each sees a different
    /// majority.
    fn ring(&mut self, order: &[MemberIndex]) -> Result<ActiveFault> {
        let mut cut = BTreeSet::new();
        let size = order.len();
        for (i, m) in order.iter().enumerate() {
            for (j, other) in order.iter().enumerate() {
                let distance = (i + size - j) % size;
                // With 3 members all are neighbours, so cut one link instead.
                let is_cut = if size > 3 {
                    distance > 1 && distance < size - 1
                } else {
                    i.abs_diff(j) == size - 1
                };
                if is_cut {
                    cut.insert((Side::Member(*m), Side::Member(*other)));
                }
            }
        }
        self.cluster.world.network.set(&NetFaults { cut, ..NetFaults::default() })?;
        let detail = format!("a ring {order:?}");
        // Some member can reach a quorum, but it is not known which.
        Ok(ActiveFault { members: order.to_vec(), detail, has_quorum: false, evidence: None })
    }

    /// Splits the cluster into two groups connected only through one member.
    fn bridge(&mut self, order: &[MemberIndex]) -> Result<ActiveFault> {
        let half = (order.len() - 1) / 2;
        let (left, right) = (&order[1..=half], &order[half + 1..]);
        let cut = Network::between(left, right);
        self.cluster.world.network.set(&NetFaults { cut, ..NetFaults::default() })?;
        let detail = format!("{left:?} and {right:?} bridged by {}", order[0]);
        Ok(ActiveFault { members: order.to_vec(), detail, has_quorum: false, evidence: None })
    }

    /// Drops either the inbound or the outbound peer traffic of one member.
    fn one_way(&mut self, leader: Option<MemberIndex>) -> Result<ActiveFault> {
        let target = self.pick_target(leader);
        let inbound = self.rng.random_bool(0.5);
        let others = self.cluster.all().into_iter().filter(|m| *m != target);
        let cut = others.map(|other| match inbound {
            true => (Side::Member(other), Side::Member(target)),
            false => (Side::Member(target), Side::Member(other)),
        });
        let cut = cut.collect();
        self.cluster.world.network.set(&NetFaults { cut, ..NetFaults::default() })?;
        let effect = if inbound { "cannot receive" } else { "cannot send" };
        let detail = format!("{target} {effect}");
        Ok(ActiveFault { members: vec![target], detail, has_quorum: false, evidence: None })
    }

    /// Cuts the link between the leader and one follower. Both still reach all other members.
    fn cut_link(&mut self, leader: MemberIndex) -> Result<ActiveFault> {
        let size = self.cluster.size();
        let mut ends = [leader, (leader + self.rng.random_range(1..size)) % size];
        ends.shuffle(&mut self.rng);
        let [from, to] = ends;
        let (cut, detail) = match self.rng.random_bool(0.5) {
            true => (Network::between(&[from], &[to]), format!("no link between {from} and {to}")),
            false => {
                let link = (Side::Member(from), Side::Member(to));
                (BTreeSet::from([link]), format!("{from} cannot send to {to}"))
            }
        };
        self.cluster.world.network.set(&NetFaults { cut, ..NetFaults::default() })?;
        Ok(ActiveFault { members: ends.into(), detail, has_quorum: true, evidence: None })
    }

    /// Transfers leadership while dropping the old leader's inbound traffic. The new leader does
    /// not wait for the leader lease to expire, so the old one must not serve reads from stale
    /// state.
    pub(super) async fn transfer_deaf(
        &mut self,
        leader: Option<MemberIndex>,
    ) -> Result<ActiveFault> {
        let all = self.cluster.all();
        let from = match leader {
            Some(leader) => leader,
            None => admin::wait_for_leader(&all, START_DEADLINE).await?,
        };
        let to = (from + self.rng.random_range(1..all.len())) % all.len();
        let others = all.iter().filter(|m| **m != from);
        let cut = others.map(|other| (Side::Member(*other), Side::Member(from))).collect();
        self.cluster.world.network.set(&NetFaults { cut, ..NetFaults::default() })?;
        // Do not await: the old leader may never learn the outcome.
        tokio::spawn(async move {
            let _ = admin::move_leader(from, to).await;
        });
        let detail = format!("{from} cannot receive and transfers leadership to {to}");
        Ok(ActiveFault { members: vec![from], detail, has_quorum: false, evidence: None })
    }

    fn partition_clients(&mut self, leader: Option<MemberIndex>) -> Result<ActiveFault> {
        let target = self.pick_target(leader);
        let sides = (Side::Clients, Side::Member(target));
        let cut = BTreeSet::from([sides, (sides.1, sides.0)]);
        self.cluster.world.network.set(&NetFaults { cut, ..NetFaults::default() })?;
        let detail = format!("clients cannot reach {target}");
        Ok(ActiveFault { members: vec![target], detail, has_quorum: true, evidence: None })
    }

    /// Resets every peer connection that carries traffic.
    fn reset(&mut self) -> Result<ActiveFault> {
        let all = self.cluster.all();
        let reset = Network::between(&all, &all).into_iter().filter(|(from, to)| from != to);
        let rules = NetFaults { reset: reset.collect(), ..NetFaults::default() };
        self.cluster.world.network.set(&rules)?;
        let detail = "connections between members are reset".to_owned();
        Ok(ActiveFault { members: all, detail, has_quorum: false, evidence: None })
    }

    /// Partitions and heals one member repeatedly, faster than the cluster can stabilize.
    pub(super) async fn flap(&mut self, leader: Option<MemberIndex>) -> Result<ActiveFault> {
        let target = self.pick_target(leader);
        let mut dropped = 0;
        for _ in 0..FLAPS {
            self.isolate(&[target], "")?;
            sleep(Duration::from_millis(self.rng.random_range(50..600))).await;
            dropped += self.cluster.world.network.dropped()?;
            self.cluster.world.network.set(&NetFaults::default())?;
            sleep(Duration::from_millis(self.rng.random_range(50..600))).await;
        }
        Ok(ActiveFault {
            members: vec![target],
            detail: format!("{target} partitioned {FLAPS} times"),
            has_quorum: true,
            evidence: (dropped > 0).then(|| format!("{dropped} packets dropped")),
        })
    }

    /// Removes all network rules and reports how many packets they dropped.
    pub(super) fn heal_network(&mut self) -> Result<Option<String>> {
        let dropped = self.cluster.world.network.dropped()?;
        self.cluster.world.network.set(&NetFaults::default())?;
        Ok((dropped > 0).then(|| format!("{dropped} packets dropped")))
    }
}
