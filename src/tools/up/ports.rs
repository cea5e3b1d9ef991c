//! Loopback port allocation. Ports are chosen once and reused on every restart.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    ops::Range,
    sync::{Mutex, PoisonError},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};

use super::plan::{Plan, Seat};

/// Start of the default port search, below the ephemeral range.
const FIRST: u16 = 23_790;

/// Number of consecutive port blocks to try, one per cluster.
const BLOCKS_MAX: u16 = 20;

/// Range for `--port 0`. It is below the ephemeral range, where another process could be given a
/// port before the member binds it.
const ANYWHERE: Range<u16> = 10_000..32_000;

/// Number of random blocks to try.
const ATTEMPTS: usize = 100;

/// Time a killed process may take to release its ports.
const LAST_BREATH: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ports {
    /// In the order of the plan's members.
    pub(crate) members: Vec<MemberPorts>,
    /// In the order of the plan's regions.
    pub(crate) proxies: Vec<u16>,
    pub(crate) relays: Vec<RelayPort>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberPorts {
    pub(crate) client: u16,
    pub(crate) peer: u16,
}

/// The port that clients in `region` use to reach a member in another region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RelayPort {
    pub(crate) region: String,
    pub(crate) member: String,
    pub(crate) port: u16,
}

impl Ports {
    /// Allocates free ports starting at `first`. 0 picks a random block, and `None` the first free
    /// default block.
    pub(super) fn choose(plan: &Plan, first: Option<u16>) -> anyhow::Result<Ports> {
        let count = Ports::count(plan);
        let ports = match first {
            Some(0) => anywhere(count).context("--port 0")?,
            Some(first) => {
                let ports = Ports::assign(plan, &block(first, count)?);
                for (port, what) in ports.named(plan) {
                    free(port).with_context(|| format!("--port {first}: {port} for {what}"))?;
                    take(&[port]);
                }
                return Ok(ports);
            }
            None => first_free(count)?,
        };
        Ok(Ports::assign(plan, &ports))
    }

    fn count(plan: &Plan) -> usize {
        let (members, regions) = (plan.members.len(), plan.regions().len());
        // Two ports per member; per region, one proxy and one relay to each remote member.
        members * 2 + regions + members * (regions - 1)
    }

    fn assign(plan: &Plan, ports: &[u16]) -> Ports {
        let mut ports = ports.iter().copied();
        Ports::default().carried(&[], &[], plan, || ports.next().unwrap_or_default())
    }

    /// Returns the ports for a new plan. Existing members and regions keep theirs; new ones draw
    /// from `next`. Client ports are assigned first, so the first member serves on the first port.
    pub(crate) fn carried(
        &self,
        members: &[Seat],
        regions: &[String],
        plan: &Plan,
        mut next: impl FnMut() -> u16,
    ) -> Ports {
        let own = |seat: &Seat| {
            let at = members.iter().position(|known| known.name == seat.name)?;
            self.members.get(at).copied()
        };
        let clients: Vec<u16> = plan
            .members
            .iter()
            .map(|seat| own(seat).map_or_else(&mut next, |it| it.client))
            .collect();
        let peers = plan.members.iter().map(|seat| own(seat).map_or_else(&mut next, |it| it.peer));
        let members =
            clients.into_iter().zip(peers).map(|(client, peer)| MemberPorts { client, peer });
        let members = members.collect();
        let proxy = |region: &String| {
            let at = regions.iter().position(|known| known == region)?;
            self.proxies.get(at).copied()
        };
        let all = plan.regions();
        let proxies = all.iter().map(|region| proxy(region).unwrap_or_else(&mut next)).collect();
        let mut relays = Vec::new();
        for region in all {
            for seat in plan.members.iter().filter(|seat| seat.region != region) {
                let known =
                    self.relays.iter().find(|it| it.region == region && it.member == seat.name);
                let port = known.map_or_else(&mut next, |relay| relay.port);
                relays.push(RelayPort { region: region.clone(), member: seat.name.clone(), port });
            }
        }
        Ports { members, proxies, relays }
    }

    /// Allocates `count` more ports: at random if `first` is 0, otherwise above all assigned ports.
    /// `others` lists additional assigned ports, whose processes may be stopped.
    pub(crate) fn more(
        &self,
        count: usize,
        first: Option<u16>,
        others: impl Iterator<Item = u16>,
    ) -> anyhow::Result<Vec<u16>> {
        if first == Some(0) {
            return anywhere(count).context("--port 0");
        }
        let members = self.members.iter().flat_map(|ports| [ports.client, ports.peer]);
        let relays = self.relays.iter().map(|relay| relay.port);
        let own = members.chain(relays).chain(self.proxies.iter().copied());
        let last = own.chain(others).max().unwrap_or(FIRST);
        let free = (last..=u16::MAX).skip(1).filter(|port| take(&[*port]));
        let ports: Vec<u16> = free.take(count).collect();
        if ports.len() < count {
            bail!("cannot find {count} free ports above {last}; try --port 0");
        }
        Ok(ports)
    }

