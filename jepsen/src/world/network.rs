//! Test network: one namespace per member, routed through the harness, with one nftables rule set
//! for faults.
//!
//! Peer traffic is forwarded, whereas client traffic originates in the harness, so the two can be
//! disrupted independently.

use std::{
    collections::BTreeSet,
    fmt::Write,
    net::Ipv4Addr,
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::{Context, Result, ensure};

use crate::history::MemberIndex;
use orrery_testkit::tool::{run, run_with_input};

/// A traffic endpoint: one member, or all clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    Member(MemberIndex),
    Clients,
}

/// The active network faults.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NetFaults {
    /// Directed links on which all packets are dropped.
    pub cut: BTreeSet<(Side, Side)>,
    /// Directed links with their packet loss percentage.
    pub lossy: Vec<(Side, Side, u32)>,
    /// Directed links whose connections are reset on the next packet.
    pub reset: BTreeSet<(Side, Side)>,
    /// Whether peer traffic passes through the harness's NFQUEUE.
    pub queued: bool,
}

/// NFQUEUE number used to delay packets.
pub const QUEUE: u16 = 0;

/// The directory of the files that name network namespaces.
pub const NAMESPACES: &str = "/run/netns";

/// Handle to the member namespaces and links, which live until the harness exits.
#[derive(Debug)]
pub struct Network {
    is_queued: AtomicBool,
}

impl Network {
    /// Creates a namespace and a veth link per member, inside the harness's namespaces.
    pub(super) fn create(members: usize, mtu: u32) -> Result<Network> {
        ensure!(run("ip", &["-o", "address"])?.is_empty(), "the network namespace is not new");
        run("ip", &["link", "set", "lo", "up"])?;
        std::fs::create_dir_all(NAMESPACES).context(NAMESPACES)?;
        run("mount", &["-t", "tmpfs", "none", NAMESPACES])?;
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("ip_forward")?;
        for member in 0..members {
            let (ns, link) = (namespace(member), link(member));
            run("ip", &["netns", "add", &ns])?;
            run(
                "ip",
                &["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &ns],
            )?;
            run("ip", &["addr", "add", &format!("{}/30", gateway(member)), "dev", &link])?;
            run("ip", &["link", "set", &link, "mtu", &mtu.to_string(), "up"])?;
            for args in [
                format!("addr add {}/30 dev eth0", address(member)),
                format!("link set eth0 mtu {mtu} up"),
                "link set lo up".to_owned(),
                format!("route add default via {}", gateway(member)),
            ] {
                let args: Vec<&str> = args.split(' ').collect();
                run("ip", &[&["-n", &ns], &args[..]].concat())?;
            }
        }
        let network = Network { is_queued: AtomicBool::new(false) };
        network.set(&NetFaults::default())?;
        Ok(network)
    }

    /// Replaces all network faults at once.
    pub fn set(&self, faults: &NetFaults) -> Result<()> {
        run_with_input("nft", &["-f", "-"], &rules(faults))?;
        if self.is_queued.swap(faults.queued, Ordering::Relaxed) != faults.queued {
            let change = if faults.queued { "-A" } else { "-D" };
            let queue = QUEUE.to_string();
            let rule = ["FORWARD", "-j", "NFQUEUE", "--queue-num", &queue, "--queue-bypass"];
            run("iptables", &[&["-t", "mangle", change], &rule[..]].concat())?;
        }
        Ok(())
    }

    /// Returns the number of packets dropped by the current rules.
    pub fn dropped(&self) -> Result<u64> {
        let output = run("nft", &["list", "table", "ip", "jepsen"])?;
        let counters = output.split("counter packets ").skip(1);
        Ok(counters.filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok()).sum())
    }

