//! `jepsen inject`: the network and disks of this harness, for the harnesses in Go.
//!
//! Each line of the input is a [`Request`] as JSON, and gets one line in reply: `{"Ok": HOSTS}` or
//! `{"Err": TEXT}`. When the input ends, all disks are thawed and unmounted.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    net::Ipv4Addr,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::{
    Disk, NetFaults, Network, Side, network,
    packets::{Shaper, Shaping},
};

/// Jumbo frames reduce the CPU time of shaping, which the measured members would lose.
const MTU: u32 = 9000;

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Request {
    /// Creates this many hosts.
    Hosts(usize),
    /// Replaces the impairments of all links, which are indexed by sender and receiver.
    Links(Vec<Vec<Impairment>>),
    /// Creates a disk with this mount point and size in MiB.
    Mount(PathBuf, u32),
    Frozen(PathBuf, bool),
    Unmount(PathBuf),
}

#[derive(Deserialize)]
struct Impairment {
    loss_percent: u32,
    delay_ns: u64,
    jitter_ns: u64,
    bytes_per_second: u64,
}

#[derive(Serialize)]
struct Host {
    address: Ipv4Addr,
    /// The file that names its network namespace.
    namespace: String,
}

#[derive(Default)]
struct Injector {
    network: Option<Network>,
    /// Runs from the first delay on, so that later packets cannot overtake delayed ones.
    shaper: Option<Shaper>,
    /// Each disk by its mount point, and whether it is frozen.
    disks: BTreeMap<PathBuf, (Disk, bool)>,
}

/// Serves the requests on standard input.
///
/// # Errors
/// Fails if a request is malformed, or a reply cannot be written.
pub fn serve() -> Result<()> {
    let mut injector = Injector::default();
    for line in io::stdin().lines() {
        let reply = injector.handle(serde_json::from_str(&line?)?);
        let reply = serde_json::to_string(&reply.map_err(|error| format!("{error:#}")))?;
        writeln!(io::stdout(), "{reply}")?;
    }
    Ok(())
}

impl Injector {
    fn handle(&mut self, request: Request) -> Result<Vec<Host>> {
        match request {
            Request::Hosts(count) => {
                self.network = Some(Network::create(count, MTU)?);
                let host = |member| Host {
                    address: network::address(member),
                    namespace: format!("{}/{}", network::NAMESPACES, network::namespace(member)),
                };
                return Ok((0..count).map(host).collect());
            }
            Request::Links(links) => self.set_links(&links)?,
            Request::Mount(path, mebibytes) => {
                let name = path.file_name().and_then(|name| name.to_str());
                let (parent, name) = path.parent().zip(name).context("not a mount point")?;
                let disk = Disk::create_mib(parent, name, mebibytes)?;
                self.disks.insert(path, (disk, false));
            }
            Request::Frozen(path, must_freeze) => {
                let (disk, is_frozen) = self.disks.get_mut(&path).context("no such disk")?;
                if must_freeze != *is_frozen {
                    if must_freeze { disk.freeze() } else { disk.thaw() }?;
                    *is_frozen = must_freeze;
                }
            }
            Request::Unmount(path) => drop(self.disks.remove(&path).context("no such disk")?),
        }
        Ok(Vec::new())
    }

    fn set_links(&mut self, links: &[Vec<Impairment>]) -> Result<()> {
        let network = self.network.as_ref().context("there are no hosts")?;
        let mut faults = NetFaults::default();
        let mut shaped = BTreeMap::new();
        for (from, links) in links.iter().enumerate() {
            for (to, link) in links.iter().enumerate() {
                let sides = (Side::Member(from), Side::Member(to));
                match link.loss_percent {
                    0 => {}
                    100.. => drop(faults.cut.insert(sides)),
                    percent => faults.lossy.push((sides.0, sides.1, percent)),
                }
                let shaping = Shaping {
                    delay: Duration::from_nanos(link.delay_ns),
                    jitter: Duration::from_nanos(link.jitter_ns),
                    bytes_per_second: link.bytes_per_second,
                    ..Shaping::default()
                };
                if shaping != Shaping::default() {
                    shaped.insert((from, to), Shaping { keeps_order: true, ..shaping });
                }
            }
        }
        match &self.shaper {
            Some(shaper) => shaper.configure(shaped),
            None if shaped.is_empty() => {}
            None => self.shaper = Some(Shaper::start(rand::random(), shaped)?),
        }
        network.set(&NetFaults { queued: self.shaper.is_some(), ..faults })
    }
}
