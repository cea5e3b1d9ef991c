//! Loopback port allocation. Ports are chosen once and reused on every restart.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    ops::Range,
    sync::{Mutex, PoisonError},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize};

use super::plan::{MemberSpec, Plan};

/// Start of the default port search, below the ephemeral range.
const FIRST_PORT: u16 = 23_790;

/// Number of consecutive port blocks to try, one per cluster.
const BLOCKS_MAX: u16 = 20;

/// Range for `--port 0`. It is below the ephemeral range, where another process could be given a
/// port before the member binds it.
const RANDOM_RANGE: Range<u16> = 10_000..32_000;

/// Number of random blocks to try.
const ATTEMPTS: usize = 100;

/// Time a killed process may take to release its ports.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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
            Some(0) => random_block(count).context("--port 0")?,
            Some(first) => {
                let ports = Ports::assign(plan, &block(first, count)?);
                for (port, label) in ports.labeled(plan) {
                    check_free(port)
                        .with_context(|| format!("--port {first}: {port} for {label}"))?;
                    reserve(&[port]);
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
        Ports::default().reassign(&[], &[], plan, || ports.next().unwrap_or_default())
    }

    /// Returns the ports for a new plan. Existing members and regions keep theirs; new ones draw
    /// from `next`. Client ports are assigned first, so the first member serves on the first port.
    pub(crate) fn reassign(
        &self,
        members: &[MemberSpec],
        regions: &[String],
        plan: &Plan,
        mut next: impl FnMut() -> u16,
    ) -> Ports {
        let current = |m: &MemberSpec| {
            let i = members.iter().position(|old| old.name == m.name)?;
            self.members.get(i).copied()
        };
        let clients: Vec<u16> =
            plan.members.iter().map(|m| current(m).map_or_else(&mut next, |p| p.client)).collect();
        let peers = plan.members.iter().map(|m| current(m).map_or_else(&mut next, |p| p.peer));
        let members =
            clients.into_iter().zip(peers).map(|(client, peer)| MemberPorts { client, peer });
        let members = members.collect();
        let proxy = |region: &String| {
            let i = regions.iter().position(|old| old == region)?;
            self.proxies.get(i).copied()
        };
        let all = plan.regions();
        let proxies = all.iter().map(|region| proxy(region).unwrap_or_else(&mut next)).collect();
        let mut relays = Vec::new();
        for region in all {
            for m in plan.members.iter().filter(|m| m.region != region) {
                let old = self.relays.iter().find(|r| r.region == region && r.member == m.name);
                let port = old.map_or_else(&mut next, |relay| relay.port);
                relays.push(RelayPort { region: region.clone(), member: m.name.clone(), port });
            }
        }
        Ports { members, proxies, relays }
    }

    /// Allocates `count` more ports: at random if `first` is 0, otherwise above all assigned ports.
    /// `others` lists additional assigned ports, whose processes may be stopped.
    pub(crate) fn allocate(
        &self,
        count: usize,
        first: Option<u16>,
        others: impl Iterator<Item = u16>,
    ) -> anyhow::Result<Vec<u16>> {
        if first == Some(0) {
            return random_block(count).context("--port 0");
        }
        let members = self.members.iter().flat_map(|ports| [ports.client, ports.peer]);
        let relays = self.relays.iter().map(|relay| relay.port);
        let assigned = members.chain(relays).chain(self.proxies.iter().copied());
        let last = assigned.chain(others).max().unwrap_or(FIRST_PORT);
        let free = (last..=u16::MAX).skip(1).filter(|port| reserve(&[*port]));
        let ports: Vec<u16> = free.take(count).collect();
        ensure!(ports.len() == count, "cannot find {count} free ports above {last}; try --port 0");
        Ok(ports)
    }

    /// Returns every port with a description of its purpose.
    fn labeled(&self, plan: &Plan) -> Vec<(u16, String)> {
        let mut labeled = Vec::new();
        for (ports, m) in self.members.iter().zip(&plan.members) {
            labeled.push((ports.client, format!("clients of {}", m.name)));
            labeled.push((ports.peer, format!("peers of {}", m.name)));
        }
        labeled.extend(self.wan_ports(plan));
        labeled
    }

    /// Returns the ports of the WAN emulator.
    fn wan_ports(&self, plan: &Plan) -> Vec<(u16, String)> {
        let proxies = self.proxies.iter().zip(plan.regions());
        let proxies = proxies.map(|(port, region)| (*port, format!("the proxy of {region}")));
        let relays = self.relays.iter();
        let relays =
            relays.map(|r| (r.port, format!("the relay from {} to {}", r.region, r.member)));
        proxies.chain(relays).collect()
    }

    /// Checks that the ports of the member with this index are free, or those of the WAN emulator
    /// for `None`.
    pub(super) fn check(&self, plan: &Plan, member: Option<usize>) -> anyhow::Result<()> {
        let required = match member {
            None => self.wan_ports(plan),
            Some(i) => self.labeled(plan)[i * 2..i * 2 + 2].to_vec(),
        };
        for (port, label) in required {
            wait_free(port).with_context(|| format!("port {port} for {label}"))?;
        }
        Ok(())
    }
}

