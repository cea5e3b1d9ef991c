//! Injects faults into the simulated machines and network.

use std::time::Duration;

use rand::Rng;

use super::{
    super::{
        machine::{Death, MEMBERS, Machine, host},
        nemesis::Fault,
    },
    Action, World,
};
use crate::endpoint::Request;

impl World {
    pub(crate) fn strike(&mut self, fault: Fault) {
        match fault {
            Fault::Die { members, death, down_ms } => {
                for index in members {
                    let apart = self.random.random_range(0..=down_ms / 2);
                    self.die(index, death, down_ms + apart);
                }
            }
            Fault::PowerAt { member, operation } => {
                if self.machines[member].is_up() {
                    self.machines[member].fail_at(operation);
                }
            }
            Fault::Cut { ways, for_ms } => self.cut(ways, for_ms),
            Fault::Pause { member, for_ms } => {
                if self.machines[member].is_up() {
                    self.coverage.pauses += 1;
                    self.machines[member].still_until = Some(self.now + for_ms);
                }
            }
            Fault::Slow { pair, latency_ms, for_ms } => {
                self.coverage.slowed += 1;
                self.set_latency(pair, latency_ms);
                self.plan(for_ms, Action::Quicken(pair));
            }
            Fault::Transfer { to, deaf_ms } => {
                let leaders = self.machines.iter().filter_map(Machine::leadership).max();
                let Some((_, leader)) = leaders else { return };
                self.coverage.transfers += 1;
                let from = usize::try_from(leader.0 - 1).unwrap() % MEMBERS;
                let mut request = Request::MoveLeader(self.machines[to].id());
                // Cancel a third of the transfers, at one of their first 3 pending polls.
                if let waits @ 1..=3 = (self.shared.history.ms() % 9) as u32 {
                    request = Request::Cancelled(waits, Box::new(request));
                }
                self.ask(from, request);
                if let Some(for_ms) = deaf_ms {
                    let others = (0..MEMBERS).filter(|other| *other != from);
                    self.cut(others.map(|other| (other, from)).collect(), for_ms);
                }
            }
            Fault::Retime { members, heartbeat_ms } => {
                for member in members {
                    let heartbeat = Duration::from_millis(heartbeat_ms);
                    let happens = self.machines[member].restart_raft(heartbeat);
                    self.coverage.retimed += u64::from(happens);
                }
            }
            Fault::Compact { keep } => {
                // Never compact past the full-keyspace watcher: the checker needs every event.
                let revision = self.shared.history.book().watchers[0].next - 1 - keep;
                if revision > 1 {
                    self.coverage.compactions += 1;
                    let member = self.random.random_range(0..MEMBERS);
                    self.ask(member, Request::Compact(revision));
                }
            }
        }
    }

    fn cut(&mut self, ways: Vec<(usize, usize)>, for_ms: u64) {
        self.coverage.cuts += 1;
        self.block(&ways, true);
        self.plan(for_ms, Action::Heal(ways));
    }

    pub(crate) fn ask(&self, member: usize, request: Request) {
        let shared = self.shared.clone();
        self.clients.spawn(async move {
            let text = format!("m{} {request:?}", member + 1);
            let answer = shared.call(member, request).await;
            shared.history.note(|| format!("{text} -> {answer:?}"));
        });
    }

    pub(crate) fn die(&mut self, index: usize, death: Death, down_ms: u64) {
        if !self.machines[index].is_up() {
            return;
        }
        self.note(format!("m{} crashes: {death:?}", index + 1));
        self.coverage.snapshots += self.machines[index].snapshots();
        match death {
            Death::Kill => self.coverage.kills += 1,
            Death::PowerLoss => {
                self.coverage.power_losses += 1;
                // A power loss closes no connections, so peers must detect it themselves.
                let others = (0..MEMBERS).filter(|other| *other != index);
                let ways: Vec<_> =
                    others.flat_map(|other| [(index, other), (other, index)]).collect();
                self.block(&ways, true);
                self.plan(down_ms, Action::Heal(ways));
            }
        }
        self.machines[index].die(death);
        self.plan(down_ms, Action::Start(index));
    }

    pub(crate) fn block(&mut self, ways: &[(usize, usize)], block: bool) {
        for (from, to) in ways.iter().copied() {
            let reasons = &mut self.blocked[from][to];
            match block {
                true => {
                    *reasons += 1;
                    self.network.partition_oneway(host(from), host(to));
                }
                false => {
                    *reasons -= 1;
                    if *reasons == 0 {
                        self.network.repair_oneway(host(from), host(to));
                    }
                }
            }
        }
    }

    pub(super) fn set_latency(&self, (one, other): (usize, usize), latency_ms: u64) {
        let latency = Duration::from_millis(latency_ms);
        self.network.set_link_max_message_latency(host(one), host(other), latency);
    }
}
