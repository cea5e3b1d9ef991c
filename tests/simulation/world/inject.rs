//! Injects faults into the simulated machines and network.

use std::time::Duration;

use rand::RngExt;

use super::{Action, World};
use crate::{
    endpoint::Request,
    machine::{Crash, MEMBERS, Machine, host},
    nemesis::{Fault, links_of},
};

impl World {
    pub(crate) fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Crash { members, kind, down_ms } => {
                for index in members {
                    let jitter = self.rng.random_range(0..=down_ms / 2);
                    self.crash(index, kind, down_ms + jitter);
                }
            }
            Fault::PowerLossAt { member, operation } => {
                if self.machines[member].is_up() {
                    self.machines[member].fail_at(operation);
                }
            }
            Fault::Partition { links, for_ms } => self.partition(links, for_ms),
            Fault::Pause { member, for_ms } => {
                if self.machines[member].is_up() {
                    self.coverage.pauses += 1;
                    self.machines[member].paused_until = Some(self.now + for_ms);
                }
            }
            Fault::Slow { pair, latency_ms, for_ms } => {
                self.coverage.slow_links += 1;
                self.set_latency(pair, latency_ms);
                self.schedule(for_ms, Action::ResetLatency(pair));
            }
            Fault::SlowDisk { member, disks, latency_ms, for_ms } => {
                self.coverage.slow_disks += 1;
                self.machines[member].disk_delays.set(disks, latency_ms, self.now + for_ms);
            }
            Fault::PacketLoss { member, per_mille, for_ms } => {
                self.set_packet_loss(member, per_mille);
                self.schedule(for_ms, Action::EndPacketLoss(member));
            }
            Fault::Transfer { to, deaf_ms } => {
                let leaders = self.machines.iter().filter_map(Machine::leadership).max();
                let Some((_, leader)) = leaders else { return };
                self.coverage.transfers += 1;
                let from = usize::try_from(leader.0 - 1).unwrap() % MEMBERS;
                let mut request = Request::MoveLeader(self.machines[to].id());
                // Cancel a third of the transfers, at one of their first 3 pending polls.
                if let polls @ 1..=3 = (self.ctx.history.ms() % 9) as u32 {
                    request = Request::Cancelled(polls, Box::new(request));
                }
                self.spawn_call(from, request);
                if let Some(for_ms) = deaf_ms {
                    let others = (0..MEMBERS).filter(|other| *other != from);
                    self.partition(others.map(|other| (other, from)).collect(), for_ms);
                }
            }
            Fault::RestartRaft { members, heartbeat_ms } => {
                for member in members {
                    let heartbeat = Duration::from_millis(heartbeat_ms);
                    let restarted = self.machines[member].restart_raft(heartbeat);
                    self.coverage.raft_restarts += u64::from(restarted);
                }
            }
            Fault::Compact { keep } => {
                // Never compact past the full-keyspace watcher: the checker needs every event.
                let revision = self.ctx.history.lock().watchers[0].next - 1 - keep;
                if revision > 1 {
                    self.coverage.compactions += 1;
                    let member = self.rng.random_range(0..MEMBERS);
                    self.spawn_call(member, Request::Compact(revision));
                }
            }
        }
    }

    fn partition(&mut self, links: Vec<(usize, usize)>, for_ms: u64) {
        self.coverage.partitions += 1;
        self.block(&links, true);
        self.schedule(for_ms, Action::Heal(links));
    }

    pub(crate) fn spawn_call(&self, member: usize, request: Request) {
        let ctx = self.ctx.clone();
        self.clients.spawn(async move {
            let text = format!("m{} {request:?}", member + 1);
            let result = ctx.call(member, request).await;
            ctx.history.trace(|| format!("{text} -> {result:?}"));
        });
    }

    pub(crate) fn crash(&mut self, index: usize, kind: Crash, down_ms: u64) {
        if !self.machines[index].is_up() {
            return;
        }
        self.trace(format!("m{} crashes: {kind:?}", index + 1));
        self.coverage.snapshots += self.machines[index].snapshots();
        match kind {
            Crash::Kill => self.coverage.kills += 1,
            Crash::PowerLoss => {
                self.coverage.power_losses += 1;
                // A power loss closes no connections, so peers must detect it themselves.
                let links = links_of(index);
                self.block(&links, true);
                self.schedule(down_ms, Action::Heal(links));
            }
        }
        self.machines[index].crash(kind);
        self.schedule(down_ms, Action::Start(index));
    }

    pub(crate) fn block(&mut self, links: &[(usize, usize)], block: bool) {
        for (from, to) in links.iter().copied() {
            let count = &mut self.blocked[from][to];
            match block {
                true => {
                    *count += 1;
                    self.network.partition_oneway(host(from), host(to));
                }
                false => {
                    *count -= 1;
                    if *count == 0 {
                        self.network.repair_oneway(host(from), host(to));
                    }
                }
            }
        }
    }

    /// Returns the number of peer messages that have been sent and not delivered.
    pub(crate) fn messages_in_flight(&self) -> usize {
        let mut count = 0;
        self.network.links(|links| count = links.flatten().count());
        count
    }

    pub(super) fn set_packet_loss(&mut self, member: usize, per_mille: u32) {
        for other in (0..MEMBERS).filter(|other| *other != member) {
            self.network.set_link_fail_rate(
                host(member),
                host(other),
                f64::from(per_mille) / 1000.0,
            );
        }
    }

    /// Sets a fixed one-way latency on the links of one member.
    pub(crate) fn set_member_latency(&self, member: usize, one_way_ms: u64) {
        for other in (0..MEMBERS).filter(|other| *other != member) {
            self.network.set_link_latency(
                host(member),
                host(other),
                Duration::from_millis(one_way_ms),
            );
        }
    }

    /// Sets a fixed one-way latency on one link.
    pub(crate) fn set_link_latency(&self, (a, b): (usize, usize), one_way_ms: u64) {
        self.network.set_link_latency(host(a), host(b), Duration::from_millis(one_way_ms));
    }

    pub(super) fn set_latency(&self, (a, b): (usize, usize), latency_ms: u64) {
        let latency = Duration::from_millis(latency_ms);
        self.network.set_link_max_message_latency(host(a), host(b), latency);
    }
}