    /// Limits a member's egress in kbit/s. `None` removes the limit.
    pub fn limit(&self, member: MemberIndex, kilobits: Option<u32>) -> Result<()> {
        let ns = namespace(member);
        let Some(kilobits) = kilobits else {
            // Fails harmlessly if the member had no limit.
            let _ = run("tc", &["-n", &ns, "qdisc", "del", "dev", "eth0", "root"]);
            return Ok(());
        };
        let rate = format!("{kilobits}kbit");
        let shape = ["tbf", "rate", &rate, "burst", "32kb", "latency", "400ms"];
        let device = ["-n", &ns, "qdisc", "replace", "dev", "eth0", "root"];
        run("tc", &[&device[..], &shape[..]].concat()).map(drop)
    }

    /// Returns the links between two groups of members, in both directions.
    pub fn between(left: &[MemberIndex], right: &[MemberIndex]) -> BTreeSet<(Side, Side)> {
        let mut pairs = BTreeSet::new();
        for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
            pairs.insert((Side::Member(a), Side::Member(b)));
            pairs.insert((Side::Member(b), Side::Member(a)));
        }
        pairs
    }
}

/// Returns the name of a member's network namespace.
pub fn namespace(member: MemberIndex) -> String {
    format!("m{member}")
}

fn link(member: MemberIndex) -> String {
    format!("to-m{member}")
}

pub fn address(member: MemberIndex) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, octet(member), 2)
}

fn gateway(member: MemberIndex) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, octet(member), 1)
}

fn octet(member: MemberIndex) -> u8 {
    u8::try_from(member).expect("too many members")
}

/// Renders an nft script that replaces the whole table in one transaction.
fn rules(faults: &NetFaults) -> String {
    let mut chains = [String::new(), String::new(), String::new()];
    let mut add = |from: Side, to: Side, verdict: &str| {
        let (chain, filter) = match (from, to) {
            (Side::Member(from), Side::Member(to)) => {
                (0, format!("ip saddr {} ip daddr {}", address(from), address(to)))
            }
            (Side::Clients, Side::Member(to)) => (1, format!("ip daddr {}", address(to))),
            (Side::Member(from), Side::Clients) => (2, format!("ip saddr {}", address(from))),
            // There is no traffic between clients.
            (Side::Clients, Side::Clients) => return,
        };
        let _ = writeln!(chains[chain], "    {filter} {verdict}");
    };
    for (from, to) in &faults.cut {
        add(*from, *to, "counter drop");
    }
    for (from, to) in &faults.reset {
        add(*from, *to, "meta l4proto tcp counter reject with tcp reset");
    }
    for (from, to, percent) in &faults.lossy {
        add(*from, *to, &format!("numgen random mod 100 < {percent} counter drop"));
    }
    let mut text = "table ip jepsen\ndelete table ip jepsen\ntable ip jepsen {\n".to_owned();
    for (hook, chain) in ["forward", "output", "input"].iter().zip(&chains) {
        let _ = writeln!(text, "  chain {hook} {{ type filter hook {hook} priority 0;");
        text.push_str(chain);
        text.push_str("  }\n");
    }
    text.push_str("}\n");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_in_correct_chain() {
        let mut faults = NetFaults { cut: Network::between(&[0], &[1]), ..Default::default() };
        faults.cut.insert((Side::Clients, Side::Member(2)));
        faults.lossy.push((Side::Member(2), Side::Clients, 30));
        let text = rules(&faults);
        let chain = |name: &str| {
            let rest = text.split(&format!("chain {name}")).nth(1).unwrap();
            rest.split("  }").next().unwrap().to_owned()
        };
        assert!(chain("forward").contains("ip saddr 10.77.0.2 ip daddr 10.77.1.2 counter drop"));
        assert!(chain("forward").contains("ip saddr 10.77.1.2 ip daddr 10.77.0.2 counter drop"));
        assert!(chain("output").contains("ip daddr 10.77.2.2 counter drop"));
        assert!(chain("input").contains("ip saddr 10.77.2.2 numgen random mod 100 < 30"));
    }
}