/// UDP sockets that reserve the chosen port numbers until this process exits. Without them, a
/// concurrent `orrery up` could pick the same ports before the members listen. Orrery does not
/// otherwise use UDP.
static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

/// Reserves all of `ports`, or none if another process uses or has reserved any of them.
fn reserve(ports: &[u16]) -> bool {
    let bind = |port: &u16| UdpSocket::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, *port)));
    let Ok(sockets) = ports.iter().map(bind).collect::<io::Result<Vec<_>>>() else { return false };
    let is_free = ports.iter().all(|port| listen(*port).is_ok());
    if is_free {
        RESERVED.lock().unwrap_or_else(PoisonError::into_inner).extend(sockets);
    }
    is_free
}

fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
}

pub(super) fn check_free(port: u16) -> anyhow::Result<()> {
    match listen(port) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            bail!("already in use by another process")
        }
        Err(error) => Err(error.into()),
    }
}

/// Like `check_free`, but first waits for a recently killed process to release the port.
pub(super) fn wait_free(port: u16) -> anyhow::Result<()> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while listen(port).is_err() && Instant::now() < deadline {
        sleep(POLL_INTERVAL);
    }
    check_free(port)
}

fn block(first: u16, count: usize) -> anyhow::Result<Vec<u16>> {
    let ports: Vec<u16> = (first..=u16::MAX).take(count).collect();
    if ports.len() < count {
        bail!("--port {first}: {count} consecutive ports would exceed the port range");
    }
    Ok(ports)
}

/// Reserves a random block. A sequential search would collide with every concurrent process.
fn random_block(count: usize) -> anyhow::Result<Vec<u16>> {
    let blocks = RANDOM_RANGE.len() / count.max(1);
    for _ in 0..ATTEMPTS {
        let i = rand::random_range(0..blocks.max(1)) * count;
        let ports: Vec<u16> = RANDOM_RANGE.skip(i).take(count).collect();
        if reserve(&ports) {
            return Ok(ports);
        }
    }
    bail!("cannot find {count} free ports between {} and {}", RANDOM_RANGE.start, RANDOM_RANGE.end)
}

fn first_free(count: usize) -> anyhow::Result<Vec<u16>> {
    for i in 0..BLOCKS_MAX {
        let ports = block(FIRST_PORT + i * count as u16, count)?;
        if reserve(&ports) {
            return Ok(ports);
        }
    }
    bail!("cannot find {count} free ports starting at {FIRST_PORT}; set --port")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_ports_are_not_reallocated() {
        let ports = random_block(8).unwrap();
        assert!(ports.iter().all(|port| listen(*port).is_ok()), "ports are not bound yet");
        assert!(!reserve(&ports));
        assert!(!reserve(&ports[7..]));
        let next = Ports { proxies: vec![ports[0] - 1], ..Ports::default() };
        let more = next.allocate(3, None, std::iter::empty()).unwrap();
        assert!(more.iter().all(|port| !ports.contains(port)), "{more:?} and {ports:?}");
    }
}
