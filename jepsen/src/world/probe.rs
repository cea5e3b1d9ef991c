//! Probes which faults this host supports.

use std::path::Path;

use anyhow::Result;

use super::{World, packets::Packets};
use testkit::tool::run;

/// A fault injection capability and, if it is missing, the reason.
#[derive(Debug)]
pub struct Ability {
    pub name: &'static str,
    pub missing: Option<String>,
}

/// Tries each fault mechanism on scratch hosts.
///
/// # Errors
/// Fails if hosts cannot be created, in which case no test can run.
pub fn probe(directory: &Path, clock_shim: Option<&Path>) -> Result<Vec<Ability>> {
    let world = World::make(directory, 2)?;
    let disk = &world.disks[0];
    let ability = |name, tried: Result<()>| Ability {
        name,
        missing: tried.err().map(|error| format!("{error:#}")),
    };
    let mut found = vec![
        ability("network namespaces: partitions, loss, resets", Ok(())),
        ability("bandwidth", {
            world.network.limit(0, Some(1000)).and_then(|()| {
                run("tc", &["-n", "m0", "qdisc", "show"]).map(drop)?;
                world.network.limit(0, None)
            })
        }),
        ability("delay, reordering and duplication", Packets::start(1).map(drop)),
        ability("power loss", disk.cut_power().and_then(|()| disk.restore_power())),
        ability("full disks", disk.fill(1 << 20).and_then(|()| disk.empty())),
        ability("slow disks", disk.throttle(20).and_then(|()| disk.throttle(0))),
        ability("monotonic clock offsets", {
            run("unshare", &["-T", "--monotonic", "1000", "true"]).map(drop)
        }),
    ];
    found.push(Ability {
        name: "wall clock jumps",
        missing: match clock_shim {
            Some(_) => None,
            None => Some("the clock shim is not built".to_owned()),
        },
    });
    Ok(found)
}