    /// Returns every port with a description of its purpose.
    fn named(&self, plan: &Plan) -> Vec<(u16, String)> {
        let mut named = Vec::new();
        for (ports, seat) in self.members.iter().zip(&plan.members) {
            named.push((ports.client, format!("clients of {}", seat.name)));
            named.push((ports.peer, format!("peers of {}", seat.name)));
        }
        named.extend(self.of_the_network(plan));
        named
    }

    /// Returns the ports of the WAN emulator.
    fn of_the_network(&self, plan: &Plan) -> Vec<(u16, String)> {
        let proxies = self.proxies.iter().zip(plan.regions());
        let proxies = proxies.map(|(port, region)| (*port, format!("the proxy of {region}")));
        let relays = self.relays.iter();
        let relays =
            relays.map(|it| (it.port, format!("the relay from {} to {}", it.region, it.member)));
        proxies.chain(relays).collect()
    }

    /// Checks that the ports of the member with this index are free, or those of the WAN emulator
    /// for `None`.
    pub(super) fn check(&self, plan: &Plan, member: Option<usize>) -> anyhow::Result<()> {
        let wanted = match member {
            None => self.of_the_network(plan),
            Some(at) => self.named(plan)[at * 2..at * 2 + 2].to_vec(),
        };
        for (port, what) in wanted {
            free_again(port).with_context(|| format!("port {port} for {what}"))?;
        }
        Ok(())
    }
}

/// UDP sockets that reserve the chosen port numbers until this process exits. Without them, a
/// concurrent `orrery up` could pick the same ports before the members listen. Orrery does not
/// otherwise use UDP.
static TAKEN: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

/// Reserves all of `ports`, or none if another process uses or has reserved any of them.
fn take(ports: &[u16]) -> bool {
    let bind = |port: &u16| UdpSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, *port)));
    let Ok(sockets) = ports.iter().map(bind).collect::<io::Result<Vec<_>>>() else { return false };
    let is_free = ports.iter().all(|port| listen(*port).is_ok());
    if is_free {
        TAKEN.lock().unwrap_or_else(PoisonError::into_inner).extend(sockets);
    }
    is_free
}

fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
}

pub(super) fn free(port: u16) -> anyhow::Result<()> {
    match listen(port) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            bail!("already in use by another process")
        }
        Err(error) => Err(error.into()),
    }
}

/// Like `check_free`, but first waits for a recently killed process to release the port.
pub(super) fn free_again(port: u16) -> anyhow::Result<()> {
    let deadline = Instant::now() + LAST_BREATH;
    while listen(port).is_err() && Instant::now() < deadline {
        sleep(PAUSE);
    }
    free(port)
}

fn block(first: u16, count: usize) -> anyhow::Result<Vec<u16>> {
    let ports: Vec<u16> = (first..=u16::MAX).take(count).collect();
    if ports.len() < count {
        bail!("--port {first}: {count} consecutive ports would exceed the port range");
    }
    Ok(ports)
}

/// Reserves a random block. A sequential search would collide with every concurrent process.
fn anywhere(count: usize) -> anyhow::Result<Vec<u16>> {
    let blocks = ANYWHERE.len() / count.max(1);
    for _ in 0..ATTEMPTS {
        let at = rand::random_range(0..blocks.max(1)) * count;
        let ports: Vec<u16> = ANYWHERE.skip(at).take(count).collect();
        if take(&ports) {
            return Ok(ports);
        }
    }
    bail!("cannot find {count} free ports between {} and {}", ANYWHERE.start, ANYWHERE.end)
}

fn first_free(count: usize) -> anyhow::Result<Vec<u16>> {
    for at in 0..BLOCKS_MAX {
        let ports = block(FIRST + at * count as u16, count)?;
        if take(&ports) {
            return Ok(ports);
        }
    }
    bail!("cannot find {count} free ports starting at {FIRST}; set --port")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_chooses_what_somebody_else_has_chosen() {
        let ports = anywhere(8).unwrap();
        assert!(ports.iter().all(|port| listen(*port).is_ok()), "ports are not bound yet");
        assert!(!take(&ports));
        assert!(!take(&ports[7..]));
        let next = Ports { proxies: vec![ports[0] - 1], ..Ports::default() };
        let more = next.more(3, None, std::iter::empty()).unwrap();
        assert!(more.iter().all(|port| !ports.contains(port)), "{more:?} and {ports:?}");
    }
}
